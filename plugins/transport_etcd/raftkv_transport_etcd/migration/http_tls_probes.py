"""HTTP and TLS probes for facts that the gRPC API does not expose."""

from __future__ import annotations

import ssl
from contextlib import closing
from http.client import HTTPConnection, HTTPException, HTTPSConnection
from ipaddress import ip_address
from typing import Any, Final, NamedTuple
from urllib.parse import SplitResult

from raftkv_transport_etcd.migration.credentials import Credentials

__all__ = ["Page", "read_certified_names", "read_page", "refuses_certificate"]

TIMEOUT_S: Final = 10.0
_PAGE_BYTES_MAX: Final = 16 << 20


class Page(NamedTuple):
    status: int
    """The HTTP status; 0 if there was no response, in which case `text` is the error."""
    text: str


def read_page(url: SplitResult, path: str, credentials: Credentials, timeout_s: float = TIMEOUT_S) -> Page:
    try:
        with closing(_connect(url, credentials, timeout_s)) as connection:
            connection.request("GET", path)
            with connection.getresponse() as answer:
                return Page(answer.status, answer.read(_PAGE_BYTES_MAX).decode(errors="replace"))
    except (OSError, HTTPException, ValueError) as error:
        return Page(0, str(error))


def read_certified_names(url: SplitResult, credentials: Credentials) -> set[str]:
    """Return the subject alternative names in a port's TLS certificate.

    Raises OSError, which is an SSLCertVerificationError if the credentials do not trust it.
    """
    with closing(_connect(url, credentials, TIMEOUT_S)) as connection:
        assert isinstance(connection.sock, ssl.SSLSocket)
        certificate: Any = connection.sock.getpeercert()
    entries = certificate.get("subjectAltName", ())
    names = {name.lower() for kind, name in entries if kind == "DNS"}
    return names | {str(ip_address(name.strip())) for kind, name in entries if kind == "IP Address"}


def refuses_certificate(url: SplitResult, credentials: Credentials) -> bool:
    """Return whether a port rejects this client certificate, or the lack of one. False if the port is down."""
    if url.scheme != "https":
        return False
    try:
        connection = _connect(url, credentials, TIMEOUT_S)
    except OSError as error:  # TLS 1.2 refuses within the handshake
        return isinstance(error, ssl.SSLError) and "ALERT" in str(error)

    with closing(connection):
        try:  # TLS 1.3 refuses afterwards, and a reset may overtake its alert
            connection.request("GET", "/version")
            connection.getresponse().read()
        except (OSError, HTTPException) as error:
            return isinstance(error, ssl.SSLError | ConnectionError)

    return False


def _connect(url: SplitResult, credentials: Credentials, timeout_s: float) -> HTTPConnection:
    connection = (
        HTTPSConnection(url.netloc, timeout=timeout_s, context=credentials.for_https())
        if url.scheme == "https"
        else HTTPConnection(url.netloc, timeout=timeout_s)
    )
    connection.connect()
    return connection
