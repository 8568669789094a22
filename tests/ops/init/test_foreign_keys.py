"""OpenSSL knows kinds of keys that Go does not. An authority with one must not get as far as a sidecar's restart."""

from __future__ import annotations

from pathlib import Path

import pytest
from cryptography.hazmat.primitives.asymmetric import ec, ed448
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from raftkv_ops.init.certificates import Authority
from tests.support.commands import said_here

pytestmark = pytest.mark.sidecar


@pytest.mark.parametrize("kind", ["brainpool", pytest.param("ed448", marks=pytest.mark.long)])
@pytest.mark.long
def test_ca_unsupported_by_go_is_refused(tmp_path: Path, kind: str) -> None:
    """`init` refuses it for the sidecar and warns otherwise. `config check` refuses it once it is needed."""
    key = ed448.Ed448PrivateKey.generate() if kind == "ed448" else ec.generate_private_key(ec.BrainpoolP256R1())
    key_pem = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    root = Authority.create("company", key_pem).root
    (tmp_path / "company.pem").write_bytes(root + key_pem)

    def init(name: str, engine: str, *more: str | Path) -> tuple[int, str]:
        ended = said_here("init", tmp_path / name, "--hosts", "127.0.0.1", "--consensus", engine, *more)
        return ended.returncode, ended.stderr

    status, said = init("refused", "sidecar", "--ca", tmp_path / "company.pem")
    assert (status, "Go programs cannot use" in said, (tmp_path / "refused").exists()) == (2, True, False)
    status, said = init("foreign", "pysyncobj", "--ca", tmp_path / "company.pem")
    assert (status, "Go programs cannot use" in said) == (0, True)

    assert init("own", "sidecar")[0] == 0
    node = tmp_path / "own/node1"
    (node / "ca.pem").write_bytes((node / "ca.pem").read_bytes() + root)
    assert said_here("config", "check", node / "raftkv.toml").returncode == 0
    for names in (["node.pem", "node.key"], ["ca.pem"]):
        for name in names:
            (node / name).write_bytes((tmp_path / "foreign/node1" / name).read_bytes())
        checked = said_here("config", "check", node / "raftkv.toml")
        assert (checked.returncode, "the sidecar cannot use its TLS files" in checked.stderr) == (2, True)
