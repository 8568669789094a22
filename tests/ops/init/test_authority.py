"""`raftkv init` signs with one's own authority, and renews its own before it expires."""

from __future__ import annotations

import subprocess
from datetime import timedelta
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.x509.verification import PolicyBuilder, Store

from raftkv_core.errors import ConfigError
from raftkv_ops.init import certificates
from raftkv_ops.init.certificates import Authority
from tests.support.commands import said_here

pytestmark = pytest.mark.sidecar

HOSTS = "kv1.example.org,kv2.example.org,kv3.example.org"
STRICT = ("basicConstraints=critical,CA:TRUE", "keyUsage=critical,keyCertSign", "subjectKeyIdentifier=hash")


def verified(chain: bytes, root: bytes) -> list[x509.Certificate]:
    """Check node1's certificate with another implementation than the one that `init` asks, by the web's rules."""
    leaf, *intermediates = x509.load_pem_x509_certificates(chain)
    policy = PolicyBuilder().store(Store(x509.load_pem_x509_certificates(root)))
    return policy.build_server_verifier(x509.DNSName("kv1.example.org")).verify(leaf, intermediates)


def of_node1(cluster: Path) -> tuple[bytes, bytes]:
    return (cluster / "node1/node.pem").read_bytes(), (cluster / "node1/ca.pem").read_bytes()


def make_authority(name: str, *extensions: str, options: tuple[str, ...] = ("-nodes",)) -> None:
    """Write NAME.pem and NAME.key, valid for 30 days."""
    Path("openssl.cnf").write_text("[req]\ndistinguished_name = name\n[name]\n")
    command = ["openssl", "req", "-config", "openssl.cnf", "-x509", "-subj", f"/CN={name}", *options]
    command += [
        "-newkey",
        "ec",
        "-pkeyopt",
        "ec_paramgen_curve:P-384",
        "-out",
        f"{name}.pem",
        "-keyout",
        f"{name}.key",
    ]
    subprocess.run([*command, *(word for each in extensions for word in ("-addext", each))], check=True)


@pytest.fixture(autouse=True)
def in_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


@pytest.mark.long
def test_expiring_ca_is_renewed(monkeypatch: pytest.MonkeyPatch) -> None:
    """Old and new certificates pass under the old and the new root, so hosts and clients may change in any order."""
    with monkeypatch.context() as earlier:
        earlier.setattr(certificates, "AUTHORITY_LIFETIME", timedelta(days=20))
        said_here("init", "c", "--hosts", HOSTS)
    old = of_node1(Path("c"))
    assert "The CA certificate is new too" in said_here("init", "c", "--renew").stdout
    new = of_node1(Path("c"))
    assert Path("c/ca.pem").read_bytes() == new[1] != old[1]
    assert verified(old[0], new[1])
    assert verified(new[0], old[1])
    assert verified(*new)[0].not_valid_after_utc - verified(*old)[0].not_valid_after_utc > timedelta(days=340)


@pytest.mark.long
def test_ca_rotates_in_three_rounds() -> None:
    """In each, the hosts that have it and those that do not yet accept each other. A deleted key is replaced."""
    for name in ("c", "other"):
        said_here("init", name, "--hosts", HOSTS)
    old, new, key = (Path(name).read_bytes() for name in ("c/ca.pem", "other/ca.pem", "c/node1/node.key"))
    chosen = f'ca_file = "{Path("other/ca.pem").resolve()}"\nca_key_file = "{Path("other/ca.key").resolve()}"\n'
    Path("c/node1/node.key").unlink()
    for file, content in [("ca.pem", old + new), ("cluster.toml", None), ("ca.pem", new)]:
        before = of_node1(Path("c"))
        Path("c", file).write_bytes(content or Path("c", file).read_bytes() + chosen.encode())
        assert said_here("init", "c", "--renew").returncode == 0
        after = of_node1(Path("c"))
        assert verified(before[0], after[1])
        assert verified(after[0], before[1])
    assert after[1] == new
    assert Path("c/node1/node.key").read_bytes() != key


@pytest.mark.needs("openssl")
@pytest.mark.long
def test_intermediate_ca_signs_node_certificates() -> None:
    """Nodes send the chain and trust the root. Its key is not copied, and later runs find it again."""
    make_authority("root", *STRICT)
    make_authority("team", *STRICT, options=("-nodes", "-CA", "root.pem", "-CAkey", "root.key"))
    words = ("init", "c", "--hosts", HOSTS, "--ca", "team.pem", "--ca-key", "team.key")
    assert "append the certificate of 'CN=root'" in said_here(*words).stderr
    Path("team.pem").write_text(Path("team.pem").read_text() + Path("root.pem").read_text())
    assert ", when the CA expires" in said_here(*words).stdout
    assert said_here("init", "c", "--renew").returncode == 0
    assert [each.subject.rfc4514_string() for each in verified(*of_node1(Path("c")))] == [
        "CN=node1",
        "CN=team",
        "CN=root",
    ]
    assert not Path("c/ca.key").exists()
    make_authority("other", *STRICT)
    refused = said_here("init", "c", "--renew", "--ca", "other.pem", "--ca-key", "other.key")
    assert "the members would refuse this CA's certificates" in refused.stderr


@pytest.mark.needs("openssl")
@pytest.mark.parametrize(
    ("extensions", "key", "cause"),
    [
        (STRICT[::2], "own.key", "CA cert does not include key usage extension"),
        (("basicConstraints=critical,CA:FALSE", *STRICT[1:]), "own.key", "peers would refuse"),
        ((*STRICT, "nameConstraints=critical,permitted;DNS:example.com"), "own.key", "permitted subtree violation"),
        ((*STRICT, "extendedKeyUsage=serverAuth"), "own.key", "certificate purpose"),
        (STRICT, "own.pem", "holds no private key in PEM format; pass the CA's key with --ca-key"),
        (STRICT, "other.key", "is not the key of the first certificate"),
    ],
)
def test_unsuitable_ca_is_refused(extensions: tuple[str, ...], key: str, cause: str) -> None:
    """The operator learns it now, and not from a cluster that does not start."""
    make_authority("own", *extensions)
    Path("other.key").write_bytes(certificates.new_key())
    done = said_here("init", "c", "--hosts", HOSTS, "--ca", "own.pem", "--ca-key", key)
    assert (done.returncode, Path("c").exists()) == (2, False)
    assert cause in done.stderr


@pytest.mark.needs("openssl")
def test_an_encrypted_key_needs_its_passphrase() -> None:
    """Without a terminal, nothing waits for it."""
    make_authority("own", *STRICT, options=("-passout", "pass:sesame"))
    assert Authority.load(Path("own.pem"), Path("own.key"), lambda: b"sesame").ends_soon
    with pytest.raises(ConfigError, match="the passphrase does not decrypt"):
        Authority.load(Path("own.pem"), Path("own.key"), lambda: b"barley")
    assert (
        "on a terminal" in said_here("init", "c", "--hosts", HOSTS, "--ca", "own.pem", "--ca-key", "own.key").stderr
    )
