"""The receiving half of HTTP/2, for one connection.

A general library costs ten times as much for each call. This server needs little of the protocol: it pushes nothing,
ignores priorities, and keeps no table for the headers that it sends.

A credit system limits floods. Each frame that needs no response costs credit, as does each refused or reset stream.
Responses (including errors) and elapsed time restore it. A connection that runs out of credit is closed.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

from raftkv_transport_etcd.connections import frames
from raftkv_transport_etcd.connections.client_socket import ClientSocket
from raftkv_transport_etcd.connections.exchange import AHEAD_BYTES, Route
from raftkv_transport_etcd.connections.frames import (
    ACK,
    CONTINUATION,
    DATA,
    END_HEADERS,
    END_STREAM,
    FRAME_BYTES_MAX,
    FRAME_HEAD,
    HEADERS,
    NUMBER,
    NUMBER_MAX,
    PADDED,
    PRIORITIZED,
    SETTING,
    Code,
    ProtocolViolation,
    frame,
    unpadded,
)
from raftkv_transport_etcd.connections.header_blocks import HeaderBlocks
from raftkv_transport_etcd.connections.headers import HEAD_BYTES_MAX, Head
from raftkv_transport_etcd.connections.http2_streams import REWARDED_BYTES, Sender, Stream

__all__ = ["CREDIT_MAX", "STREAMS_MAX", "Http2"]

STREAMS_MAX: Final = 1_000
"""The maximum number of concurrent streams per connection."""
CONNECTION_WINDOW: Final = 16 << 20
CREDIT_MAX: Final = 4 * STREAMS_MAX
"""The cap on flood-control credit: enough to cancel all streams at once, several times."""
CREDIT_PER_S: Final = 500
SETTINGS_COST: Final = 100
"""The credit that a SETTINGS frame costs. It is high because the frame may change every stream's window."""
PING_REPLY_INTERVAL_S: Final = 0.05
"""Minimum time between two replies to pings.

Go's client measures bandwidth with a ping after every response, unless a ping is outstanding, and each reply would
delay its next request.
"""

_SERVER_SETTINGS: Final = {
    frames.HEADER_TABLE_SIZE: 0,
    frames.MAX_STREAMS: STREAMS_MAX,
    frames.INITIAL_WINDOW: AHEAD_BYTES,
    frames.MAX_HEADER_LIST: HEAD_BYTES_MAX,
}
_SERVER_PREFACE: Final = frame(
    frames.SETTINGS, 0, 0, b"".join(SETTING.pack(*each) for each in _SERVER_SETTINGS.items())
) + frame(frames.WINDOW_UPDATE, 0, 0, NUMBER.pack(CONNECTION_WINDOW - frames.FIRST_WINDOW))
_LENGTHS: Final = {frames.PRIORITY: 5, frames.RST_STREAM: 4, frames.PING: 8, frames.WINDOW_UPDATE: 4}
_unpack: Final = FRAME_HEAD.unpack_from


