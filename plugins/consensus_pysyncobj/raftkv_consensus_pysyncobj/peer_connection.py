"""Framing of the streams between two members: a length of four bytes, then that many bytes of msgpack; in clear
text, or inside TLS."""

from __future__ import annotations

import asyncio
import socket
from dataclasses import dataclass
from ssl import SSLContext
from typing import Any, Final

from raftkv_consensus_pysyncobj.tls import DecryptingProtocol, TlsError, TlsSession
from raftkv_core.limits import ENTRY_BYTES_MAX
from raftkv_server.ipc.frames import FrameProtocol

__all__ = [
    "CLEAR_TEXT_HINT",
    "CONNECTION_ERRORS",
    "FRAME_BYTES_MAX",
    "LENGTH_BYTES",
    "PeerConnection",
    "PeerError",
    "Traffic",
    "UnexpectedTls",
]

LENGTH_BYTES: Final = 4
READ_BYTES: Final = 1 << 20
FRAME_BYTES_MAX: Final = ENTRY_BYTES_MAX + (2 << 20)
KEEPALIVE_S: Final = 1
"""Seconds between keepalive probes on an idle connection."""
TLS_PREFIX: Final = b"\x16\x03"
"""The first bytes of a TLS handshake. No frame is that long."""
CHALLENGE_BYTES_MAX: Final = 64
CLEAR_TEXT_HINT: Final = "if only some members have tls_certificate_file, set tls_accept_clear_text on those"

CONNECTION_ERRORS: Final = (OSError, asyncio.TimeoutError, asyncio.IncompleteReadError)
"""Errors that a lost connection raises."""


class PeerError(Exception):
    """The other end is not a RaftKV member, or broke the protocol."""


class UnexpectedTls(PeerError):
    """The peer started a TLS handshake where a plaintext frame was expected."""


def _take_frame(unread: bytearray, bytes_max: int) -> bytes | None:
    """Remove one length-prefixed frame from `unread` and return its content; None if it is still incomplete.

    Raises PeerError if the frame is too large, which is also how the start of a TLS handshake looks.
    """
    if len(unread) < LENGTH_BYTES:
        return None
    size = int.from_bytes(unread[:LENGTH_BYTES], "big")
    if size > bytes_max:
        if unread.startswith(TLS_PREFIX):
            raise UnexpectedTls("the peer uses TLS, but this node has no tls_certificate_file")
        raise PeerError(f"a peer message has {size} bytes; the limit is {bytes_max}")

    end = LENGTH_BYTES + size
    if len(unread) < end:
        return None

    frame = bytes(unread[LENGTH_BYTES:end])
    del unread[:end]
    return frame


@dataclass(slots=True)
class Traffic:
    """The bytes of all frames that a node has exchanged with its peers."""

    sent_bytes: int = 0
    received_bytes: int = 0


