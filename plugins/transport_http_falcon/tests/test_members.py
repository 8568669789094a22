"""The members over HTTP: the list on both listeners, changes on the management listener."""

from __future__ import annotations

from typing import Any

import pytest
from raftkv_transport_http_falcon.api.management import cluster as routes

from raftkv_core.errors import InvalidRequest, OutcomeUnknown, Unavailable
from raftkv_core.interfaces.consensus import Member, MemberStatus


def test_member_list_has_null_for_unknown_values(served: Any) -> None:
    """The members are those of the store, with null for unknown values."""

    async def members() -> list[MemberStatus]:
        return [
            MemberStatus("node1", "a:1", "leader", reachable=True, match_index=7, lag=0),
            MemberStatus("node2", "b:1", "learner", reachable=False, match_index=None, lag=None),
        ]

    served.store.members = members
    for endpoint in (served, served.management):
        first, second = endpoint.get("/v1/members").json()["members"]
        assert first == {
            "node_id": "node1",
            "address": "a:1",
            "role": "leader",
            "reachable": True,
            "match_index": 7,
            "lag": 0,
        }
        assert (second["role"], second["reachable"], second["match_index"]) == ("learner", False, None)


@pytest.mark.parametrize(
    ("method", "path", "asked"),
    [
        ("POST", "/v1/members?node_id=node2&address=b:1", ("add_member", {"member": Member("node2", "b:1")}, 600.0)),
        (
            "POST",
            "/v1/members?node_id=n&address=b:1&timeout_s=7",
            ("add_member", {"member": Member("n", "b:1")}, 7.0),
        ),
        ("DELETE", "/v1/members?node_id=node2", ("remove_member", {"node_id": "node2"}, 30.0)),
        ("POST", "/v1/leader?node_id=node2", ("transfer_leadership", {"node_id": "node2"}, 30.0)),
        ("POST", "/v1/leader", ("transfer_leadership", {"node_id": None}, 30.0)),
    ],
)
def test_membership_request_makes_one_store_call(
    served: Any, method: str, path: str, asked: tuple[str, dict[str, Any], float]
) -> None:
    """Each request makes one call of the store, with its own timeout. Success is 204, and errors keep their code."""
    name, arguments, timeout_s = asked
    calls: list[Any] = []
    error: list[Exception] = []

    async def change(*given: Any, timeout_s: float) -> None:
        calls.append((given, timeout_s))
        if error:
            raise error[0]

    setattr(served.store, name, change)
    assert served.management.request(method, path).status == 204
    assert calls == [(tuple(arguments.values()), timeout_s)]
    for raised, status, code, outcome in (
        (Unavailable("node2 does not answer"), 503, "unavailable", "not_applied"),
        (InvalidRequest("no", code="no_such_member"), 400, "no_such_member", "not_applied"),
        (OutcomeUnknown("the leader went away"), 504, "outcome_unknown", "unknown"),
    ):
        error[:] = [raised]
        problem = served.management.request(method, path).assert_problem(status, code, outcome)
        assert problem["detail"] == str(raised)


@pytest.mark.parametrize(
    ("members", "query", "asked"),
    [
        ("node1 node3", "node_id=node4&address=d:4", ["add node4 d:4", "remove node3"]),
        ("node1 node3", "node_id=node4", ["add node4 node3:1", "remove node3"]),
        ("node1 node3 node4", "node_id=node4", ["add node4 node4:1", "remove node3"]),
        ("node1 node4", "node_id=node4", ["add node4 node4:1"]),
    ],
)
def test_replace_adds_the_new_member_first_and_can_be_repeated(
    served: Any, members: str, query: str, asked: list[str]
) -> None:
    """The new member is added first, by default at the old address. A repeated request does only what is left."""
    calls = _changeable(served, members)
    assert served.management.request("POST", f"/v1/members?{query}&replaces=node3").status == 204
    assert calls == asked


