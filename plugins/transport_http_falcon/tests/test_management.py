"""The management listener, and that the two listeners do not mix."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, cast

import pytest
from raftkv_transport_http_falcon.connections.manager import ConnectionManager
from raftkv_transport_http_falcon.connections.worker_state import Application
from raftkv_transport_http_falcon.metrics import Counters
from raftkv_transport_http_falcon.plugin import HttpSettings
from raftkv_transport_http_falcon.serving.routes import ROUTES, route_labels

from plugins.transport_http_falcon.tests.bad_requests import NO_MEMBERS
from raftkv_core.errors import InvalidRequest, NotApplied, Unavailable
from raftkv_core.interfaces.consensus import Member


def test_status_and_health_return_the_legacy_responses(served: Any) -> None:
    """The answers are those of the predecessor."""
    answer = served.management.get("/status")
    assert (answer.status, answer.json()) == (200, {"is_leader": True, "leader_addr": "127.0.0.1:8088"})
    answer = served.management.get("/health")
    assert (answer.status, answer.body) == (200, b"OK")


def test_follower_status_has_the_leader_address(served: Any) -> None:
    """It has the leader's Raft address, or none without a leader."""
    served.store.facts.update(
        role="follower", leader="node2", members=[{"node_id": "node2", "address": "10.0.0.2:8088"}]
    )
    assert served.management.get("/status").json() == {"is_leader": False, "leader_addr": "10.0.0.2:8088"}
    served.store.facts["leader"] = None
    assert served.management.get("/status").json() == {"is_leader": False, "leader_addr": ""}


@pytest.mark.parametrize("method", ["GET", "POST"])
def test_join_is_refused_by_the_single_node_engine(served: Any, method: str) -> None:
    """The response is the engine's error, as text."""
    answer = served.management.request(method, "/join?peerID=node2&peerAddress=10.0.0.2:8088")
    assert answer.status == 400
    assert b"cannot be joined" in answer.body
    assert served.store.asked[-1][1]["member"] == Member("node2", "10.0.0.2:8088")


def test_join_accepts_query_or_form_parameters(served: Any) -> None:
    """Parameters come from the query or a form, and the engine decides."""

    async def add(member: Any, *, timeout_s: float | None = None) -> None:
        served.joined = member

    served.store.add_member = add
    answer = served.management.get("/join?peerID=node2&peerAddress=10.0.0.2%3A8088")
    assert (answer.status, answer.body, served.joined) == (
        200,
        b"Joined successfully",
        Member("node2", "10.0.0.2:8088"),
    )
    form = {"Content-Type": "application/x-www-form-urlencoded"}
    answer = served.management.request("POST", "/join", b"peerID=node3&peerAddress=node3:8088", form)
    assert (answer.status, served.joined) == (200, Member("node3", "node3:8088"))


def test_join_refuses_a_mismatched_cluster_id_and_returns_the_id_on_success(served: Any) -> None:
    """The answer has the cluster's id. A node of another cluster is refused before the engine is called."""

    async def add(_member: Any, *, timeout_s: float | None = None) -> None:
        pass

    served.store.facts["cluster_id"] = "c1"
    assert served.management.get("/join?peerID=n&peerAddress=a:1&clusterID=c2").status == 400
    assert all(what != "add_member" for what, _options in served.store.asked)
    served.store.add_member = add
    for query in ("", "&clusterID=c1"):
        answer = served.management.get(f"/join?peerID=n&peerAddress=a:1{query}")
        assert (answer.status, answer.headers["raftkv-cluster-id"]) == (200, "c1")


def test_remove_accepts_query_or_form_and_reports_unknown_ids(served: Any) -> None:
    """Parameters come from the query or a form. Unknown and missing ids are reported as text."""
    removed: list[str] = []

    async def remove(node_id: str, *, timeout_s: float) -> None:
        if node_id == "node9":
            raise InvalidRequest("node9 is not a member", code="no_such_member")
        removed.append(node_id)

    served.store.remove_member = remove
    answer = served.management.get("/remove?peerID=node2")
    assert (answer.status, answer.body) == (200, b"Removed successfully")
    form = {"Content-Type": "application/x-www-form-urlencoded"}
    assert served.management.request("POST", "/remove", b"peerID=node3", form).status == 200
    assert removed == ["node2", "node3"]
    for query, said in (("", b"Missing peerID"), ("?peerID=node9", b"node9 is not a member")):
        answer = served.management.get(f"/remove{query}")
        assert (answer.status, answer.body) == (400, said)
    served.management.get("/remove?peerID=node2", Sec_Fetch_Site="cross-site").assert_problem(403, "cross_origin")
    assert removed == ["node2", "node3"]


