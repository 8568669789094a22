"""The client tells a node that is down from a URL with another kind of server or the wrong listener."""

from __future__ import annotations

import socket
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from plugins.transport_http_falcon.tests.conftest import CERTIFICATE, CLIENT_CERTIFICATE, EXPIRED_CERTIFICATE
from raftkv_client import RequestError
from tests.client.asking import ask, ask_from_asyncio, ask_from_uvloop
from tests.support.certificates import Authority


def said(ask: Callable[[str], None], url: str) -> str:
    with pytest.raises(RequestError) as raised:
        ask(url)
    assert (raised.value.code, raised.value.outcome) == ("wrong_address", "not_applied")
    return str(raised.value)


@pytest.fixture
def stranger() -> Iterator[str]:
    """A port with another protocol, like the one between nodes."""

    def answer() -> None:
        while True:
            try:
                connection = listener.accept()[0]
            except OSError:
                return
            with connection:
                connection.recv(65536)
                connection.sendall(b"\0\0\0R\x90what?")

    with socket.create_server(("127.0.0.1", 0)) as listener:
        thread = threading.Thread(target=answer)
        thread.start()
        yield f"http://127.0.0.1:{listener.getsockname()[1]}"
        listener.shutdown(socket.SHUT_RDWR)
        thread.join()


@pytest.mark.parametrize("ask", [ask, ask_from_asyncio, ask_from_uvloop])
def test_error_explains_the_wrong_url(serve: Any, stranger: str, ask: Callable[[str], None]) -> None:
    """The error also tells how to correct the URL."""
    plain, secure = serve(), serve(tls_cert_file=CERTIFICATE, tls_key_file=CERTIFICATE)
    assert f"try http://localhost:{plain.port}" in said(ask, f"https://localhost:{plain.port}")
    assert "is not trusted" in said(ask, f"https://localhost:{secure.port}")
    assert "does not speak HTTP" in said(ask, stranger)


@pytest.mark.parametrize("ask", [ask, ask_from_asyncio, ask_from_uvloop])
def test_expired_server_certificate_is_reported(
    serve: Any, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, ask: Callable[[str], None]
) -> None:
    """The remedy is a renewal, not another CA file."""
    files = Authority().issue(tmp_path, ["localhost"], days=-1)
    served = serve(tls_cert_file=files["tls_certificate_file"], tls_key_file=files["tls_key_file"])
    monkeypatch.setenv("RAFTKV_CA_FILE", files["tls_authority_file"])
    assert "has expired; renew it on the node" in said(ask, f"https://localhost:{served.port}")


@pytest.mark.parametrize("ask", [ask, ask_from_asyncio, ask_from_uvloop])
def test_plain_request_to_a_tls_port_is_explained(serve: Any, ask: Callable[[str], None]) -> None:
    """Such a port closes a plain connection without an answer, as a stopping node does."""
    secure = serve(tls_cert_file=CERTIFICATE, tls_key_file=CERTIFICATE)
    assert f"use https://localhost:{secure.port}" in said(ask, f"http://localhost:{secure.port}")


@pytest.mark.parametrize("ask", [ask, ask_from_asyncio, ask_from_uvloop])
@pytest.mark.parametrize(
    ("trusted", "sent", "why"),
    [
        (CLIENT_CERTIFICATE, "", "client certificate, set RAFTKV_CERT_FILE"),
        (EXPIRED_CERTIFICATE, EXPIRED_CERTIFICATE, "it has expired; renew it"),
        (CERTIFICATE, CLIENT_CERTIFICATE, "it does not trust its CA"),
    ],
    ids=["missing", "expired", "untrusted"],
)
def test_a_refused_client_certificate_is_explained(
    serve: Any, monkeypatch: pytest.MonkeyPatch, ask: Callable[[str], None], trusted: str, sent: str, why: str
) -> None:
    """The call ends at once, and the write was certainly not applied."""
    served = serve(tls_cert_file=CERTIFICATE, tls_key_file=CERTIFICATE, tls_client_ca_file=trusted)
    monkeypatch.setenv("RAFTKV_CA_FILE", CERTIFICATE)
    monkeypatch.setenv("RAFTKV_CERT_FILE", sent)
    assert why in said(ask, f"https://localhost:{served.port}")


def test_connection_error_stays_retryable_if_python_can_no_longer_import_modules() -> None:
    """A program whose environment a deploy has removed can still retry."""
    source = """if True:
        import sys
        from raftkv_client.connections import http_codec, nodes, retry_loop
        sys.meta_path.clear()
        call = retry_loop.Call(http_codec.Request("GET", "/"), bool, timeout=None)
        assert retry_loop.no_answer_error(nodes.Node("", "", 0, None), ConnectionError(), call).retryable
    """
    subprocess.run([sys.executable, "-c", source], check=True)
