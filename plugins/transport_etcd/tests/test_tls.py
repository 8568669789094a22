"""With TLS, one port serves gRPC, and JSON over both versions of HTTP."""

import json
import ssl
import subprocess
import sys
from http.client import HTTPSConnection
from pathlib import Path

import pytest

from plugins.transport_etcd.tests.clients import Failed
from raftkv_core import commands
from raftkv_server.auth import Administration
from raftkv_testing.transport import open_socket
from raftkv_testing.waiting import wait_for

FOLDER = Path(__file__).parents[2] / "transport_http_falcon" / "tests"
CERTIFICATE, CLIENTS = str(FOLDER / "certificate.pem"), str(FOLDER / "client_certificate.pem")
TLS = {"tls_cert_file": CERTIFICATE, "tls_key_file": CERTIFICATE}


def context(*protocols):
    made = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    made.load_verify_locations(CERTIFICATE)
    made.set_alpn_protocols(protocols)
    return made


def test_grpc_and_json_are_served_over_tls(serve):
    """curl chooses HTTP/2 and still sends JSON. Large answers pass through the TLS layer's own buffers."""
    server = serve(**TLS)
    etcd = server.grpc(tls=context("http/1.1", "h2"))
    assert etcd.socket.selected_alpn_protocol() == "h2"
    etcd("KV/Put", key=b"a", value=bytes(1 << 20))
    stream = etcd.begin("/v3/kv/range", kind="application/x-www-form-urlencoded")
    etcd.send(stream, b'{"key":"YQ=="}', end=True)
    old = server.keep(HTTPSConnection("localhost", server.address.port, context=context("http/1.1")))
    old.request("POST", "/v3/kv/range", b'{"key":"YQ=="}')
    assert json.loads(etcd.whole(stream).body) == json.load(old.getresponse())
    assert etcd("Cluster/MemberList").members[0].clientURLs == [f"https://{server.host.settings.bind}"]


def test_client_certificate_authenticates_its_user(serve):
    """A client certificate gives the rights of its name, and a client without one is refused and counted."""
    server = serve(**TLS, tls_client_ca_file=CLIENTS, access="names")
    server.host.loop.run(Administration(server.store).add("app", write=["app/*"], subject="app.example", token=False))
    with pytest.raises(OSError):  # noqa: PT011 - an alert or a reset
        server.grpc(tls=context("h2"))("KV/Put", key=b"app/a")
    assert server.worker.metrics["handshakes_refused_total"] == 1
    known = context("h2")
    known.load_cert_chain(CLIENTS)
    etcd = server.grpc(tls=known)
    etcd("KV/Put", key=b"app/a")
    with pytest.raises(Failed, match="permission denied"):
        etcd("KV/Put", key=b"other")


def test_client_certificate_is_refused_for_a_password_user_and_the_fix_is_logged(serve, caplog):
    """Clients get etcd's text, after which they log in. The log has the remedy once, and the remedy works."""
    server = serve(**TLS, tls_client_ca_file=CLIENTS, access="names")
    server.apply(commands.user_create("app.example", "$2a$04$" + "x" * 53, 1))
    users = Administration(server.store)
    server.host.loop.run(users.add("app.example", write=["*"], token=False))
    known = context("h2")
    known.load_cert_chain(CLIENTS)
    etcd = server.grpc(tls=known)
    with pytest.raises(Failed, match=r"3: etcdserver: user name is empty$"):
        etcd("KV/Put", key=b"a")
    assert etcd("Cluster/MemberList").members
    stream = etcd.begin("/v3/kv/range", kind="application/json")
    etcd.send(stream, b'{"key":"YQ=="}', end=True)
    assert json.loads(etcd.whole(stream).body)["message"] == "etcdserver: user name is empty"
    assert caplog.text.count("raftkv token add app.example --subject app.example --no-token") == 1
    server.host.loop.run(users.add("app.example", subject="app.example", token=False))
    assert etcd("KV/Put", key=b"a").header.revision == 1


def test_failed_handshake_sends_an_alert_and_logs_the_reason(serve, caplog):
    """The client gets an alert, and the log says why."""
    server = serve(**TLS, tls_client_ca_file=CLIENTS)
    with pytest.raises(ssl.SSLError, match="CERTIFICATE_REQUIRED"):
        server.grpc(tls=context("h2"))("KV/Put", key=b"a")
    assert "the client sent no certificate" in caplog.text


def test_unfinished_tls_handshake_counts_towards_the_connection_limit_and_times_out(serve):
    """Clients that never finish the handshake cannot hold unlimited sockets."""
    server = serve(**TLS, connections_max=1, request_timeout_s=1.0)
    silent = server.keep(open_socket(server.address))
    wait_for(
        lambda: server.keep(open_socket(server.address)) and server.worker.metrics["connections_refused_total"],
        "a refusal",
    )
    assert silent.recv(1) == b""


GRPCIO = """
import sys, grpc
from raftkv_transport_etcd.generated import etcd_pb2 as pb
trust = grpc.ssl_channel_credentials(open(sys.argv[2], "rb").read())
with grpc.secure_channel(sys.argv[1], trust, [("grpc.enable_http_proxy", 0)]) as channel:
    put = channel.unary_unary("/etcdserverpb.KV/Put", pb.PutRequest.SerializeToString, pb.PutResponse.FromString)
    calls = [put.future(pb.PutRequest(key=b"a", value=bytes(size), prev_kv=True), 60) for size in range(0, 60000, 40)]
    print(len({call.result().header.revision for call in calls}))
    print(put.future(pb.PutRequest(key=b"a", lease=1)).details())
"""


@pytest.mark.long
def test_grpcio_client_works_over_tls(serve):
    """grpcio can send more calls at once than a connection has streams."""
    server = serve(**TLS)
    command = [sys.executable, "-c", GRPCIO, f"127.0.0.1:{server.address.port}", CERTIFICATE]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.stdout.splitlines() == ["1500", "etcdserver: requested lease not found"], done.stderr
