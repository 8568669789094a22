"""`raftkv init --extra-hosts` adds a proxy's names to the nodes' certificates."""

from __future__ import annotations

from pathlib import Path

import pytest
from cryptography import x509

from tests.ops.init.folders import init, mounted, objects
from tests.support.commands import said_here

pytestmark = pytest.mark.sidecar


def names_in(chain: str) -> set[str]:
    extensions = x509.load_pem_x509_certificate(chain.encode()).extensions
    return {str(each.value) for each in extensions.get_extension_for_class(x509.SubjectAlternativeName).value}


@pytest.mark.long
def test_renewed_and_new_certificates_keep_extra_hostnames(tmp_path: Path) -> None:
    """A renewal can add further names, and a bad name is refused."""
    init(folder := tmp_path / "kv", "--hosts=kv1", "--extra-hosts=Proxy.example.org")
    init(folder, "--renew", "--extra-hosts=10.0.0.9")
    assert "has a port" in said_here("init", folder, "--renew", "--extra-hosts=good,bad:2379").stderr
    init(folder, "--renew")
    init(folder, "--add=kv2")
    for number in (1, 2):
        chain = (folder / f"node{number}/node.pem").read_text()
        assert names_in(chain) == {f"kv{number}", "proxy.example.org", "10.0.0.9"}


def test_kubernetes_certificate_includes_extra_hostnames(tmp_path: Path) -> None:
    """The certificate in the Secret has the name, also after a renewal."""
    init(folder := tmp_path / "kv", "--kubernetes", "--extra-hosts=etcd.default.svc")
    init(folder, "--renew")
    assert "etcd.default.svc" in names_in(dict(mounted(objects(folder)))["node.pem"])