@pytest.mark.parametrize(
    ("query", "code"),
    [
        ("node_id=node3&replaces=node3", "bad_parameter"),
        ("node_id=node4&replaces=node9", "no_such_member"),
        ("node_id=node4&replaces=node3&address=d", "bad_parameter"),
        ("replaces=node3", "bad_parameter"),
    ],
)
def test_invalid_replacement_does_not_reach_the_engine(served: Any, query: str, code: str) -> None:
    """A member cannot replace itself or an unknown one, and needs a reachable address. The engine is not called."""
    calls = _changeable(served, "node1 node3")
    served.management.request("POST", f"/v1/members?{query}").assert_problem(400, code)
    assert calls == []


def test_adding_at_an_existing_member_address_suggests_a_replacement(served: Any) -> None:
    """That member may be down, and the new node in its place. Both APIs suggest a replacement."""
    calls = _changeable(served, "node1 node3", away="node3")
    problem = served.management.request("POST", "/v1/members?node_id=node4&address=node3:1")
    detail = problem.assert_problem(400, "address_taken")["detail"]
    assert "`raftkv members replace node3 node4`" in detail
    answer = served.management.get("/join?peerID=node4&peerAddress=node3:1")
    assert (answer.status, answer.body.decode()) == (400, detail)
    assert calls == []
    assert served.management.request("POST", "/v1/members?node_id=node3&address=node3:1").status == 204


@pytest.mark.parametrize(
    ("address", "is_reachable", "asked"),
    [
        ("node3:1", False, ["add new node3:1", "remove node3", "remove learner"]),
        ("node2:1", False, ["add new node3:1", "remove node3"]),
        ("node2:1", True, []),
    ],
)
def test_join_with_replace_is_blocked_by_a_reachable_learner_but_not_an_unreachable_one(
    served: Any, address: str, is_reachable: bool, asked: list[str]
) -> None:
    """A learner that was lost while it joined is removed with the member at its address."""
    calls = _changeable(served, "node1 node2 node3", away="node3")
    listed = served.store.members

    async def members() -> list[MemberStatus]:
        learner = MemberStatus("learner", address, "learner", reachable=is_reachable, match_index=None, lag=None)
        return [*await listed(), learner]

    served.store.members = members
    served.management.get("/join?peerID=new&peerAddress=node3:1&replace=true")
    assert calls == asked


def _list_learner(served: Any, *, is_reachable: bool) -> None:
    """Add the learner node4 to the store's list of members."""
    list_voters = served.store.members

    async def members() -> list[MemberStatus]:
        learner = MemberStatus("node4", "d:4", "learner", reachable=is_reachable, match_index=None, lag=None)
        return [*await list_voters(), learner]

    served.store.members = members


@pytest.mark.parametrize("path", ["/join?peerID=node5&peerAddress=d:4", "/v1/members?node_id=node5&address=d:4"])
def test_new_member_takes_the_address_of_an_abandoned_learner(served: Any, path: str) -> None:
    """The learner is removed only after the new member has been added, which proves that the learner is gone."""
    calls = _changeable(served, "node1 node2 node3")
    _list_learner(served, is_reachable=False)
    assert served.management.request("POST", path).status in (200, 204)
    assert calls == ["add node5 d:4", "remove node4"]


def test_reachable_learner_keeps_its_address(served: Any) -> None:
    """The error does not suggest a replacement, which works only for members."""
    calls = _changeable(served, "node1 node2 node3")
    _list_learner(served, is_reachable=True)
    response = served.management.request("POST", "/v1/members?node_id=node5&address=d:4")
    assert "Give node5 another address, or stop node4" in response.assert_problem(400, "address_taken")["detail"]
    assert calls == []


def test_learner_that_only_seems_unreachable_is_not_removed(served: Any) -> None:
    """The leader finds the learner, and not the new node, at the address."""
    calls = _changeable(served, "node1 node2 node3")
    _list_learner(served, is_reachable=False)

    async def add(_member: Member, *, timeout_s: float) -> None:
        raise Unavailable("node5 at d:4 is unreachable: another node responds there")

    served.store.add_member = add
    served.management.request("POST", "/v1/members?node_id=node5&address=d:4").assert_problem(503, "unavailable")
    assert calls == []


