"""Framing of the streams between two members: a length of four bytes, then that many bytes of msgpack."""

from __future__ import annotations

import asyncio
import socket
from typing import Any, Final

from raftkv_core.limits import ENTRY_BYTES_MAX

__all__ = ["BROKEN", "FRAME_BYTES_MAX", "LENGTH_BYTES", "PeerConnection", "WireError"]

LENGTH_BYTES: Final = 4
READ_BYTES: Final = 1 << 20
FRAME_BYTES_MAX: Final = ENTRY_BYTES_MAX + (2 << 20)
KEEPALIVE_S: Final = 1
"""Seconds between keepalive probes on an idle connection."""

BROKEN: Final = (OSError, asyncio.TimeoutError, asyncio.IncompleteReadError)
"""Errors that a lost connection raises."""


class WireError(Exception):
    """The other end is not a RaftKV member, or broke the protocol."""


def _take_frame(unread: bytearray, bytes_max: int) -> bytes | None:
    """Take one frame off the buffer; None if it is not complete yet. Raises WireError if it is too large."""
    if len(unread) < LENGTH_BYTES:
        return None
    size = int.from_bytes(unread[:LENGTH_BYTES], "big")
    if size > bytes_max:
        raise WireError(f"a frame has {size} bytes; the limit is {bytes_max}")
    end = LENGTH_BYTES + size
    if len(unread) < end:
        return None
    frame = bytes(unread[LENGTH_BYTES:end])
    del unread[:end]
    return frame


class PeerConnection:
    """Reads and writes frames on a stream."""

    def __init__(self, reader: Any, writer: Any) -> None:
        self._reader = reader
        self._writer = writer
        self._unread = bytearray()
        self.directory_id = ""
        """Data directory id of the other end, if this node opened the connection."""

    def end_when_silent(self, seconds: float) -> None:
        """Have the kernel close the connection when the other machine stops answering for `seconds`. A cut cable
        closes nothing: TCP alone would wait a quarter of an hour, and after an outage it would stay idle for as long
        again as the outage lasted.
        """
        connection = self._writer.get_extra_info("socket")
        if connection is None or not hasattr(socket, "TCP_USER_TIMEOUT"):
            return  # simulated network, or not Linux
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, KEEPALIVE_S)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, KEEPALIVE_S)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, round(1_000 * seconds))

    async def receive_bytes(self, bytes_max: int) -> bytes:
        """Return the next frame's content. Raises WireError, OSError or asyncio.IncompleteReadError."""
        while (frame := _take_frame(self._unread, bytes_max)) is None:
            # Read whatever has arrived: waiting for the length and then for the rest took twice as long per frame.
            more = await self._reader.read(min(READ_BYTES, bytes_max))
            if not more:
                raise asyncio.IncompleteReadError(bytes(self._unread), None)
            self._unread += more
        return frame

    async def give_to(self, protocol: asyncio.Protocol) -> None:
        """Hand the connection over to `protocol`, with the bytes that have arrived already."""
        protocol.connection_made(self.transport)
        protocol.data_received(bytes(self._unread))
        size = READ_BYTES
        while size == READ_BYTES:  # a short read means that the reader's buffer is empty
            more = await self._reader.read(READ_BYTES)
            protocol.data_received(more)
            size = len(more)
        self.transport.set_protocol(protocol)
        if self._reader.at_eof() or self.closing:
            protocol.eof_received()

    def send_bytes(self, data: bytes) -> None:
        """Send one frame. Raises OSError if the connection is gone, where uvloop would raise an error that looks like
        a bug."""
        if self.closing:
            raise ConnectionResetError("the connection is closed")
        self._writer.write(len(data).to_bytes(LENGTH_BYTES, "big") + data)

    async def drain(self) -> None:
        await self._writer.drain()

    async def read_some(self) -> bool:
        """Wait for any data, as sent by `send_keepalive`; False at the end of the stream."""
        if self._unread:
            self._unread.clear()
            return True
        return bool(await self._reader.read(1_024))

    async def until_closed(self) -> None:
        """Wait for the end of the stream, and discard data before it."""
        while await self.read_some():
            pass

    def send_keepalive(self) -> None:
        """Send a byte to a peer that waits in `read_some`."""
        self._writer.write(b".")

    @property
    def transport(self) -> Any:
        return self._writer.transport

    @property
    def closing(self) -> bool:
        return bool(self._writer.is_closing())

    def abort(self) -> None:
        """Close the connection and discard unsent data."""
        self.transport.abort()

    def close(self) -> None:
        self._writer.close()
