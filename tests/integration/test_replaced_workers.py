"""A worker that dies is replaced even while its listener's files are unusable, and the doctor hears of it."""

from __future__ import annotations

import os
import signal
import socket
import ssl
from contextlib import suppress
from pathlib import Path

import pytest

from raftkv_testing.deployment import wait_for
from tests.support.certificates import Authority
from tests.support.cluster import ClusterNode
from tests.support.doctor import findings_of
from tests.support.options import both_transports

pytestmark = pytest.mark.long


def test_new_workers_serve_with_the_last_usable_certificate(tmp_path: Path) -> None:
    """On both transports, with half of a renewal and a lost token file. Deaths that repeat need action."""
    files = Authority().issue(tmp_path / "tls")
    context = ssl.create_default_context(cafile=files["tls_authority_file"])
    tokens, key = tmp_path / "tokens", Path(files["tls_key_file"])
    tokens.write_text("a-token\n")
    options = both_transports(token_file=tokens, tls_cert_file=files["tls_certificate_file"], tls_key_file=key)
    node = ClusterNode(tmp_path, etcd=True, options=options)
    local = ("--config", str(node.config))

    def answers(port: int, path: str, status: int) -> bool:
        with (
            suppress(OSError),
            socket.create_connection(("127.0.0.1", port), 5) as plain,
            context.wrap_socket(plain, server_hostname="127.0.0.1") as connection,
        ):
            connection.sendall(f"GET {path} HTTP/1.1\r\nHost: a\r\nAuthorization: Bearer a-token\r\n\r\n".encode())
            return connection.recv(100).startswith(b"HTTP/1.1 %d" % status)
        return False

    def both_serve() -> None:
        wait_for(
            lambda: answers(node.port, "/livez", 200) and answers(node.etcd_port, "/livez", 200), "both listeners"
        )

    node.start(wait=False)
    try:
        both_serve()
        masters, usable_key = node.pids("master"), key.read_bytes()
        key.write_bytes(Path(Authority().issue(tmp_path / "other")["tls_key_file"]).read_bytes())
        tokens.unlink()

        def deaths_need_action() -> bool:
            for pid in node.pids("worker"):
                os.kill(pid, signal.SIGKILL)
            both_serve()
            found = findings_of(["spare_members", "certificates", "restart", "crashes"], *local, environ={})
            return bool(found["crashes"]["severity"] == "warning")

        wait_for(deaths_need_action, "a warning about the workers")
        assert node.pids("master") == masters
        assert answers(node.port, "/v1/status", 401)
        key.write_bytes(usable_key)
        tokens.write_text("a-token\n")
        wait_for(lambda: answers(node.port, "/v1/status", 200), "the return of the token")
        findings_of(["spare_members", "crashes"], *local, environ={})
    finally:
        node.clean_up()
