"""When a TLS handshake fails, both the client and the node's log say why."""

from __future__ import annotations

import socket
import ssl
import struct
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from plugins.transport_http_falcon.tests.conftest import (
    CERTIFICATE,
    CLIENT_CERTIFICATE,
    EXPIRED_CERTIFICATE,
    read_all,
)
from raftkv_server.frontend import tls_failures
from raftkv_server.frontend.tls_failures import LOG_INTERVAL_S, FailureLog
from raftkv_testing.waiting import wait_for
from tests.support.certificates import Authority

REQUEST = b"GET /livez HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n"
TLS = {"tls_cert_file": CERTIFICATE, "tls_key_file": CERTIFICATE}


def ask(served: Any, context: ssl.SSLContext, request: bytes = REQUEST) -> bytes:
    with served.connect() as plain, context.wrap_socket(plain, server_hostname="localhost") as secure:
        secure.sendall(request)
        return read_all(secure)


@pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3])
@pytest.mark.parametrize(
    ("trusted", "sent", "alert", "logged"),
    [
        (CLIENT_CERTIFICATE, "", "CERTIFICATE_REQUIRED|HANDSHAKE_FAILURE", "the client sent no certificate"),
        (EXPIRED_CERTIFICATE, EXPIRED_CERTIFICATE, "CERTIFICATE_EXPIRED", "was refused: certificate has expired"),
        (CERTIFICATE, CLIENT_CERTIFICATE, "UNKNOWN_CA", "the client's certificate was refused: self"),
    ],
    ids=["missing", "expired", "untrusted"],
)
def test_rejected_client_gets_a_tls_alert(
    serve: Callable[..., Any],
    caplog: Any,
    monkeypatch: Any,
    version: Any,
    trusted: str,
    sent: str,
    alert: str,
    logged: str,
) -> None:
    """The log has one line for three attempts, and no connection stays behind."""
    served = serve(**TLS, tls_client_ca_file=trusted, header_timeout_s=3_600.0)
    context = ssl.create_default_context(cafile=CERTIFICATE)
    context.maximum_version = version
    if sent:
        context.load_cert_chain(sent)
    monkeypatch.setattr(tls_failures, "LOG_INTERVAL_S", 3_600.0)
    for _ in range(3):
        with pytest.raises(ssl.SSLError, match=alert):
            ask(served, context)
    wait_for(lambda: served.connections() == 0, "the end of the connections")
    [line] = caplog.messages
    assert line.startswith("TLS handshake with 127.0.0.1 failed: ")
    assert logged in line


def test_refused_handshakes_are_counted_for_each_listener(serve: Callable[..., Any]) -> None:
    """Every attempt counts, although the log omits repeats. A successful handshake does not."""
    served = serve(**TLS, tls_client_ca_file=CLIENT_CERTIFICATE)
    context = ssl.create_default_context(cafile=CERTIFICATE)
    http, management = served.ports
    for port in http, http, management:
        plain = socket.create_connection(("127.0.0.1", port))
        with pytest.raises(ssl.SSLError), context.wrap_socket(plain, server_hostname="localhost") as secure:
            secure.recv(1)
    context.load_cert_chain(CLIENT_CERTIFICATE)
    metrics = ask(served, context, REQUEST.replace(b"/livez", b"/metrics"))
    assert b'raftkv_http_handshakes_refused_total{listener="http"} 2.0' in metrics
    assert b'raftkv_http_handshakes_refused_total{listener="management"} 1.0' in metrics