class PeerConnection:
    """Reads and writes frames on a stream."""

    def __init__(self, reader: Any, writer: Any, traffic: Traffic | None = None) -> None:
        self._traffic = traffic or Traffic()
        self._reader = reader
        self._writer = writer
        self._unread = bytearray()
        self._tls: TlsSession | None = None
        self.directory_id = ""
        """Data directory id of the other end, if this node opened the connection."""
        self.process = b""
        """Random id of the peer's process, if this node opened the connection; b"" if it has sent none."""

    def set_user_timeout(self, seconds: float) -> None:
        """Have the kernel close the connection when the other machine stops responding for `seconds`.

        A cut cable closes nothing: TCP alone would wait a quarter of an hour, and after an outage it would stay idle
        for as long again as the outage lasted.
        """
        connection = self._writer.get_extra_info("socket")
        if connection is None or not hasattr(socket, "TCP_USER_TIMEOUT"):
            # The network is simulated, or the system is not Linux.
            return
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, KEEPALIVE_S)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, KEEPALIVE_S)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, round(1_000 * seconds))

    async def start_tls(self, context: SSLContext, host: str | None) -> None:
        """Run a TLS handshake as the client of `host`, or as the server if `host` is None. Raises TlsError."""
        session = TlsSession(context, host)
        is_client = host is not None
        try:
            if is_client:
                # The first step sends the ClientHello.
                self._advance_tls_handshake(session)
                await self._skip_cleartext_challenge()
            while not self._advance_tls_handshake(session):
                await self._read_more(READ_BYTES)
        except TlsError:
            # TlsError is a ConnectionError, so the next clause would replace its more exact message.
            raise
        except (*CONNECTION_ERRORS, PeerError) as error:
            raise TlsError(f"the peer does not use TLS, or has disconnected; {CLEAR_TEXT_HINT}") from error

        self._tls = session
        # Application data may have arrived together with the end of the handshake.
        self._unread += session.decrypt(b"")

    def _advance_tls_handshake(self, session: TlsSession) -> bool:
        """Feed the unread bytes to the TLS handshake and send its output; return whether it is complete."""
        received = bytes(self._unread)
        self._unread = bytearray()
        try:
            return session.advance_handshake(received)
        finally:
            unsent = session.unsent()
            if unsent and not self.closing:
                self._writer.write(unsent)

    async def _skip_cleartext_challenge(self) -> None:
        """Discard the cleartext challenge that a listener may send before it sees that this side uses TLS."""
        await self._read_more(READ_BYTES)
        # A short frame begins with a zero byte, and a TLS record never does.
        if not self._unread[0]:
            await self.receive_bytes(CHALLENGE_BYTES_MAX)

    async def _read_more(self, bytes_max: int) -> None:
        more = await self._reader.read(bytes_max)
        if not more:
            raise asyncio.IncompleteReadError(bytes(self._unread), None)
        self._unread += more if self._tls is None else self._tls.decrypt(more)

    async def receive_bytes(self, bytes_max: int) -> bytes:
        """Return the next frame's content. Raises PeerError, OSError or asyncio.IncompleteReadError."""
        while (frame := _take_frame(self._unread, bytes_max)) is None:
            # Read whatever has arrived: waiting for the length and then for the rest took twice as long per frame.
            await self._read_more(min(READ_BYTES, bytes_max))
        self._traffic.received_bytes += LENGTH_BYTES + len(frame)
        return frame

    async def attach_protocol(self, protocol: FrameProtocol[Any, Any]) -> None:
        """Transfer the connection and its buffered input to `protocol`, which only reads."""
        protocol.connection_made(self.transport)
        protocol.data_received(bytes(self._unread))
        outer = protocol if self._tls is None else DecryptingProtocol(self._tls, protocol)
        size = READ_BYTES
        # A short read means that the reader's buffer is empty.
        while size == READ_BYTES:
            more = await self._reader.read(READ_BYTES)
            outer.data_received(more)
            size = len(more)

        self.transport.set_protocol(outer)
        if self._reader.at_eof() or self.closing:
            protocol.eof_received()

    @property
    def is_encrypted(self) -> bool:
        return self._tls is not None

    def write(self, data: bytes) -> None:
        """Send bytes on a connection that is not closing."""
        self._writer.write(data if self._tls is None else self._tls.encrypt(data))

    def send_bytes(self, data: bytes) -> None:
        """Send one frame. Raises OSError if the connection is gone, where uvloop would raise an error that looks like
        a bug."""
        if self.closing:
            raise ConnectionResetError("the connection is closed")
        self.write(len(data).to_bytes(LENGTH_BYTES, "big") + data)
        self._traffic.sent_bytes += LENGTH_BYTES + len(data)

    async def drain(self) -> None:
        await self._writer.drain()

    async def read_some(self) -> bool:
        """Wait for any data, as sent by `send_keepalive`. Returns False if the peer has closed the connection.

        The data is discarded without passing through TLS, so no frame can be read afterwards.
        """
        if self._unread:
            self._unread.clear()
            return True
        return bool(await self._reader.read(1_024))

    async def until_closed(self) -> None:
        """Wait until the peer closes the connection, and discard any data that arrives."""
        while await self.read_some():
            pass

    def send_keepalive(self) -> None:
        """Send a byte to a peer that waits in `read_some`."""
        self.write(b".")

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