@pytest.mark.parametrize("error", [Unavailable("there is no leader"), NotApplied("node is not the leader")])
def test_failed_join_returns_500_with_the_reason(served: Any, error: Exception) -> None:
    """The answer is 500 with the reason as text."""
    served.store.error = error
    answer = served.management.get("/join?peerID=node2&peerAddress=10.0.0.2:8088")
    assert (answer.status, answer.body.decode()) == (500, str(error))


@pytest.mark.parametrize("query", ["", "?peerID=node2", "?peerAddress=a:1", "?peerID=&peerAddress="])
def test_missing_parameters_get_the_legacy_400(served: Any, query: str) -> None:
    """The answer is 400 with the predecessor's text."""
    answer = served.management.get(f"/join{query}")
    assert (answer.status, answer.body) == (400, b"Missing peerAddress or peerID")


@pytest.mark.parametrize(("node_id", "address"), NO_MEMBERS)
def test_invalid_member_is_refused_before_the_engine_is_called(served: Any, node_id: str, address: str) -> None:
    """Invalid members are refused before the engine is called."""
    answer = served.management.get(f"/join?peerID={node_id}&peerAddress={address}")
    assert answer.status == 400
    assert served.store.asked == []
    answer = served.management.request("POST", f"/v1/members?node_id={node_id}&address={address}")
    answer.assert_problem(400, "bad_parameter")
    assert served.store.asked == []


def test_other_methods_get_the_legacy_405(served: Any) -> None:
    """The answer is 405 with the predecessor's text."""
    for path in ("/join", "/remove", "/status", "/health"):
        for method in ("PUT", "DELETE", "OPTIONS", "PROPFIND"):
            answer = served.management.request(method, path)
            assert (answer.status, answer.body) == (405, b"Method not allowed")


def test_each_listener_serves_only_its_own_routes(served: Any) -> None:
    """The management port serves no data, and the clients' port accepts no changes of members."""
    for route in ROUTES:
        other = served if route.listener == "management" else served.management
        if route.path not in (
            "/health",
            "/v1/members",
            "/v1/cluster",
            "/v1/scrub",
            "/v1/limits/{caller}",
            "/openapi.json",
        ):
            path = route.path.replace("{key}", "a")
            answer = other.request(next(iter(route.methods)), path)
            assert answer.status == 404, route
            assert not path.startswith("/v1/") or b"it is on the listener at" in answer.body, route
    assert served.management.get("/health").body == b"OK"
    assert served.get("/health").json() == {"health": "true"}
    for method in ("POST", "DELETE"):
        served.request(method, "/v1/members?node_id=node2&address=a:1").assert_problem(405, "method_not_allowed")


@pytest.mark.parametrize(
    ("management_at", "server", "is_management"),
    [
        (("127.0.0.1", 6000), ("127.0.0.1", 6000), True),
        (("127.0.0.1", 6000), ("127.0.0.1", 8080), False),
        (("127.0.0.2", 8080), ("127.0.0.1", 8080), False),
        (("127.0.0.2", 8080), ("127.0.0.2", 8080), True),
        (("0.0.0.0", 6000), ("10.0.0.1", 6000), True),
        (("::", 6000), ("fe80::1", 6000, 0, 0), True),
    ],
)
def test_connection_is_routed_to_the_data_or_management_app_by_its_local_address(
    management_at: tuple[str, int], server: tuple[Any, ...], is_management: bool
) -> None:
    """The connection's local address decides. Wildcards match every address."""

    data, management = cast("list[Application]", [object(), object()])
    manager = ConnectionManager(
        data, (management, management_at), HttpSettings(), Counters(route_labels(), 1).of(0), node_id="n"
    )
    assert manager.application_at(server) is (management if is_management else data)


