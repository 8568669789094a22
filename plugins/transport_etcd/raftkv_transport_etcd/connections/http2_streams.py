"""The sending half of HTTP/2: buffers responses until flow control and the socket allow sending."""

from __future__ import annotations

from typing import Final

from raftkv_core.errors import Unavailable
from raftkv_core.limits import COMMAND_BYTES_MAX
from raftkv_server.frontend.connections import Backlog
from raftkv_transport_etcd.connections.client_socket import ClientSocket
from raftkv_transport_etcd.connections.exchange import AHEAD_BYTES, BODY_BYTES_MAX, Exchange, Route
from raftkv_transport_etcd.connections.frames import (
    DATA,
    END_HEADERS,
    END_STREAM,
    FIRST_WINDOW,
    FRAME_BYTES_MAX,
    FRAME_HEAD,
    HEADERS,
    NUMBER,
    RST_STREAM,
    WINDOW_UPDATE,
    Code,
    data_frames,
    frame,
)
from raftkv_transport_etcd.connections.headers import Fields, Head

__all__ = ["REWARDED_BYTES", "Sender", "Stream"]

REWARD: Final = 4
"""The flood-control credit earned per response, error or large frame.

Go's client follows each with a ping and window updates.
"""
REWARDED_BYTES: Final = 1_024
"""The smallest frame that earns flood-control credit.

Otherwise a client could open its window byte by byte forever.
"""

WRITE_BYTES_MAX: Final = 4 * FRAME_BYTES_MAX
"""The most data per socket write. Each write costs a system call and wakes the client."""

_pack: Final = FRAME_HEAD.pack


class Sender:
    """The flow-control window and send queue that the streams of one connection share."""

    def __init__(self, connection: ClientSocket, credit: int) -> None:
        self.connection = connection
        self.window = self.first_window = FIRST_WINDOW
        self.credit = credit
        """The remaining flood-control credit; see `http2.py`."""
        self.queue: dict[Stream, None] = {}
        """Streams with data to send that their own flow-control window does not block."""
        self.has_moved = False
        """Whether the client has enlarged the connection's window since the last timeout check."""
        self._streams: dict[int, Stream] = {}
        self._will_flush = self._is_shutting_down = False

    def resume(self) -> None:
        """Flush queued streams until the connection's window or write buffer is exhausted."""
        self._will_flush = False
        while self.queue and self.window > 0 and not self.connection.output.is_full:
            stream = next(iter(self.queue))
            del self.queue[stream]
            stream.flush()

    def flush_soon(self, stream: Stream) -> None:
        """Send the stream's data in the next loop iteration, so that many messages share a frame."""
        self.queue[stream] = None
        if not self._will_flush:
            self._will_flush = True
            self.connection.worker.loop.call_soon(self.resume)

    def write_last(self, frames: bytes) -> None:
        """Write a stream's final frames, batched into one system call with those of other open streams."""
        if len(self._streams) > 1 or self.connection.is_gathering:
            self.connection.write_soon(frames)
        else:
            self.connection.write(frames)

    def forget(self, stream: Stream) -> None:
        del self._streams[stream.id]
        if self._is_shutting_down and not self._streams:
            self.connection.close()


