"""Reports failed TLS handshakes to the client and to the log.

By itself, the event loop closes such a connection in silence, and drops the alert that OpenSSL has written. A client
with an expired certificate would only learn that the node did not respond.
"""

from __future__ import annotations

import ssl
import time
from collections import Counter
from collections.abc import Callable
from typing import Any, Final

from raftkv_server._util.safe_logger import SafeLogger

__all__ = ["FailureLog", "ReportingContext"]

LOG_INTERVAL_S: Final = 10.0

_logger = SafeLogger("raftkv.transport")


class ReportingContext:
    """Stands in for the `SSLContext` of one connection, and passes the error and the alert of a failed handshake to
    `report`. To the event loop, that handshake then seems to wait for more data."""

    __class__ = ssl.SSLContext  # type: ignore[assignment]  # the loop checks the type; a real one is slow to make

    def __init__(self, context: ssl.SSLContext, report: Callable[[ssl.SSLError, bytes], None]) -> None:
        self._context = context
        self._report: Callable[[ssl.SSLError, bytes], None] | None = report
        self._session: ssl.SSLObject | None = None

    def wrap_bio(self, incoming: ssl.MemoryBIO, outgoing: ssl.MemoryBIO, **options: Any) -> ssl.SSLObject:
        """Create the TLS session, with a `do_handshake` that reports failures instead of raising them."""
        session = self._session = self._context.wrap_bio(incoming, outgoing, **options)

        def do_handshake() -> None:
            """Advance the handshake. After a failure, report it once, and from then on discard the client's input."""
            if self._report is not None:
                try:
                    ssl.SSLObject.do_handshake(session)
                    _check_resumed(session)
                except (ssl.SSLWantReadError, ssl.SSLSyscallError):
                    raise
                except ssl.SSLError as error:
                    report = self._report
                    self._report = None
                    report(error, outgoing.read())
                else:
                    return

            incoming.read()
            raise ssl.SSLWantReadError

        vars(session)["do_handshake"] = do_handshake
        return session

    def detach(self) -> None:
        """Remove the error-reporting hook from the TLS session after the handshake, to break the reference cycles."""
        if self._session is not None:
            del vars(self._session)["do_handshake"]
        self._session = self._report = None


def _check_resumed(session: ssl.SSLObject) -> None:
    """Refuse a resumed session whose certificate has expired. TLS 1.2 resumes also without tickets, from a cache
    that Python cannot turn off."""
    certificate = session.getpeercert() if session.session_reused else None
    if certificate and ssl.cert_time_to_seconds(str(certificate["notAfter"])) < time.time():
        error = ssl.SSLCertVerificationError()
        error.verify_message = "certificate has expired"
        raise error


class FailureLog:
    """Logs each cause of failed TLS handshakes at most once per `LOG_INTERVAL_S`, as any client can cause them."""

    def __init__(self) -> None:
        self._quiet_until: dict[str, float] = {}
        self._unlogged: Counter[str] = Counter()

    def log(self, error: ssl.SSLError, address: str, now: float) -> None:
        reason = _describe_tls_error(error)
        if now < self._quiet_until.get(reason, now):
            self._unlogged[reason] += 1
            return
        self._quiet_until[reason] = now + LOG_INTERVAL_S
        more = self._unlogged.pop(reason, 0)
        others = f" ({more} more since the last such line)" if more else ""
        _logger.warning("TLS handshake with %s failed: %s%s", address, reason, others)


def _describe_tls_error(error: ssl.SSLError) -> str:
    """Describe a TLS error. The text never includes client input, so the number of distinct texts is small."""
    if isinstance(error, ssl.SSLCertVerificationError):
        return f"the client's certificate was refused: {error.verify_message}"
    reason = (error.reason or "unknown reason").lower().replace("_", " ")
    if reason == "peer did not return a certificate":
        return "the client sent no certificate, and tls_client_ca_file requires one"
    if reason == "http request":
        return "the client sent plain HTTP; use https://"
    if "alert " in reason:
        # OpenSSL reports an alert from the peer as, for example, "tlsv1 alert unknown ca".
        _, _, alert = reason.partition("alert ")
        return f"the client gave up with the alert '{alert}'; it may not trust tls_cert_file"
    return reason
