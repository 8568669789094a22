"""A server that is wrapped in `ProtocolTransport` is secured; the node reports other transports as unverified."""

import asyncio
import ssl
from dataclasses import replace

import pytest

from raftkv_core.errors import InvalidRequest, Unavailable
from raftkv_server.auth import Administration
from raftkv_server.frontend import in_workers
from raftkv_testing.transport.security import SecurityContract
from raftkv_testing.waiting import wait_for
from tests.support.certificates import Authority
from tests.testing.reference_contract import ReferenceContract
from tests.testing.reference_transport import IN_PROCESS, ReferenceSettings

MODULE = "tests.testing.wrapped_transports"


class TestWrapped(SecurityContract):
    plugin = replace(IN_PROCESS, load=f"{MODULE}:Wrapped")
    settings = ReferenceContract.settings
    connect = ReferenceContract.connect
    connect_with_token = ReferenceContract.connect_with_token

    def test_client_certificate_still_identifies_its_user_after_the_ca_is_replaced(self, tmp_path):
        """After a change of the CA, a client's certificate still gives it its user's permissions only."""
        files = Authority().issue(tmp_path)
        certificate, key, authority = files.values()
        tls = {"tls_cert_file": certificate, "tls_key_file": key, "tls_client_ca_file": authority}
        with self.serving(tmp_path, access="names", **tls) as served:
            served.host.loop.run(Administration(served.store).add("node", write=["own/*"], subject="node"))
            Authority("renewed").issue(tmp_path)
            context = ssl.create_default_context(cafile=authority)
            context.load_cert_chain(certificate, key)
            client = served.client(credential=False)
            client.socket = context.wrap_socket(client.socket, server_hostname="127.0.0.1")
            assert client.put(b"own/key", b"v")
            with pytest.raises(InvalidRequest, match="node may not write"):
                client.put(b"other/key", b"v")

    def test_connection_without_a_request_is_closed(self, tmp_path):
        """This server has no timeout of its own."""
        with self.serving(tmp_path, keepalive_s=0.05) as served, served.connect() as connection:
            assert connection.recv(1) == b""

    def test_connection_slot_is_not_leaked_after_a_protocol_upgrade(self, tmp_path):
        """An upgrade to WebSocket replaces the protocol, which must not leak a connection slot."""
        with self.serving(tmp_path, request_timeout_s=0.1) as served:
            served.client().put(b"k", b"v")
            (connection,) = served.host._transport._by_transport
            served.call(lambda: connection.set_protocol(asyncio.Protocol()))
            served.hang_up()
            expected = {
                "connections": 0,
                "connections_refused_total": 0,
                "handshakes_refused_total": 0,
                "requests_total": 1,
            }
            wait_for(lambda: served.store.metrics.get("reference") == expected, "the metrics")

    def test_request_is_refused_after_a_long_accept_delay(self, tmp_path, monkeypatch):
        """Its client may have given up, and written a newer value elsewhere."""
        monkeypatch.setattr("raftkv_server.frontend.accepting.silent_s", lambda _socket: 10**9)
        monkeypatch.setattr("raftkv_server.frontend.accepting.PAUSE_MIN_S", 5)
        monkeypatch.setattr("raftkv_server.frontend.protocol_transport.DISTRUST_S", 600)
        with self.serving(tmp_path) as served, pytest.raises(Unavailable, match="send it again"):
            served.client().put(b"k", b"v")


@pytest.mark.long
@pytest.mark.parametrize(
    ("name", "is_protected", "is_reported"),
    [("Undeclared", True, True), ("Undeclared", False, False), ("Wrapped", True, False)],
)
def test_protected_transport_that_does_not_declare_enforces_security_is_reported(
    tmp_path, name, is_protected, is_reported
):
    """The warning and the note name the declaration, and appear only if there is something to enforce."""
    plugin = in_workers(ReferenceSettings, load=f"{MODULE}:{name}")
    contract = type("Contract", (ReferenceContract,), {"plugin": plugin})()
    with contract.serving(tmp_path, workers=1, **(contract.protect(tmp_path) if is_protected else {})) as served:
        served.client().put(b"k", b"v")
        if is_reported:
            for _ in range(2):  # a new node process learns of it too
                (note,) = wait_for(lambda: served.store.findings.pop("security.reference", None), "the note")
            assert (note.check, note.severity) == ("unverified_listener", "note")
            assert "`enforces_security = True` in the class Undeclared" in note.remedy
        else:
            assert "security.reference" not in served.store.findings
        served.host.stop(1)
        assert served.host.output().count("enforces_security = True") == is_reported
