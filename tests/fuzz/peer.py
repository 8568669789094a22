"""The other end of a connection, without a socket. The first byte of an input says how it behaves."""

from __future__ import annotations

import asyncio
import socket
from typing import Any, Final

from raftkv_server.frontend.tcp_state import ESTABLISHED

READ_SIZES: Final = (1 << 20, 1, 13, 100)
"""The two lowest bits choose how many bytes arrive at once."""
READS_MAX: Final = 100
"""After so many reads the rest arrives at once, because each read costs a turn of the loop."""
STALLS: Final = 4
"""It reads nothing until it has sent everything."""
HALF_CLOSES: Final = 8
LEAVES: Final = 16
"""It resets the connection without waiting for answers."""
OWN_BITS_SHIFT: Final = 5
"""The three highest bits are the target's."""
PATIENCE_S: Final = 5.0
"""Simulated time for which it waits. Targets set the server's timeouts below that."""


class Peer(asyncio.Transport):
    """The transport of `protocol`, and also that transport's socket."""

    def __init__(self, protocol: asyncio.Protocol, port: int = 1) -> None:
        super().__init__({"sockname": ("127.0.0.1", port), "peername": ("127.0.0.1", 9), "socket": self})
        self.received = bytearray()
        self._protocol = protocol
        self._loop = asyncio.get_running_loop()
        self._sockets: tuple[socket.socket, ...] = ()
        self._unread_bytes = 0
        self._is_stalled = self._is_closing = self._is_paused = False
        protocol.connection_made(self)

    async def play(self, manner: int, data: bytes) -> None:
        """Send `data`, wait for answers and timeouts, and hang up."""
        try:
            await self._send(manner, data)
        finally:
            self.abort()
            await asyncio.sleep(0.1)

    async def _send(self, manner: int, data: bytes) -> None:
        self._is_stalled = bool(manner & STALLS)
        at, size = 0, READ_SIZES[manner & 3]
        until = self._loop.time() + PATIENCE_S
        while at < len(data) and not self._is_closing and self._loop.time() < until:
            if self._is_paused:
                await asyncio.sleep(PATIENCE_S / 20)
                continue
            end = at + size if at < size * READS_MAX else len(data)
            self._protocol.data_received(data[at:end])
            at = end
            await asyncio.sleep(0)
        if not manner & LEAVES:
            self._read()
            if manner & HALF_CLOSES and not self._is_closing and not self._protocol.eof_received():
                self.close()
            await asyncio.sleep(PATIENCE_S)

    def _read(self) -> None:
        self._is_stalled = False
        if self._unread_bytes and not self._is_closing:
            self._unread_bytes = 0
            self._protocol.resume_writing()

    # the transport

    def write(self, data: Any) -> None:
        if self._is_closing:
            return
        self.received += data
        if self._is_stalled and data:
            was_full, self._unread_bytes = self._unread_bytes, self._unread_bytes + len(data)
            if not was_full:
                self._protocol.pause_writing()

    def abort(self) -> None:
        if not self._is_closing:
            self._is_closing = True
            self._loop.call_soon(self._lose)

    close = abort

    def _lose(self) -> None:
        self._protocol.connection_lost(None)
        for each in self._sockets:
            each.close()

    def is_closing(self) -> bool:
        return self._is_closing

    def pause_reading(self) -> None:
        self._is_paused = True

    def resume_reading(self) -> None:
        self._is_paused = False

    def get_write_buffer_size(self) -> int:
        return self._unread_bytes

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        """Ignore them: the buffer of a stalled peer is full after one write."""

    def can_write_eof(self) -> bool:
        return False

    # its socket

    def fileno(self) -> int:
        """Return an idle socket, for code that asks the kernel about the connection."""
        if self._is_closing:
            return -1
        self._sockets = self._sockets or socket.socketpair()
        return self._sockets[0].fileno()

    def getsockopt(self, *_option: int) -> bytes:
        return bytes([ESTABLISHED])

    def setsockopt(self, *_option: Any) -> None:
        """Ignore it."""