class Stream(Exchange):
    """One request and its response on an HTTP/2 stream."""

    _backlog: Backlog | None = None
    _trailers: Fields | None = None
    _stalled_since: float | None = None
    _taken_bytes = 0
    """Consumed bytes not yet returned by WINDOW_UPDATE; negative while the window exceeds `AHEAD_BYTES`."""

    def __init__(self, sender: Sender, stream_id: int, head: Head, route: Route) -> None:
        Exchange.__init__(self, sender.connection, head, route)
        self._sender = sender
        self.id = stream_id
        self.window = sender.first_window

    def answer(self, fields: Fields, body: bytes, trailers: Fields | None = None) -> None:
        """Send a complete response: in one write if flow control allows, or else through the stream's backlog."""
        if self.is_answered:
            return

        sender = self._sender
        length = len(body)
        stream_id = self.id
        fits = length <= sender.window and length <= self.window and length <= WRITE_BYTES_MAX
        if not length:
            self.is_answered = True
            sender.credit += REWARD
            self._finish(frame(HEADERS, END_HEADERS | END_STREAM, stream_id, fields.block))
        elif fits and trailers is not None and not self.connection.output.is_full:
            self.is_answered = True
            sender.window -= length
            sender.credit += REWARD * (1 + length // FRAME_BYTES_MAX)

            first = fields.block
            last = trailers.block
            parts = (
                _pack(len(first) << 8 | HEADERS, END_HEADERS, stream_id),
                first,
                data_frames(stream_id, body),
                _pack(len(last) << 8 | HEADERS, END_HEADERS | END_STREAM, stream_id),
                last,
            )
            self._finish(b"".join(parts))
        else:
            self.begin(fields)
            self.send(body)
            self.end(trailers)

    def begin(self, fields: Fields) -> None:
        if not self.is_answered:
            self.has_begun = True
            self.connection.write(frame(HEADERS, END_HEADERS, self.id, fields.block))

    def send(self, data: bytes) -> None:
        """Add data to the stream's backlog, which is flushed in the next loop iteration."""
        if self.is_answered:
            return
        self._sender.credit += REWARD
        if self._backlog is None:
            self._backlog = Backlog(self.connection.output)
        if not self._backlog.size:
            self._sender.flush_soon(self)
        self._backlog.add(data)

    def end(self, trailers: Fields | None = None) -> None:
        if not self.is_answered:
            self.is_answered = True
            self._trailers = trailers
            self.flush()

    @property
    def unread_bytes(self) -> int:
        return 0 if self._backlog is None else self._backlog.size

    def take(self, length: int) -> None:
        super().take(length)
        self.reopen(length)

    def ask_for_more(self) -> None:
        """Enlarge the receive window beyond the size limit, so that an oversized request fails instead of hanging."""
        if len(self.body) > AHEAD_BYTES // 2:
            lent = COMMAND_BYTES_MAX if self.route.is_stream else BODY_BYTES_MAX
            self.reopen(lent)
            self._taken_bytes -= lent

    def reopen(self, length: int) -> None:
        """Return `length` bytes to the client's flow-control window, batching small updates."""
        self._taken_bytes += length
        if self._taken_bytes >= FRAME_BYTES_MAX and not self.is_closed:
            self.connection.write(frame(WINDOW_UPDATE, 0, self.id, NUMBER.pack(self._taken_bytes)))
            self._taken_bytes = 0

    def flush(self) -> None:
        """Send as much of the backlog as HTTP/2's flow control allows, and end the stream once all is sent."""
        sender = self._sender
        backlog = self._backlog
        while backlog is not None and backlog.size and self.window > 0:
            is_connection_blocked = self.connection.output.is_full or sender.window <= 0
            if is_connection_blocked:
                # The queue is an ordered set. The sender flushes its streams when the connection has room again.
                sender.queue[self] = None
                break
            self._write_data(backlog.take(min(self.window, sender.window, WRITE_BYTES_MAX)))

        self.notify_drained()
        is_backlog_empty = not self.unread_bytes
        if self.is_answered and not self.is_closed and is_backlog_empty:
            if self._trailers is None:
                self._finish(frame(DATA, END_STREAM, self.id))
            else:
                self._finish(frame(HEADERS, END_HEADERS | END_STREAM, self.id, self._trailers.block))

    def _write_data(self, data: bytearray) -> None:
        """Write `data` as DATA frames, and charge it to the flow-control windows of the stream and the connection."""
        sender = self._sender
        length = len(data)
        self.window -= length
        sender.window -= length
        # Clients reply to large frames with pings and window updates, which must not count as a flood. Every frame is
        # full except the last, which counts if it has at least `REWARDED_BYTES`.
        large_frame_count = (length + FRAME_BYTES_MAX - REWARDED_BYTES) // FRAME_BYTES_MAX
        sender.credit += REWARD * large_frame_count
        self._stalled_since = None
        self.connection.write(data_frames(self.id, data))

    def expire(self, now: float) -> None:
        """Fail a request that arrives too slowly, and reset a stream that is not read for `write_timeout_s`."""
        super().expire(now)
        # A stream is not stalled if it only waits behind other streams, which the client is reading.
        if not self.unread_bytes or (self.window > 0 and self._sender.has_moved):
            self._stalled_since = None
            return

        self._stalled_since = self._stalled_since or now
        timeout_s = self.worker.settings.write_timeout_s
        if now - self._stalled_since < timeout_s:
            return

        self._discard_backlog()
        # The error can still be sent, because flow control does not apply to trailers.
        if not self.is_answered:
            self.fail(Unavailable(f"the client read nothing for {timeout_s:g} s; read faster", code="slow_client"))
        self.reset(Code.ENHANCE_YOUR_CALM)

    def reset(self, code: Code) -> None:
        if not self.is_closed:
            self.connection.write(frame(RST_STREAM, 0, self.id, NUMBER.pack(code)))
            self.close()

    def close(self) -> None:
        if not self.is_closed:
            Exchange.close(self)
            if self._backlog is not None:
                self._discard_backlog()
            self._sender.forget(self)

    def _finish(self, last: bytes) -> None:
        if not self.is_complete:
            last += frame(RST_STREAM, 0, self.id, NUMBER.pack(Code.NO_ERROR))
        self._sender.write_last(last)
        self.close()

    def _discard_backlog(self) -> None:
        if self._backlog is not None:
            self._backlog.clear()
        self._sender.queue.pop(self, None)
