"""TLS on the bytes of one connection between members. DESIGN.md says why it is not the event loop's TLS."""

from __future__ import annotations

import asyncio
import ssl
from typing import Any, Final

from raftkv_server.ipc.frames import FrameProtocol
from raftkv_server.tls import MemberContexts

__all__ = ["DecryptingProtocol", "TlsError", "TlsSession"]

RECORD_BYTES_MAX: Final = 16_384


class TlsError(ConnectionError):
    """TLS with the other end failed; the message says why."""


class TlsSession:
    """A sans-I/O TLS session: it encrypts and decrypts, and the caller moves the bytes."""

    def __init__(self, context: ssl.SSLContext, host: str | None) -> None:
        """`host`: the name that the other end's certificate must have; None for the listening side. Raises
        TlsError."""
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        try:
            self._tls = context.wrap_bio(self._incoming, self._outgoing, host is None, host)
        except ValueError as error:
            raise TlsError(f"TLS: {host!r} is not a valid host name; correct the member's address") from error

    def advance_handshake(self, received: bytes) -> bool:
        """Feed `received` to the TLS handshake, and return whether the handshake is complete. Raises TlsError.

        Afterwards, send the result of `unsent()` to the peer, even after an error: the data then tells the peer the
        reason.
        """
        self._incoming.write(received)
        try:
            self._tls.do_handshake()
        except ssl.SSLWantReadError:
            return False
        except ssl.SSLError as error:
            raise TlsError(_explain(error)) from error

        if self._tls.server_side and not MemberContexts.is_for_members(self._tls.getpeercert(True) or b""):
            raise TlsError(
                "TLS: the peer's certificate is not a member's: it must allow both serverAuth and clientAuth"
            )
        return True

    def unsent(self) -> bytes:
        return self._outgoing.read()

    def encrypt(self, data: bytes) -> bytes:
        """Return `data` as TLS records. Raises TlsError if `decrypt` has failed before."""
        try:
            self._tls.write(data)
        except ssl.SSLError as error:
            raise TlsError(_explain(error)) from error
        return self._outgoing.read()

    def decrypt(self, received: bytes) -> bytes:
        """Feed bytes from the network to the TLS session, and return the plaintext of all complete records.

        Raises TlsError.
        """
        self._incoming.write(received)
        parts = []
        try:
            while self._incoming.pending:
                part = self._tls.read(RECORD_BYTES_MAX)
                if not part:
                    raise TlsError("the peer closed the TLS session")
                parts.append(part)
        except ssl.SSLWantReadError:
            # The last record is incomplete. The session keeps its beginning for the next call.
            pass
        except ssl.SSLError as error:
            raise TlsError(_explain(error)) from error

        return b"".join(parts)


class DecryptingProtocol(asyncio.Protocol):
    """Decrypts incoming TLS data for a protocol that only reads."""

    def __init__(self, session: TlsSession, protocol: FrameProtocol[Any, Any]) -> None:
        self._session = session
        self._protocol = protocol

    def data_received(self, data: bytes) -> None:
        try:
            content = self._session.decrypt(data)
        except TlsError as error:
            self._protocol.refuse(str(error))
        else:
            self._protocol.data_received(content)

    def eof_received(self) -> None:
        self._protocol.eof_received()

    def connection_lost(self, error: Exception | None) -> None:
        self._protocol.connection_lost(error)


def _explain(error: ssl.SSLError) -> str:
    if isinstance(error, ssl.SSLCertVerificationError):
        return f"TLS: the peer's certificate was refused ({error.verify_message}); run `raftkv config check` there"
    reason = (error.reason or "unknown reason").lower().replace("_", " ")
    _, is_alert, alert = reason.partition("alert ")
    if is_alert:
        return f"TLS: the peer refused this node ({alert}); run `raftkv config check` here"
    return f"TLS failed ({reason}); members need TLS 1.3 and a certificate from tls_authority_file"
