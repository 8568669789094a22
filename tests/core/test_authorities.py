"""An authority without `keyUsage`, as older Kubernetes clusters have it, works under the defaults of Python 3.13."""

import ssl
import subprocess
from contextlib import suppress

import pytest

from raftkv_client.connections import tls
from raftkv_core.authorities import client_context
from raftkv_server.frontend.listener_settings import ListenerSettings

pytestmark = pytest.mark.needs("openssl")
CLIENTS = {"the server's": client_context, "the Python client": lambda ca_file: tls._load(ca_file, None)}


@pytest.fixture(autouse=True)
def certificates(tmp_path, monkeypatch):
    create = ssl.create_default_context

    def create_strictly(*arguments, **options):
        context = create(*arguments, **options)
        context.verify_flags |= ssl.VERIFY_X509_STRICT
        return context

    monkeypatch.setattr(ssl, "create_default_context", create_strictly)
    monkeypatch.chdir(tmp_path)
    (tmp_path / "openssl.cnf").write_text("[req]\ndistinguished_name = name\n[name]\n")
    for name, options in {
        "ca": "basicConstraints=CA:TRUE",
        "other": "basicConstraints=CA:TRUE",
        "node": "subjectAltName=DNS:node -CA ca.pem -CAkey ca.key",
    }.items():
        command = "openssl req -config openssl.cnf -x509 -nodes -newkey ed25519"
        command += f" -subj /CN={name} -out {name}.pem -keyout {name}.key -addext {options}"
        subprocess.run(command.split(), check=True, capture_output=True)


def shake_hands(client, host="node"):
    """Connect in memory to a listener that demands a client certificate."""
    files = {"tls_cert_file": "node.pem", "tls_key_file": "node.key", "tls_client_ca_file": "ca.pem"}
    listener = ListenerSettings(bind="127.0.0.1:1", **files).tls()
    client.load_cert_chain("node.pem", "node.key")
    up, down = ssl.MemoryBIO(), ssl.MemoryBIO()
    ends = client.wrap_bio(down, up, server_hostname=host), listener.wrap_bio(up, down, server_side=True)
    for end in ends * 3:
        with suppress(ssl.SSLWantReadError):
            end.do_handshake()
    assert all(end.getpeercert() for end in ends)


@pytest.mark.parametrize("make", CLIENTS.values(), ids=CLIENTS)
def test_explicit_ca_disables_only_the_strict_x509_checks(make):
    """Another authority and another host are still refused."""
    shake_hands(make("ca.pem"))
    for client, host in [(make("other.pem"), "node"), (make("ca.pem"), "elsewhere")]:
        with pytest.raises(ssl.SSLCertVerificationError):
            shake_hands(client, host)
    with pytest.raises(ssl.SSLCertVerificationError):
        shake_hands(ssl.create_default_context(cafile="ca.pem"))
    assert make(None).verify_flags & ssl.VERIFY_X509_STRICT