class Http2(Sender):
    """The HTTP/2 handler of one connection, which parses the frames after the client preface."""

    def __init__(self, route: Callable[[Head], Route], connection: ClientSocket) -> None:
        super().__init__(connection, CREDIT_MAX)
        self._route = route
        self._blocks = HeaderBlocks()
        self._partial_frame = b""
        self._partial_headers: tuple[int, int, bytes] | None = None
        """Stream id, flags and start of a header block that CONTINUATION frames complete."""
        self._last_id = 0
        self._received_bytes = 0
        self._credited_at = connection.worker.loop.time()
        self._ping_timer: asyncio.TimerHandle | None = None
        self._ping_acks = bytearray()
        """PING acknowledgements held back until `PING_REPLY_INTERVAL_S` has passed."""
        connection.write(_SERVER_PREFACE)

    @property
    def is_idle(self) -> bool:
        return not self._streams

    def feed(self, data: bytes) -> None:
        """Parse and handle each complete frame in the received bytes, and keep the rest for the next call.

        A frame begins with the 9 bytes of `FRAME_HEAD`. A protocol violation closes the connection.
        """
        if self._partial_frame:
            data = self._partial_frame + data
        at = 0
        end = len(data)
        self.credit = min(self.credit, CREDIT_MAX + 4 * len(self._streams))
        try:
            while end - at >= 9 and not self.connection.is_closing:
                length_and_type, flags, stream_id = _unpack(data, at)
                kind = length_and_type & 255
                frame_end = at + 9 + (length_and_type >> 8)
                if length_and_type >> 8 > FRAME_BYTES_MAX:
                    raise ProtocolViolation(
                        Code.FRAME_SIZE_ERROR, f"an HTTP/2 frame has more than {FRAME_BYTES_MAX} bytes"
                    )
                if frame_end > end:
                    break

                payload = data[at + 9 : frame_end]
                at = frame_end
                if self._partial_headers is not None:
                    self._continue(kind, flags, stream_id & NUMBER_MAX, payload)
                elif kind == DATA:
                    self._data(flags, stream_id & NUMBER_MAX, payload)
                elif kind == HEADERS:
                    self._headers(flags, stream_id & NUMBER_MAX, payload)
                else:
                    self._control(kind, flags, stream_id & NUMBER_MAX, payload)
        except ProtocolViolation as violation:
            self._go_away(violation.code, str(violation))
            self.connection.count_dropped(str(violation))
            self.connection.close()

        self._partial_frame = data[at:]

    def on_half_close(self) -> bool:
        return False

    def expire(self, now: float) -> None:
        for stream in [*self._streams.values()]:
            stream.expire(now)
        self.has_moved = False

    def shut_down(self) -> None:
        if not self._is_ending:
            self._is_ending = True
            self._go_away(Code.NO_ERROR, "")
        for stream in [*self._streams.values()]:
            stream.shut_down()
        if not self._streams:
            self.connection.close()

    def lost(self) -> None:
        if self._ping_timer is not None:
            self._ping_timer.cancel()
        for stream in [*self._streams.values()]:
            stream.close()

    # ---------------------------------------------------------------- requests

    def _headers(self, flags: int, stream_id: int, block: bytes) -> None:
        """Handle a HEADERS frame, which opens a stream or carries its trailers."""
        if flags & (PADDED | PRIORITIZED):
            block = unpadded(flags, block, 5 if flags & PRIORITIZED else 0)  # skips the priority fields
        if not flags & END_HEADERS:
            self._partial_headers = stream_id, flags & END_STREAM, block
            return

        head = self._blocks.cache.get(block) or self._blocks.decode(block)
        if not stream_id & 1:
            raise ProtocolViolation(Code.PROTOCOL_ERROR, "client stream ids must be odd")

        if stream_id <= self._last_id:  # not a new stream
            self._trailers(flags, stream_id)
            return

        self._last_id = stream_id
        if head is None or len(self._streams) >= STREAMS_MAX or self._is_ending:
            self._spend_credit(1)
            code = Code.PROTOCOL_ERROR if head is None else Code.REFUSED_STREAM
            self.connection.write(frame(frames.RST_STREAM, 0, stream_id, NUMBER.pack(code)))
            return

        self.connection.idle_since = None
        stream = self._streams[stream_id] = Stream(self, stream_id, head, self._route(head))
        stream.open()
        if flags & END_STREAM:
            stream.complete()

    def _continue(self, kind: int, flags: int, stream_id: int, more: bytes) -> None:
        """Append a CONTINUATION frame to the unfinished header block. No other frame is allowed at this point."""
        assert self._partial_headers is not None
        expected_id, first_flags, block = self._partial_headers
        self._partial_headers = None
        if kind != CONTINUATION or stream_id != expected_id:
            raise ProtocolViolation(Code.PROTOCOL_ERROR, "another frame interrupts an HTTP/2 header block")
        if len(block) + len(more) > HEAD_BYTES_MAX:
            raise ProtocolViolation(Code.ENHANCE_YOUR_CALM, f"headers have more than {HEAD_BYTES_MAX} bytes")
        self._spend_credit(1)
        self._headers(first_flags | flags & END_HEADERS, stream_id, block + more)

    def _trailers(self, flags: int, stream_id: int) -> None:
        """Handle HEADERS on an earlier stream. They are valid only as trailers that end its request."""
        self._spend_credit(1)
        stream = self._streams.get(stream_id)
        if stream is None:
            return
        if stream.is_complete:
            stream.reset(Code.STREAM_CLOSED)
        elif flags & END_STREAM:
            stream.complete()
        else:
            stream.reset(Code.PROTOCOL_ERROR)

    def _data(self, flags: int, stream_id: int, payload: bytes) -> None:
        """Handle a DATA frame."""
        length = len(payload)
        self._received_bytes += length
        if self._received_bytes > CONNECTION_WINDOW >> 2:  # the limits on bodies protect memory, not this window
            self.connection.write(frame(frames.WINDOW_UPDATE, 0, 0, NUMBER.pack(self._received_bytes)))
            self._received_bytes = 0

        stream = self._streams.get(stream_id)
        if stream is None or stream.is_complete:
            # The rest of a large request that was refused early is no flood.
            self._spend_credit(1 if length < REWARDED_BYTES else 0)
            stream = self._stream(stream_id)
            if stream is not None:
                stream.reset(Code.STREAM_CLOSED)
            return

        if flags & PADDED:
            payload = unpadded(flags, payload)
            stream.reopen(length - len(payload))

        if payload and not stream.is_answered:
            stream.feed(payload)
        else:
            self._spend_credit(0 if flags & END_STREAM else 1)

        if flags & END_STREAM:
            stream.complete()

    # ---------------------------------------------------------------- other frames

    def _control(self, kind: int, flags: int, stream_id: int, payload: bytes) -> None:
        """Handle any frame that is neither HEADERS nor DATA."""
        self._spend_credit(1)
        if len(payload) != _LENGTHS.get(kind, len(payload)):
            raise ProtocolViolation(Code.FRAME_SIZE_ERROR, f"an HTTP/2 frame of type {kind} has the wrong length")

        is_misplaced = stream_id and kind in (frames.PING, frames.SETTINGS, frames.GOAWAY)
        if is_misplaced or kind in (frames.PUSH_PROMISE, CONTINUATION):
            raise ProtocolViolation(Code.PROTOCOL_ERROR, f"an HTTP/2 frame of type {kind} is not allowed here")

        if kind == frames.WINDOW_UPDATE:
            self._update_window(stream_id, NUMBER.unpack(payload)[0] & NUMBER_MAX)
        elif kind == frames.PING and not flags & ACK:
            self._ping_acks += frame(frames.PING, ACK, 0, payload)
            if self._ping_timer is None:
                self._send_ping_acks()
        elif kind == frames.RST_STREAM:
            stream = self._stream(stream_id)
            if stream is not None:
                stream.close()
        elif kind == frames.SETTINGS and not flags & ACK:
            self._settings(payload)

    def _send_ping_acks(self) -> None:
        self._ping_timer = None
        if self._ping_acks:
            replies = self._ping_acks
            self._ping_acks = bytearray()
            self._ping_timer = self.connection.worker.loop.call_later(PING_REPLY_INTERVAL_S, self._send_ping_acks)
            self.connection.write(bytes(replies))

    def _update_window(self, stream_id: int, more: int) -> None:
        """Handle WINDOW_UPDATE: enlarge the send window of a stream, or for id 0 of the connection, and send more."""
        if not more:
            raise ProtocolViolation(Code.PROTOCOL_ERROR, "a WINDOW_UPDATE increment must not be 0")
        if not stream_id:
            self.window = _checked(self.window + more)
            self.has_moved = True
            self.resume()
            return

        stream = self._stream(stream_id)
        if stream is not None:
            stream.window = _checked(stream.window + more)
            stream.flush()

    def _settings(self, payload: bytes) -> None:
        """Apply and acknowledge the client's SETTINGS frame."""
        self._spend_credit(SETTINGS_COST)
        if len(payload) % SETTING.size:
            raise ProtocolViolation(Code.FRAME_SIZE_ERROR, "SETTINGS has the wrong length")

        settings = dict(SETTING.iter_unpack(payload))
        frame_bytes = settings.get(frames.MAX_FRAME_SIZE, FRAME_BYTES_MAX)
        if settings.get(frames.ENABLE_PUSH, 0) > 1 or not FRAME_BYTES_MAX <= frame_bytes < 1 << 24:
            raise ProtocolViolation(Code.PROTOCOL_ERROR, "an HTTP/2 SETTINGS value is out of range")

        window_change = _checked(settings.get(frames.INITIAL_WINDOW, self.first_window)) - self.first_window
        self.first_window += window_change
        self.connection.flush()  # the buffered data was framed under the old settings
        self.connection.write(frame(frames.SETTINGS, ACK, 0))
        if window_change:
            for stream in [*self._streams.values()]:
                stream.window = _checked(stream.window + window_change)
                stream.flush()

    def _stream(self, stream_id: int) -> Stream | None:
        """Return an open stream, or None for one that is closed."""
        if not stream_id & 1 or stream_id > self._last_id:
            raise ProtocolViolation(Code.PROTOCOL_ERROR, f"stream {stream_id} was never opened")
        return self._streams.get(stream_id)

    def _spend_credit(self, cost: int) -> None:
        """Charge flood-control credit. Raises ProtocolViolation if none is left even after a refill."""
        self.credit -= cost
        if self.credit >= 0:
            return
        before = self._credited_at
        self._credited_at = self.connection.worker.loop.time()
        self.credit += min(CREDIT_MAX, int((self._credited_at - before) * CREDIT_PER_S))
        if self.credit < 0:
            raise ProtocolViolation(Code.ENHANCE_YOUR_CALM, "too many HTTP/2 frames without a request")

    def _go_away(self, code: Code, reason: str) -> None:
        payload = NUMBER.pack(self._last_id) + NUMBER.pack(code) + reason.encode()
        self.connection.write(frame(frames.GOAWAY, 0, 0, payload))


def _checked(window: int) -> int:
    if window > NUMBER_MAX:
        raise ProtocolViolation(Code.FLOW_CONTROL_ERROR, "an HTTP/2 flow-control window is too large")
    return window