def test_failed_removal_of_an_abandoned_learner_says_that_the_member_was_added(served: Any) -> None:
    _changeable(served, "node1 node2 node3")
    _list_learner(served, is_reachable=False)

    async def remove(_node_id: str, *, timeout_s: float) -> None:
        raise Unavailable("another membership change is in progress")

    served.store.remove_member = remove
    response = served.management.request("POST", "/v1/members?node_id=node5&address=d:4")
    assert response.assert_problem(503, "unavailable")["detail"].startswith("node5 was added, but the learner node4")


def test_replace_keeps_the_old_member_if_the_new_one_does_not_catch_up(served: Any) -> None:
    """The request fails with 503 as not applied."""
    calls = _changeable(served, "node1 node3")

    async def add(_member: Member, *, timeout_s: float) -> None:
        raise Unavailable("node4 did not catch up in time")

    served.store.add_member = add
    answer = served.management.request("POST", "/v1/members?node_id=node4&replaces=node3")
    answer.assert_problem(503, "unavailable", "not_applied")
    assert calls == []


def test_replace_keeps_the_old_member_if_the_quorum_needs_it(served: Any) -> None:
    """If the new member is down again, the old one stays, because the others would have no majority."""
    calls = _changeable(served, "node1 node3 node4", away="node4")
    answer = served.management.request("POST", "/v1/members?node_id=node4&replaces=node3")
    problem = answer.assert_problem(503, "unavailable", "not_applied")
    assert "without node3, 1 of 2 members would be reached" in problem["detail"]
    assert calls == ["add node4 node4:1"]


@pytest.mark.parametrize("replaces", ["", "&replaces=node3"])
def test_demotion_that_would_lose_the_quorum_is_refused(served: Any, replaces: str) -> None:
    calls = _changeable(served, "node1 node2 node3", away="node3")
    response = served.management.request("POST", f"/v1/members?node_id=node2&role=observer{replaces}")
    assert "without node2, 1 of 2 members would be reached" in response.assert_problem(400, "too_few_left")["detail"]
    assert calls == []


@pytest.mark.parametrize("members", ["node1", "node1 node2"])
def test_replacement_that_would_leave_no_voter_changes_nothing(served: Any, members: str) -> None:
    calls = _changeable(served, members)
    response = served.management.request("POST", "/v1/members?node_id=node2&role=observer&replaces=node1")
    response.assert_problem(400, "last_member", "not_applied")
    assert calls == []


def test_observer_replaces_a_voter_if_another_voter_remains(served: Any) -> None:
    calls = _changeable(served, "node1 node3")
    assert served.management.request("POST", "/v1/members?node_id=node2&role=observer&replaces=node3").status == 204
    assert calls == ["add node2 node3:1", "remove node3"]


def test_removal_that_would_lose_the_quorum_requires_force(served: Any) -> None:
    """Both APIs refuse this without `force`. A member that is down can be removed."""
    calls = _changeable(served, "node1 node2 node3", away="node3")
    problem = served.management.request("DELETE", "/v1/members?node_id=node2").assert_problem(400, "too_few_left")
    assert "without node2, 1 of 2 members would be reached" in problem["detail"]
    answer = served.management.get("/remove?peerID=node2")
    assert (answer.status, answer.body.decode()) == (400, problem["detail"])
    assert calls == []
    assert served.management.request("DELETE", "/v1/members?node_id=node3").status == 204
    assert served.management.request("DELETE", "/v1/members?node_id=node2&force=true").status == 204
    assert served.management.get("/remove?peerID=node2&force=true").status == 200
    assert calls == ["remove node3", "remove node2", "remove node2"]


