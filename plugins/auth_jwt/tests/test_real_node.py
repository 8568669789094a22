"""A job signs in at both ports of a real node, and holds no secret of RaftKV."""

import json
import queue
import time
from base64 import b64encode
from contextlib import closing
from http.client import HTTPConnection

import pytest

from plugins.auth_jwt.tests.issuer import NAME, SUBJECT, token
from raftkv_client import Client
from raftkv_testing.deployment import DEADLINE_S, wait_for
from tests.support.cluster import ClusterNode
from tests.support.commands import raftkv
from tests.support.options import section

pytestmark = pytest.mark.long


def bearer(credential):
    return {"authorization": f"Bearer {credential.decode()}"}


@pytest.fixture
def node(tmp_path, issuer):
    (tmp_path / "admin").write_text("boss\n")
    options = {
        "transport.http.token_file": "admin",
        "transport.etcd.access": "names",
        "sign_in.use": ["jwt"],
        **section("sign_in.jwt", issuer=NAME, audience="raftkv", jwks_url=issuer.url, refresh_s=1),
        "sign_in.jwt.names": {SUBJECT: "deploy"},
    }
    deployment = ClusterNode(tmp_path, storage="memory", etcd=True, options=options)
    with deployment.started():
        manage(deployment, "add", "deploy", "--write", "app/*", "--no-token")
        wait_for(lambda: whoami(deployment) == 200, "the keys of the HTTP worker")
        wait_for(lambda: etcd(deployment, "kv/range", key=b"app/a").status == 200, "the keys of the etcd worker")
        yield deployment


def manage(node, *arguments):
    raftkv("token", *arguments, "--config", node.config, check=True)


def whoami(node):
    return node.request("GET", "/v1/whoami", headers=bearer(token())).status


def etcd(node, route, **fields):
    body = json.dumps({name: b64encode(value).decode() for name, value in fields.items()}).encode()
    try:
        return node.request("POST", f"/v3/{route}", body, bearer(token()), port=node.etcd_port)
    except ConnectionRefusedError:
        return node.request("GET", "/not/yet")


def test_jwt_authorizes_requests_on_the_http_and_etcd_ports(node, issuer, tmp_path):
    """The client follows its token file; the node reports a failing issuer, and a removal ends the access."""
    (tmp_path / "jwt").write_bytes(token(exp=1))
    with Client(f"http://127.0.0.1:{node.port}", token_file=str(tmp_path / "jwt")) as db:
        (tmp_path / "jwt").write_bytes(token())
        db.put("app/a", "1")
    assert etcd(node, "kv/put", key=b"app/b", value=b"2").status == 200
    assert node.request("GET", "/v1/kv/app/b", headers=bearer(token())).headers["raftkv-writer"] == "deploy"
    assert node.request("PUT", "/v1/kv/other", b"", bearer(token())).status == 403
    assert etcd(node, "kv/put", key=b"other").status == 403
    login = json.dumps({"name": "deploy", "password": token().decode()}).encode()
    assert node.request("POST", "/v3/auth/authenticate", login, port=node.etcd_port).status == 200

    issuer.answer = 500, {}, b""
    wait_for(lambda: b"sign_in_failed" in node.request("GET", "/v1/status", None, bearer(b"boss")).body, "a finding")
    assert whoami(node) == 200
    manage(node, "remove", "deploy")
    assert (whoami(node), etcd(node, "kv/range", key=b"app/a").status) == (401, 401)
    assert token().split(b".")[0].decode() not in node.output()


@pytest.mark.parametrize("transport", ["http", "etcd"])
def test_stream_closes_when_its_token_expires(node, transport):
    """It ends with an error, and not before."""
    watch = json.dumps({"create_request": {"key": b64encode(b"app/a").decode()}})
    port, request = node.port, ("GET", "/v1/watch?prefix=app/", None)
    if transport == "etcd":
        port, request = node.etcd_port, ("POST", "/v3/watch", watch)

    def watched():
        """A slow machine may need longer than the token lasts."""
        end_s = int(time.time()) + 3
        with closing(HTTPConnection("127.0.0.1", port, timeout=DEADLINE_S)) as connection:
            connection.request(*request, bearer(token(exp=end_s)))
            answer = connection.getresponse()
            assert answer.status in (200, 401), answer.read()
            for line in answer if answer.status == 200 else ():
                if b"expired" in line or b"invalid auth token" in line:
                    assert time.time() >= end_s
                    return True
            assert answer.status == 401, "it ended without an error"
        return False

    wait_for(watched, "the end of a stream")


@pytest.mark.sidecar  # for grpcio
def test_grpc_watch_closes_when_the_login_token_expires(node):
    """The token is as long as one that lists many groups. etcd's clients know the errors by status and text."""
    import grpc
    from raftkv_transport_etcd.generated import etcd_pb2 as pb

    with grpc.insecure_channel(f"127.0.0.1:{node.etcd_port}", [("grpc.enable_http_proxy", 0)]) as channel:

        def call(method, request, credential=""):
            metadata = [("token", credential)] if credential else []
            try:
                return channel.unary_unary(f"/etcdserverpb.{method}")(
                    request.SerializeToString(), DEADLINE_S, metadata
                )
            except grpc.RpcError as error:
                return error.code().name, error.details()

        def log_in(name, password):
            return call("Auth/Authenticate", pb.AuthenticateRequest(name=name, password=password))

        long = token(groups=[f"group-{number}" for number in range(700)])
        session = pb.AuthenticateResponse.FromString(log_in("deploy", long)).token
        assert pb.PutResponse.FromString(call("KV/Put", pb.PutRequest(key=b"app/a"), session)).header.revision
        assert call("KV/Put", pb.PutRequest(key=b"other"), session)[0] == "PERMISSION_DENIED"
        for name, password in (("other", long), ("deploy", token(aud="other"))):
            assert "authentication failed" in log_in(name, password)[1]
        invalid = "UNAUTHENTICATED", "etcdserver: invalid auth token"
        assert call("KV/Range", pb.RangeRequest(key=b"app/a"), token(exp=1).decode()) == invalid

        def watched():
            """A slow machine may need longer than the token lasts."""
            end_s, requests, responses = int(time.time()) + 3, queue.SimpleQueue(), []
            requests.put(pb.WatchRequest(create_request={"key": b"app/a"}).SerializeToString())
            watch = channel.stream_stream("/etcdserverpb.Watch/Watch", None, pb.WatchResponse.FromString)
            try:
                with pytest.raises(grpc.RpcError) as raised:
                    responses += watch(iter(requests.get, None), DEADLINE_S, [("token", token(exp=end_s).decode())])
            finally:
                requests.put(None)
            assert ((raised.value.code().name, raised.value.details()), time.time() >= end_s) == (invalid, True)
            return responses

        wait_for(watched, "the end of a watch")
