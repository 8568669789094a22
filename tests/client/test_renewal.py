"""A running client follows the renewal of its certificate and of the authorities that it trusts."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from raftkv_client import AsyncClient, Client, Unavailable
from tests.support.certificates import Authority


def blocking(url: str) -> Callable[[], int]:
    db = Client(url)

    def put() -> int:
        with db:  # the next call needs a new connection
            return db.put("a", "1")

    return put


def awaited(url: str) -> Callable[[], int]:
    db = AsyncClient(url)

    async def put() -> int:
        async with db:
            return await db.put("a", "1")

    return lambda: asyncio.run(put())


@pytest.mark.parametrize("make", [blocking, awaited])
def test_renewed_certificates_are_used_without_a_restart(
    serve: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, make: Any
) -> None:
    """Each new connection uses the files as they are, or the last usable ones while they are half replaced."""
    authority, trusted, own = Authority(), tmp_path / "ca.pem", tmp_path / "client.pem"

    def issue(days: int) -> None:
        files = authority.issue(tmp_path / "client", days=days)
        own.unlink(missing_ok=True)
        own.write_text(Path(files["tls_certificate_file"]).read_text() + Path(files["tls_key_file"]).read_text())

    certificate, key, client_ca = authority.issue(tmp_path / "node").values()
    served = serve(tls_cert_file=certificate, tls_key_file=key, tls_client_ca_file=client_ca)
    trusted.write_bytes(Authority("old").pem)
    issue(days=-1)
    monkeypatch.setenv("RAFTKV_CA_FILE", str(trusted))
    monkeypatch.setenv("RAFTKV_CERT_FILE", str(own))
    put = make(f"https://127.0.0.1:{served.port}")
    with pytest.raises(Unavailable, match="is not trusted"):
        put()
    trusted.write_bytes(trusted.read_bytes() + authority.pem)
    with pytest.raises(Unavailable, match="it has expired"):
        put()
    issue(days=1)
    assert put() == 1
    own.write_text("")
    assert (put(), put()) == (2, 3)
    assert caplog.text.count("the previous TLS files stay in use") == 1
