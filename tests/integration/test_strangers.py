"""A real node faces browsers that act for other sites, invalid members, and clients without a token."""

from __future__ import annotations

import json
import re
import socket
from collections.abc import Iterator
from urllib.parse import quote

import pytest

from plugins.transport_http_falcon.tests import bad_requests as bad
from raftkv_testing.deployment import Deployment, wait_for
from tests.integration.bad_clients import HOST, JSON, assert_problem, connect, raw, unharmed

# ------------------------------------------------------------------ browsers


@pytest.mark.parametrize("host", ["evil.example", "evil.example:8080", "127.0.0.1.evil.example", "localhost.evil"])
def test_unlisted_host_header_is_refused(node: Deployment, host: str) -> None:
    """Neither listener answers for a foreign name that points to this machine."""
    for method, path, port in (
        ("GET", "/v1/kv/a", node.port),
        ("PUT", "/v1/kv/a", node.port),
        ("GET", "/livez", node.port),
        ("GET", "/status", node.management_port),
    ):
        assert_problem(node.request(method, path, headers={"Host": host}, port=port), 421, "unknown_host")


@pytest.mark.parametrize(
    "headers",
    [
        {"Origin": "http://evil.example"},
        {"Origin": "null"},
        {"Origin": "https://127.0.0.1:1"},
        {"Sec-Fetch-Site": "cross-site"},
        {"Sec-Fetch-Site": "same-site", "Origin": "http://other.localhost"},
    ],
)
def test_cross_origin_writes_are_refused(node: Deployment, headers: dict[str, str]) -> None:
    """They cannot write, even with requests that need no preflight, and cannot make a node join."""
    plain = {"Content-Type": "text/plain", **headers}
    for method, path in (
        ("POST", "/insert-val"),
        ("POST", "/v1/txn"),
        ("PUT", "/v1/kv/evil"),
        ("DELETE", "/v1/kv/evil"),
        ("DELETE", "/v1/kv?all=true"),
    ):
        assert_problem(node.request(method, path, b"x", plain), 403, "cross_origin")
    join = "/join?peerID=evil&peerAddress=10.0.0.1:1"
    assert_problem(node.request("GET", join, headers=headers, port=node.management_port), 403, "cross_origin")
    answer = node.request("OPTIONS", "/v1/kv/evil", headers={**headers, "Access-Control-Request-Method": "PUT"})
    assert not [name for name in answer.headers if name.startswith("access-control-")]


def test_stored_html_is_served_with_protective_headers(node: Deployment) -> None:
    """A stored page comes back with headers that keep a browser from sniffing, running or caching it."""
    page = b"<script>alert(1)</script>"
    assert node.request("PUT", "/v1/kv/page", page, {"Content-Type": "text/html"}).status == 204
    for path in ("/v1/kv/page", "/get-val?key=page"):
        answer = node.request("GET", path)
        assert answer.body == page
        assert answer.headers["x-content-type-options"] == "nosniff"
        assert "sandbox" in answer.headers["content-security-policy"]
        assert answer.headers["cache-control"] == "no-store"


def test_header_injection_is_impossible(node: Deployment) -> None:
    """A stored content type or a key can never inject a header into an answer."""
    for header in (b"text/plain\rSet-Cookie: a=b", b"text/plain\x00", b"text/\xe4"):
        received = raw(
            node,
            b"PUT /v1/kv/split HTTP/1.1\r\n" + HOST + b"Content-Type: " + header + b"\r\nContent-Length: 1\r\n\r\nx",
        )
        assert received.startswith(b"HTTP/1.1 400"), received
    document = {
        "then": [{"op": "put", "key": "split", "value": "x", "content_type": "text/plain\r\nSet-Cookie: a=b"}]
    }
    node.request("POST", "/v1/txn", json.dumps(document).encode(), JSON)
    assert "set-cookie" not in node.request("GET", "/v1/kv/split").headers
    listed = node.request("GET", "/v1/kv?prefix=" + quote("a\r\nSet-Cookie: b"))
    assert "set-cookie" not in listed.headers


# ------------------------------------------------------------------ joining


@pytest.mark.parametrize(("node_id", "address"), bad.NO_MEMBERS)
def test_invalid_member_names_and_addresses_get_400(node: Deployment, node_id: str, address: str) -> None:
    """Unusable or forbidden addresses and invalid names get 400, as plain text."""
    for method in ("GET", "POST"):
        answer = node.request(method, f"/join?peerID={node_id}&peerAddress={address}", port=node.management_port)
        assert answer.status == 400
        assert answer.headers["content-type"].startswith("text/plain")
        assert b"peer" in answer.body, answer.body