@pytest.mark.parametrize(
    ("method", "path"),
    [
        ("DELETE", "/v1/members?node_id=node3&force=true"),
        ("POST", "/v1/members?node_id=node4&address=d:1"),
        ("POST", "/v1/members?node_id=node4&replaces=node3"),
        ("POST", "/v1/leader"),
    ],
)
def test_membership_change_without_a_quorum_fails_fast_and_suggests_raftkv_recover(
    served: Any, monkeypatch: pytest.MonkeyPatch, method: str, path: str
) -> None:
    """The error comes soon, not after the timeout of a change."""
    monkeypatch.setattr(routes, "_ELECTION_S", 0.1)
    calls = _changeable(served, "node1 node2 node3", away="node3")
    served.store.facts["leader"] = None
    problem = served.management.request(method, path).assert_problem(503, "unavailable", "not_applied")
    assert "node3 unreachable" in problem["detail"]
    assert "`raftkv recover`" in problem["detail"]
    assert calls == []


@pytest.mark.parametrize("members", ["", "node1 node3"])
def test_node_without_a_leader_refuses_a_joining_node_but_accepts_a_script(
    served: Any, monkeypatch: pytest.MonkeyPatch, members: str
) -> None:
    """The joining node may be asking itself, and must go on to its next address. A script may ask only once."""
    monkeypatch.setattr(routes, "_ELECTION_S", 0.1)
    calls = _changeable(served, members)
    served.store.facts["leader"] = None

    answer = served.management.get("/join?peerID=node2&peerAddress=node2:1&clusterID=")
    assert answer.status == 500
    assert answer.body == b"nothing was changed: this node knows no leader. Retry, or ask another member"
    assert calls == []

    served.management.get("/join?peerID=node2&peerAddress=node2:1")
    assert calls == ["add node2 node2:1"]


def _changeable(served: Any, names: str, away: str = "") -> list[str]:
    """Let the store accept changes of members, and return the list of its calls."""
    calls: list[str] = []

    async def members() -> list[MemberStatus]:
        return [
            MemberStatus(name, f"{name}:1", "follower", reachable=name != away, match_index=None, lag=None)
            for name in names.split()
        ]

    async def add(member: Member, *, timeout_s: float) -> None:
        calls.append(f"add {member.node_id} {member.address}")

    async def remove(node_id: str, *, timeout_s: float) -> None:
        calls.append(f"remove {node_id}")

    served.store.members, served.store.add_member, served.store.remove_member = members, add, remove
    return calls


@pytest.mark.parametrize(
    ("method", "path"),
    [
        ("POST", "/v1/members"),
        ("POST", "/v1/members?node_id=node2"),
        ("DELETE", "/v1/members"),
        ("POST", "/v1/members?node_id=node2&address=b:1&timeout_s=0"),
        ("DELETE", "/v1/members?node_id=node2&force=perhaps"),
    ],
)
def test_invalid_membership_request_gets_400(served: Any, method: str, path: str) -> None:
    """The answer is 400, and the engine is not called."""
    assert served.management.request(method, path).status == 400
    assert served.store.asked == []


def test_cross_origin_request_cannot_change_members(served: Any) -> None:
    """A web page cannot add or remove members through its visitor's browser."""
    for method, path in (("POST", "/v1/members?node_id=n&address=a:1"), ("POST", "/v1/leader")):
        answer = served.management.request(method, path, headers={"Origin": "http://elsewhere.example"})
        answer.assert_problem(403, "cross_origin")
    assert served.store.asked == []


def test_node_joining_as_an_observer_becomes_a_voter_if_it_replaces_a_voter(served: Any) -> None:
    """The predecessor's role counts, although the node's file still asks to observe."""
    _changeable(served, "node1 node2 node3", away="node3")
    added = []

    async def add(member: Member, *, timeout_s: float) -> None:
        added.append(member.is_observer)

    served.store.add_member = add
    for address in ("node3:1", "node4:1"):
        served.management.get(f"/join?observerID=new&peerAddress={address}&replace=true")
    assert added == [False, True]
