"""Flow control for one connection, in both directions: no client may occupy the event loop or fill the memory."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from time import monotonic
from typing import Final

from raftkv_server.frontend.send_buffer_limit import Account, Backlog, UnreadBudget
from raftkv_server.frontend.tcp_state import queued_bytes

__all__ = ["STEP_BYTES", "TIME_SLICE_S", "Input", "Output"]

STEP_BYTES: Final = 32 << 10
"""Maximum bytes parsed or written in one step."""
LARGE_BUFFERS_MAX: Final = 1_000
SMALL_BUFFER_BYTES: Final = 4 << 10
"""The write buffer size of a worker's connections beyond the first `LARGE_BUFFERS_MAX`.

It is small because a buffer counts towards the limit on unread responses only once it is full.
"""
TIME_SLICE_S: Final = 0.005
"""How long one client's work may run before it yields to the event loop."""


class Input:
    """Feeds received data to a parser in time slices.

    The loop reads megabytes in one iteration, and if they are tiny frames or requests, parsing takes seconds. A read
    of up to `STEP_BYTES` may go to the parser directly.
    """

    def __init__(self, transport: asyncio.Transport, parse: Callable[[bytes], None]) -> None:
        self._transport = transport
        self._parse: Callable[[bytes], None] | None = parse
        self._rest = b""
        self._spent_s = 0.0
        self._is_paused = False

    def feed(self, data: bytes) -> None:
        """Parse `data` in steps. When paused or out of time, keep the rest and stop reading until it is parsed."""
        data = self._rest + data
        self._rest = b""
        at = 0
        while at < len(data) and self._parse is not None:
            if self._is_paused or self._spent_s > TIME_SLICE_S:
                self._rest = data[at:]
                self._transport.pause_reading()
                asyncio.get_running_loop().call_soon(self._parse_step)
                return
            began = monotonic()
            self._parse(data[at : at + STEP_BYTES])
            self._spent_s += monotonic() - began
            at += STEP_BYTES

    def pause(self) -> None:
        self._is_paused = True
        if not self._transport.is_closing():
            self._transport.pause_reading()

    def resume(self) -> None:
        """Continue after `pause`: first with any unparsed input, and only then with reading."""
        was_paused = self._is_paused
        self._is_paused = False
        if was_paused and self._rest:
            asyncio.get_running_loop().call_soon(self._parse_step)
        elif was_paused and not self._transport.is_closing():
            self._transport.resume_reading()

    def discard(self) -> None:
        """Drop the unparsed input and stop parsing, because the connection is lost."""
        self._parse = None
        self._rest = b""

    def _parse_step(self) -> None:
        if self._is_paused or self._transport.is_closing():
            return
        self._spent_s = 0.0
        self.feed(b"")
        if not (self._rest or self._is_paused or self._transport.is_closing()):
            self._transport.resume_reading()


class Output(Account):
    """Buffers a connection's outgoing data, and detects a client that stops reading.

    The protocol passes on `pause_writing` and `resume_writing`. While `backlog` is empty, it may also write to the
    transport directly.
    """

    def __init__(self, transport: asyncio.Transport, unread: UnreadBudget, drop: Callable[[str], None]) -> None:
        super().__init__(unread, drop)
        self.backlog = Backlog(self)
        self.is_full = False
        self._transport = transport
        self._buffered_bytes = self._undelivered_bytes = 0
        self._stalled_since: float | None = None
        self._closes_when_read = False
        if len(unread.large_buffers) < LARGE_BUFFERS_MAX:
            unread.large_buffers.add(self)
            transport.set_write_buffer_limits(2 * STEP_BYTES)  # the default for TLS is eight times as high
        else:
            transport.set_write_buffer_limits(SMALL_BUFFER_BYTES)

    def write(self, data: bytes) -> None:
        """Write `data` in small steps, and queue the rest once the socket is full.

        The asyncio transport cannot share memory between clients, and under TLS it hides its buffer.
        """
        transport = self._transport
        at = 0
        while at < len(data) and not transport.is_closing():
            if self.is_full:
                self.backlog.add(data[at:])
                return
            transport.write(data[at : at + STEP_BYTES])
            at += STEP_BYTES

    def pause(self) -> None:
        self.is_full = True
        self._count_buffered(self._transport.get_write_buffer_size())

    def resume(self) -> None:
        """Send the queued response data, now that the socket is writable. The socket may be full again afterwards."""
        self.is_full = False
        self._stalled_since = None
        self._count_buffered(0)
        while self.backlog.size and not self.is_full and not self._transport.is_closing():
            self._transport.write(self.backlog.take(STEP_BYTES))
        if self._closes_when_read:
            self.close()

    def close(self) -> None:
        """Close the connection once everything is sent."""
        self._closes_when_read = self.is_full
        if not self.is_full:
            self._transport.close()

    def discard(self) -> None:
        """Free the buffered output after the connection is lost."""
        self.backlog.clear()
        self.unread.large_buffers.discard(self)
        self._count_buffered(0)
        self.drop = lambda _reason: None  # break the reference cycle

    def stalled_s(self, now: float) -> float:
        """Return for how long the client has read nothing. Call it periodically while the socket is full or closing.

        The kernel's buffer holds megabytes, so a slow client may read for a minute before the asyncio transport's
        buffer shrinks. Under TLS the total of both buffers can also grow, when data moves from a hidden buffer to the
        kernel's.
        """
        buffered = self._transport.get_write_buffer_size()
        before = self._undelivered_bytes
        self._undelivered_bytes = buffered + queued_bytes(self._transport)
        if self._stalled_since is None:
            self._stalled_since = now
        elif self._undelivered_bytes not in (0, before):  # any change means that the client has read something
            self._stalled_since = now
            self.read_at = monotonic()
        return now - self._stalled_since

    def _count_buffered(self, size: int) -> None:
        more = size - self._buffered_bytes
        self._buffered_bytes = size
        self.count(more, more)