@pytest.mark.parametrize(
    ("query", "said"),
    [
        ("", b"Missing peerAddress or peerID"),
        ("peerID=node1&peerAddress=127.0.0.1:9", b"cannot be joined"),
        ("peerID=node2&peerAddress=127.0.0.1:9", b"cannot be joined"),
        ("peerID=a&peerID=b&peerAddress=10.0.0.1:1", b"repeated_parameter"),
        ("peerID=%&peerAddress=10.0.0.1:1", b"bad_percent_encoding"),
    ],
)
def test_invalid_joins_are_refused(node: Deployment, query: str, said: bytes) -> None:
    """This covers a node id that is taken, a single-member engine, and invalid parameters."""
    answer = node.request("GET", f"/join?{query}", port=node.management_port)
    assert answer.status == 400
    assert said in answer.body
    assert [member["node_id"] for member in node.status()["members"]] == ["node1"]


# ------------------------------------------------------------------ credentials


ROUTES = [
    ("http", "POST", "/v1/check"),
    ("http", "POST", "/v1/exchange"),
    ("http", "GET", "/v1/kv/a"),
    ("http", "HEAD", "/v1/kv/a"),
    ("http", "PUT", "/v1/kv/a"),
    ("http", "DELETE", "/v1/kv/a"),
    ("http", "GET", "/v1/kv"),
    ("http", "DELETE", "/v1/kv?all=true"),
    ("http", "GET", "/v1/search"),
    ("http", "GET", "/v1/export"),
    ("http", "POST", "/v1/import"),
    ("http", "POST", "/v1/counters/a"),
    ("http", "GET", "/v1/leases"),
    ("http", "POST", "/v1/leases?ttl_s=1"),
    ("http", "POST", "/v1/leases/keepalive"),
    *(("http", method, "/v1/leases/a") for method in ("GET", "POST", "DELETE")),
    *(
        ("http", method, f"/v1/{kind}/a")
        for kind in ("locks", "elections", "semaphores")
        for method in ("GET", "POST", "DELETE")
    ),
    *(("http", "GET", f"/v1/{kind}") for kind in ("locks", "elections", "semaphores")),
    ("http", "POST", "/v1/txn"),
    ("http", "GET", "/v1/watch"),
    ("http", "GET", "/v1/changes"),
    ("http", "GET", "/v1/history/a"),
    ("http", "GET", "/v1/revision"),
    ("http", "POST", "/v1/revision"),
    ("http", "GET", "/v1/revert"),
    ("http", "POST", "/v1/revert"),
    ("http", "GET", "/v1/status"),
    ("http", "GET", "/v1/members"),
    ("http", "GET", "/v1/cluster"),
    ("http", "POST", "/v1/scrub"),
    ("http", "GET", "/v1/quotas"),
    ("http", "PUT", "/v1/quotas?prefix=a"),
    ("http", "DELETE", "/v1/quotas?prefix=a"),
    ("http", "GET", "/v1/usage"),
    ("http", "GET", "/v1/top"),
    ("http", "PATCH", "/v1/limits/a"),
    ("http", "GET", "/v1/whoami"),
    ("http", "GET", "/metrics"),
    ("http", "GET", "/version"),
    ("http", "GET", "/openapi.json"),
    ("http", "POST", "/insert-val"),
    ("http", "GET", "/get-val?key=a"),
    ("http", "GET", "/nowhere"),
    ("http", "GET", "/"),
    ("management", "GET", "/openapi.json"),
    ("management", "GET", "/join?peerID=a&peerAddress=b:1"),
    ("management", "POST", "/join?peerID=a&peerAddress=b:1"),
    ("management", "GET", "/remove?peerID=a"),
    ("management", "POST", "/remove?peerID=a"),
    ("management", "GET", "/v1/members"),
    ("management", "POST", "/v1/members?node_id=a&address=b:1"),
    ("management", "DELETE", "/v1/members?node_id=a"),
    ("management", "GET", "/v1/settings"),
    ("management", "PUT", "/v1/settings"),
    ("management", "POST", "/v1/leader"),
    ("management", "POST", "/v1/upgrade"),
    ("management", "GET", "/v1/backup"),
    ("management", "POST", "/v1/compact"),
    ("management", "GET", "/v1/names"),
    ("management", "POST", "/v1/names/a"),
    ("management", "DELETE", "/v1/names/a"),
    ("management", "GET", "/v1/roles"),
    ("management", "POST", "/v1/roles/a"),
    ("management", "DELETE", "/v1/roles/a"),
    ("management", "POST", "/v1/grants/a"),
    ("management", "DELETE", "/v1/grants/a"),
    ("management", "PATCH", "/v1/limits/a"),
    ("management", "GET", "/v1/can"),
    ("management", "DELETE", "/v1/tokens"),
    ("management", "GET", "/v1/cluster"),
    ("management", "POST", "/v1/scrub"),
    ("management", "GET", "/status"),
]
"""All routes but the health checks. A test below compares the list with the served routes."""

OPEN = {"/livez", "/readyz", "/health"}