def test_join_token_file_protects_only_the_management_listener(serve: Callable[..., Any], tmp_path: Any) -> None:
    """`join_token_file` protects only the management listener. Without it, `token_file` protects both."""
    (tmp_path / "join").write_text("join-secret")
    (tmp_path / "data").write_text("data-secret")
    served = serve(join_token_file=str(tmp_path / "join"))
    for change in ("/join?peerID=a&peerAddress=b:1", "/remove?peerID=a"):
        served.management.get(change).assert_problem(401, "unauthorized")
    assert served.management.get("/status", Authorization="Bearer join-secret").status == 200
    assert served.management.get("/health").status == 200
    assert served.get("/v1/status").status == 200
    served = serve(token_file=str(tmp_path / "data"))
    assert served.management.get("/status").status == 401
    assert served.management.get("/status", Authorization="Bearer data-secret").status == 200
    served = serve(token_file=str(tmp_path / "data"), join_token_file=str(tmp_path / "join"))
    assert served.management.get("/status", Authorization="Bearer data-secret").status == 401
    assert served.get("/v1/status", Authorization="Bearer join-secret").status == 401


def test_cross_origin_join_request_is_refused(served: Any) -> None:
    """A GET can change members here, so cross-site GETs of browsers are refused, too."""
    answer = served.management.get("/join?peerID=a&peerAddress=b:1", Sec_Fetch_Site="cross-site")
    answer.assert_problem(403, "cross_origin")


@pytest.mark.parametrize(
    "headers",
    [
        {"User-Agent": "Mozilla/5.0 (X11; Linux x86_64) AppleWebKit/537.36 (KHTML, like Gecko) Chrome/140.0.0.0"},
        {"User-Agent": "Mozilla/5.0 (X11; Linux x86_64; rv:140.0) Gecko/20100101 Firefox/140.0"},
        {"User-Agent": "Mozilla/5.0 (compatible; MSIE 10.0; Windows NT 6.2; Trident/6.0)"},
        {"Sec-Fetch-Site": "none"},
    ],
)
def test_browser_cannot_change_members_with_get(served: Any, headers: dict[str, str]) -> None:
    """An image or a link may carry no Origin, or claim that the user typed it. POST and reads still work."""
    for change in ("/join?peerID=node2&peerAddress=10.0.0.2:8088", "/remove?peerID=node2"):
        served.management.request("GET", change, None, headers).assert_problem(403, "cross_origin")
        assert served.management.request("POST", change, b"", headers).status != 403
    assert served.management.request("GET", "/status", None, headers).status == 200


@pytest.mark.parametrize(
    "agent",
    [
        "curl/8.14.1",
        "Mozilla/5.0 (Windows NT; Windows NT 10.0; en-US) WindowsPowerShell/5.1.19041.1682",
        "Mozilla/5.0 (Windows NT 10.0; Microsoft Windows 10.0.19045; en-US) PowerShell/7.4.1",
    ],
)
def test_script_can_join_with_get(served: Any, agent: str) -> None:
    """PowerShell's User-Agent begins like a browser's."""
    served.management.get("/join?peerID=node2&peerAddress=10.0.0.2:8088", User_Agent=agent)
    assert served.store.asked[-1][1]["member"] == Member("node2", "10.0.0.2:8088")


def test_cluster_settings_can_be_read_and_updated(served: Any) -> None:
    """Changes go through the log. Other settings stay, and one unknown name prevents all changes."""
    before = served.management.get("/v1/settings").json()["settings"]
    headers = {"Content-Type": "application/json"}
    assert served.management.request("PUT", "/v1/settings", b'{"tick_ms": 500}', headers).status == 204
    assert served.management.get("/v1/settings").json()["settings"] == {**before, "tick_ms": 500}
    for body, code in (
        (b'{"tick_ms": 600, "x": 1}', "unknown_setting"),
        (b'{"tick_ms": 1}', "bad_setting"),
        (b'{"tick_ms": 600, "tick_ms": 700}', "malformed_body"),
        (b"[]", "bad_setting"),
    ):
        served.management.request("PUT", "/v1/settings", body, headers).assert_problem(400, code)
    assert served.management.get("/v1/settings").json()["settings"]["tick_ms"] == 500
