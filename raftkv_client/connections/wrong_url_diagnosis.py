"""Explains failures due to a wrong URL, such as another kind of server or TLS on one side only, and their remedy."""

from __future__ import annotations

import socket
from typing import Final

from raftkv_client.connections.http_codec import NoHttp, NotSent, SpeaksTls
from raftkv_client.connections.nodes import CERTIFICATE_FILE, Node

__all__ = ["diagnose", "speaks_tls"]

LISTENERS: Final = "Clients connect to the node's [transport.http] bind; node.raft_bind is for other nodes"
_PROBE_S: Final = 2.0
_DATE_ERRORS_BY_VERIFY_CODE: Final = {
    9: "or of its CA is not valid yet; check the clocks of this machine and of the one that issued it",
    10: "or of its CA has expired; renew it on the node, where `raftkv config check` says which one",
}
"""Explanations by OpenSSL's code of a failed verification."""


def speaks_tls(node: Node, timeout: float) -> bool:
    """Probe whether the server expects TLS. Called after a plain HTTP request got no response."""
    import ssl  # noqa: PLC0415 - takes a third as long as all other imports here

    context = ssl.create_default_context()
    context.check_hostname = False
    # Skipping verification is safe, as no data is sent.
    context.verify_mode = ssl.CERT_NONE
    try:
        at = (node.host, node.port)
        with socket.create_connection(at, min(_PROBE_S, timeout)) as plain, context.wrap_socket(plain):
            return True
    except ssl.SSLError as error:
        # Only a TLS server sends an alert.
        return "_ALERT_" in (error.reason or "")
    except OSError:
        return False


def diagnose(node: Node, raised: BaseException) -> str:
    """Return an explanation and remedy if the error indicates a wrong protocol or TLS set-up; otherwise ""."""
    # NotSent only wraps the error that prevented the connection.
    error = raised.__cause__ if isinstance(raised, NotSent) else raised
    if isinstance(error, SpeaksTls):
        return (
            f"{node.url} speaks TLS; use {node.url.replace('http:', 'https:', 1)}, perhaps with --ca-file (ca_file)"
        )
    if isinstance(error, NoHttp):
        return f"the server at {node.url} does not speak HTTP. {LISTENERS}"
    return "" if node.tls is None else _explain_tls_error(node, error)


def _explain_tls_error(node: Node, error: BaseException | None) -> str:
    """Explain why a TLS handshake failed; empty for other errors."""
    import ssl  # noqa: PLC0415 - already imported, as the node uses TLS

    reason = getattr(error, "reason", None) or ""
    if isinstance(error, ssl.SSLCertVerificationError):
        not_trusted = (
            f"is not trusted ({error.verify_message}); pass the certificate of its CA "
            "with --ca-file (ca_file), as PEM, or connect with a host name that the certificate contains"
        )
        return f"the certificate of {node.url} " + _DATE_ERRORS_BY_VERIFY_CODE.get(error.verify_code, not_trusted)

    was_connection_closed = isinstance(error, ssl.SSLEOFError) or "EOF" in reason
    if not isinstance(error, ssl.SSLError) or was_connection_closed:
        return ""

    # An alert comes from a server that speaks TLS, but rejects this client.
    if reason.endswith("_ALERT_CERTIFICATE_EXPIRED"):
        return f"{node.url} refused the client certificate in {CERTIFICATE_FILE}, because it has expired; renew it"
    if reason.endswith("_ALERT_UNKNOWN_CA"):
        return (
            f"{node.url} refused the client certificate in {CERTIFICATE_FILE}, because it does not trust its CA; use "
            "one that is signed by a CA in the node's tls_client_ca_file"
        )
    if "_ALERT_" in reason:
        return (
            f"{node.url} refused the TLS connection ({reason}); if it requires a client certificate, set "
            f"{CERTIFICATE_FILE} to a PEM file with the certificate and its key"
        )

    return f"{node.url} does not speak TLS; try {node.url.replace('https:', 'http:', 1)}. {LISTENERS}"