CREDENTIALS = {
    "none": {},
    "empty": {"Authorization": ""},
    "no token": {"Authorization": "Bearer"},
    "wrong": {"Authorization": "Bearer wrong"},
    "part": {"Authorization": "Bearer firs"},
    "more": {"Authorization": "Bearer first first"},
    "another scheme": {"Authorization": "Basic Zmlyc3Q6"},
    "the comment": {"Authorization": "Bearer # comment"},
    "withdrawn": {"Authorization": "Bearer withdrawn"},
}


@pytest.fixture(scope="module")
def started_protected(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Deployment]:
    folder = tmp_path_factory.mktemp("protected")
    (folder / "tokens").write_text("# comment\nfirst\nwithdrawn\n")
    (folder / "join").write_text("joins\n")
    extra = f'token_file = "{folder / "tokens"}"\njoin_token_file = "{folder / "join"}"\nheartbeat_s = 0.2\n'
    extra += "workers = 1\n"  # each worker reads the file itself, and the test checks only one
    with Deployment(folder, storage="lmdb", extra=extra).started() as node:
        (folder / "tokens").write_text("# comment\nfirst\n")
        wait_for(
            lambda: node.request("GET", "/v1/kv", headers=CREDENTIALS["withdrawn"]).status == 401, "the withdrawal"
        )
        yield node


@pytest.fixture
def protected(started_protected: Deployment) -> Iterator[Deployment]:
    """A node that requires a token on both listeners. One token has been withdrawn."""
    with unharmed(started_protected, {"Authorization": "Bearer first"}):
        yield started_protected


@pytest.mark.parametrize("credential", CREDENTIALS)
def test_every_route_asks_for_a_token(protected: Deployment, credential: str) -> None:
    """Every method of every route, with and without a trailing slash, and paths that do not exist: 401."""
    headers = {**CREDENTIALS[credential], **JSON}
    for listener, method, path in ROUTES:
        port = protected.port if listener == "http" else protected.management_port
        bare, question, query = path.partition("?")
        for asked in (path, f"{bare}/{question}{query}"):
            for how in {method, "OPTIONS", "PATCH"}:
                answer = protected.request(how, asked, b"{}", headers, port=port)
                assert answer.status == 401, (credential, how, asked, answer)
                assert answer.headers["www-authenticate"] == "Bearer"
                assert "location" not in answer.headers
    for path in OPEN:
        assert protected.request("GET", path, headers=headers).status == 200
        assert protected.request("GET", f"{path}/", headers=headers).status == 401


def test_client_and_join_tokens_are_not_interchangeable(protected: Deployment) -> None:
    """The clients' token and the join token are not interchangeable: neither opens the other's port."""
    clients, joins = {"Authorization": "Bearer first"}, {"Authorization": "Bearer joins"}
    management = protected.management_port
    assert protected.request("GET", "/v1/status", headers=clients).status == 200
    assert protected.request("GET", "/status", headers=joins, port=management).status == 200
    assert protected.request("GET", "/v1/status", headers=joins).status == 401
    assert protected.request("GET", "/status", headers=clients, port=management).status == 401
    assert protected.request("GET", "/v1/kv/a", headers=joins, port=management).status == 404
    doubled = (
        b"GET /v1/status HTTP/1.1\r\n" + HOST + b"Authorization: Bearer x\r\nAuthorization: Bearer first\r\n\r\n"
    )
    assert b" 200 " not in raw(protected, doubled).partition(b"\r\n")[0]
    in_query = protected.request("GET", "/v1/status?access_token=first&token=first")
    assert in_query.status == 401


def test_watch_closes_when_its_token_is_revoked(started_protected: Deployment) -> None:
    """A stream that is open when its token is withdrawn gets an error and ends."""
    tokens = started_protected.folder / "tokens"
    headers = {"Authorization": "Bearer first"}
    with unharmed(started_protected, headers):
        tokens.write_text("first\nfor a while\n")
        watch = b"GET /v1/watch HTTP/1.1\r\n" + HOST + b"Authorization: Bearer for a while\r\n\r\n"

        def stream() -> socket.socket | None:
            connection = connect(started_protected)
            connection.sendall(watch)
            if connection.recv(65_536).startswith(b"HTTP/1.1 200"):
                return connection
            connection.close()
            return None

        with wait_for(stream, "the new token") as connection:
            tokens.write_text("first\n")
            assert b"unauthorized" in read_all_of_a_stream(connection)


def read_all_of_a_stream(connection: socket.socket) -> bytes:
    received = b""
    while not received.endswith(b"0\r\n\r\n"):
        part = connection.recv(65_536)
        assert part, received
        received += part
    return received


def test_auth_matrix_covers_every_route() -> None:
    """Every new route must be added to this matrix."""
    from raftkv_transport_http_falcon.serving.routes import ROUTES as SERVED

    known = {(listener, method, path.partition("?")[0]) for listener, method, path in ROUTES}
    for route in SERVED:
        if not route.is_open:
            for method in set(route.methods) - {"HEAD"}:
                assert (route.listener, method, re.sub(r"\{\w+\}", "a", route.path)) in known