def test_new_ca_applies_from_the_next_connection(serve: Callable[..., Any], tmp_path: Path) -> None:
    """Clients of the old one are refused then; a file that is half written changes nothing."""
    old, new = Authority("old"), Authority("new")
    trusted = tmp_path / "clients.pem"
    trusted.write_bytes(old.pem)
    served = serve(**TLS, tls_client_ca_file=str(trusted))

    def ask_with(authority: Authority) -> bytes:
        files = authority.issue(tmp_path / "client")
        context = ssl.create_default_context(cafile=CERTIFICATE)
        context.load_cert_chain(files["tls_certificate_file"], files["tls_key_file"])
        return ask(served, context)

    for content, accepted, refused in ((old.pem, old, new), (new.pem[:100], old, new), (new.pem, new, old)):
        trusted.write_bytes(content)
        assert ask_with(accepted).startswith(b"HTTP/1.1 200")
        with pytest.raises(ssl.SSLError, match="UNKNOWN_CA"):
            ask_with(refused)


@pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3])
def test_tls_session_is_not_resumed_after_its_certificate_expires(
    serve: Callable[..., Any], monkeypatch: Any, caplog: Any, version: Any
) -> None:
    """There are no tickets. TLS 1.2 resumes without one, until the certificate expires."""
    served = serve(**TLS, tls_client_ca_file=CLIENT_CERTIFICATE)
    context = ssl.create_default_context(cafile=CERTIFICATE)
    context.maximum_version = version
    context.load_cert_chain(CLIENT_CERTIFICATE)

    def resume(session: ssl.SSLSession | None) -> tuple[bool, ssl.SSLSession | None]:
        """Return whether a resumed connection got an answer, and the session."""
        with context.wrap_socket(served.connect(), server_hostname="localhost", session=session) as secure:
            secure.sendall(REQUEST)
            return bool(read_all(secure) and secure.session_reused), secure.session

    _is_resumed, session = resume(None)
    assert not session.has_ticket
    assert resume(session)[0] == (version == ssl.TLSVersion.TLSv1_2)
    monkeypatch.setattr(tls_failures, "time", SimpleNamespace(time=lambda: 1e12))
    assert not resume(session)[0]
    assert ("certificate has expired" in caplog.text) == (version == ssl.TLSVersion.TLSv1_2)


def test_successful_handshakes_and_tcp_port_probes_are_not_logged_as_failures(
    serve: Callable[..., Any], caplog: Any
) -> None:
    """Port checks that connect, and then close or reset, leave neither a line in the log nor a connection."""
    served = serve(**TLS, tls_client_ca_file=CLIENT_CERTIFICATE, header_timeout_s=3_600.0)
    assert served.raw() == b""
    wait_for(lambda: served.connections() == 0, "the end of the closed one")
    with served.connect() as connection:
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        wait_for(lambda: served.connections() == 1, "the connection")
    wait_for(lambda: served.connections() == 0, "the end of the reset one")
    context = ssl.create_default_context(cafile=CERTIFICATE)
    context.load_cert_chain(CLIENT_CERTIFICATE)
    assert ask(served, context).startswith(b"HTTP/1.1 200")
    assert caplog.messages == []


def test_plain_http_and_clients_that_reject_the_certificate_are_logged(
    serve: Callable[..., Any], caplog: Any
) -> None:
    """The log reports a client that speaks plain HTTP, or that does not trust the node."""
    served = serve(**TLS)
    assert not served.raw(REQUEST).startswith(b"HTTP")
    with pytest.raises(ssl.SSLCertVerificationError):
        ask(served, ssl.create_default_context(cafile=CLIENT_CERTIFICATE))
    wait_for(lambda: len(caplog.messages) == 2, "both lines")
    assert "plain HTTP; use https://" in caplog.messages[0]
    assert "alert 'unknown ca'" in caplog.messages[1]


def test_tls_failure_log_reports_how_many_repeats_were_suppressed(caplog: Any) -> None:
    """An operator sees how often a failure happens."""
    log, error = FailureLog(), ssl.SSLError()
    error.reason = "NO_SHARED_CIPHER"
    for now in (0.0, 1.0, 2.0, LOG_INTERVAL_S):
        log.log(error, "192.0.2.1", now)
    line = "TLS handshake with 192.0.2.1 failed: no shared cipher"
    assert caplog.messages == [line, f"{line} (2 more since the last such line)"]
