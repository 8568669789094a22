"""The proof of access control: every route against every way to reach what the caller has no right to.

Each test is a column of the table. Its rows come from the routes' descriptions and from `rights_table.ROWS`.
"""

from __future__ import annotations

import asyncio
import http.client
import json
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from typing import Any

import pytest
from raftkv_transport_http_falcon.serving.routes import ROUTES

from plugins.transport_http_falcon.tests.conftest import Answer
from plugins.transport_http_falcon.tests.rights_table import ROWS, SECRET, Row, Teams, rules
from raftkv_testing.deployment import DEADLINE_S, wait_for

DESCRIBED = {
    f"{route.listener} {method} {route.path}": operation
    for route in ROUTES
    for method, operation in route.methods.items()
    if method != "HEAD"
}
WITH_HEAD = {f"{route.listener} GET {route.path}" for route in ROUTES if "HEAD" in route.methods}
OF_A_TEAM = ("read", "write", "owner")
LIMITED = (*OF_A_TEAM, "a rule", "metrics", "backup", "admin")
GUARDED = (*LIMITED, "token")


def rows(*needs: str) -> list[tuple[str, Row]]:
    return [(name, row) for name, row in ROWS.items() if row.needs in needs]


@pytest.fixture
def fresh(serve: Callable[..., Any]) -> Teams:
    return Teams(serve(access="names"))


@pytest.fixture
def teams(fresh: Teams) -> Iterator[Teams]:
    """Also checks that the test's requests changed nothing."""
    before = fresh.state()
    yield fresh
    assert fresh.state() == before


def assert_refused(answer: Answer, *statuses: int, about: Any) -> None:
    assert answer.status in statuses, (about, answer)
    assert SECRET.encode() not in answer.body, about
    assert not {"etag", "raftkv-writer", "raftkv-lease"} & answer.headers.keys(), about


def assert_forbidden(answer: Answer, name: str, about: Any) -> None:
    assert_refused(answer, 403, about=about)
    problem = answer.json()
    assert (problem["code"], problem["name"], problem["outcome"]) == ("forbidden", name, "not_applied"), about
    assert name in problem["detail"], about


def test_every_route_is_in_the_permission_table() -> None:
    """A new route fails here until it has one; so does a new wait, or a right that differs from the described one."""
    assert ROWS.keys() == DESCRIBED.keys()
    for name, row in ROWS.items():
        operation = DESCRIBED[name]
        of_leases = "write" if operation.changes else "read"
        same = {"nothing": "open", "token": "any", "owner": of_leases, "a rule": of_leases}
        assert operation.right == same.get(row.needs, row.needs), name
        assert bool(row.waits) == ("wait_s" in operation.limits), name


@pytest.mark.parametrize("name", ROWS)
def test_every_route_succeeds_with_the_minimum_required_permission(fresh: Teams, name: str) -> None:
    """The control: each row succeeds for the caller with the fewest rights that allow it."""
    row = ROWS[name]
    callers = {"token": "nobody", "read": "reader", "metrics": "monitor", "backup": "archive", "admin": "boss"}
    least = callers.get(row.needs, "red")
    answer = fresh.ask(name, row, {} if row.needs == "nothing" else fresh.tokens[least])
    assert answer.status in row.statuses, answer
    assert answer.body != b"error"


def test_unsupported_accept_header_is_refused_before_a_write(teams: Teams) -> None:
    """Every write that returns a document responds with 406 and changes nothing, as its outcome claims."""
    for name, operation in DESCRIBED.items():
        if operation.changes and "application/msgpack" in operation.answers[0].content:
            response = teams.ask(name, ROWS[name], {**teams.tokens["boss"], "Accept": "application/xml"})
            response.assert_problem(406, "not_acceptable", "not_applied")


@pytest.mark.parametrize("header", [None, "Bearer rkv_guessed", "Bearer ", "Basic cmVkOg=="])
def test_missing_or_invalid_token_gets_401(teams: Teams, header: str | None) -> None:
    """Every guarded route answers 401 to a missing, unknown or malformed token."""
    for name, row in rows(*GUARDED):
        answer = teams.ask(name, row, {} if header is None else {"Authorization": header})
        assert_refused(answer, 401, about=name)
        assert answer.headers["www-authenticate"] == "Bearer"


def test_removed_token_is_refused(teams: Teams) -> None:
    """Every guarded route refuses an admin's token after its removal."""
    former = teams.served.add_name("former", admin=True)
    for endpoint in (teams.served, teams.served.management):
        assert endpoint.get("/v1/members", **former).status == 200
    teams.served.remove_name("former")
    for name, row in rows(*GUARDED):
        assert_refused(teams.ask(name, row, former), 401, about=name)


def test_expired_token_is_refused(fresh: Teams, monkeypatch: pytest.MonkeyPatch) -> None:
    """Every guarded route refuses an admin's token after its end, although no command has removed it."""
    former = fresh.served.add_name("former", admin=True, ttl_s=3_600)
    assert fresh.served.get("/v1/members", **former).status == 200
    later = time.time() + 7_200
    for module in ("caller_permissions", "user_cache"):
        monkeypatch.setattr(f"raftkv_server.auth.{module}.time", lambda: later)
    for name, row in rows(*GUARDED):
        assert_refused(fresh.ask(name, row, former), 401, about=name)
    assert "the token expired at" in fresh.served.get("/v1/whoami", **former).json()["detail"]


def test_leaderless_node_refuses_tokens_except_for_monitoring(fresh: Teams) -> None:
    """A node without a leader cannot know whether a token was removed. Monitors still get answers."""
    served, boss = fresh.served, fresh.tokens["boss"]
    served.call(lambda: setattr(served.store, "is_cut_off", True))
    wait_for(lambda: served.get("/v1/kv/red/a", **boss).status == 503, "the refusal")
    for name, row in rows(*GUARDED):
        assert_refused(fresh.ask(name, row, boss), 503, about=name)
    assert served.get("/livez", **boss).status == 200
    assert served.get("/metrics", **fresh.tokens["monitor"]).status == 200


@pytest.mark.parametrize(
    ("caller", "needs"),
    [
        ("nobody", LIMITED),
        ("monitor", (*OF_A_TEAM, "a rule", "admin")),
        ("reader", ("write", "owner", "a rule", "metrics", "backup", "admin")),
        ("archive", (*OF_A_TEAM, "a rule", "metrics", "admin")),
        ("red", ("metrics", "backup", "admin")),
    ],
)
def test_user_without_the_required_permission_is_refused(teams: Teams, caller: str, needs: tuple[str, ...]) -> None:
    """No permission includes another, except that `write` includes `read`, and `admin` includes all."""
    for name, row in rows(*needs):
        assert_forbidden(teams.ask(name, row, teams.tokens[caller]), caller, name)


def test_team_cannot_access_the_prefix_of_another_team(teams: Teams) -> None:
    """A team cannot reach the other team's keys, claims or leases, and lists only its own leases."""
    red = teams.tokens["red"]
    for name, row in rows(*OF_A_TEAM):
        assert_forbidden(teams.ask(name, row, red, "blue"), "red", name)
    mine, everybodys = (
        teams.served.get("/v1/leases", **teams.tokens[who]).json()["leases"] for who in ("red", "boss")
    )
    assert (len(mine), len(everybodys)) == (4, 8)
    assert teams.fill("LEASE", "blue", "") not in [each["lease"] for each in mine]


def test_trailing_slash_does_not_bypass_authorization(teams: Teams) -> None:
    """A trailing slash leads to another key or an unknown path, and never bypasses a check."""
    for name, row in rows(*OF_A_TEAM, "metrics", "backup", "admin"):
        path, mark, query = row.target.partition("?")
        slashed = row._replace(target=f"{path}/{mark}{query}")
        assert_refused(teams.ask(name, slashed, teams.tokens["red"], "blue"), 400, 403, 404, 405, about=name)
        assert_refused(teams.ask(name, slashed, {}, "blue"), 401, about=name)


def test_head_needs_the_same_permission_as_get(teams: Teams) -> None:
    """HEAD needs the same right as GET, because headers reveal a key's existence, size and revision."""
    for name, row in rows(*OF_A_TEAM, "metrics", "backup", "admin"):
        if " GET " in name:
            statuses = (403,) if name in WITH_HEAD else (404, 405)
            assert_refused(teams.ask(name, row, teams.tokens["red"], "blue", "HEAD"), *statuses, about=name)
            assert_refused(teams.ask(name, row, {}, "blue", "HEAD"), 401, about=name)


def test_permissions_apply_to_the_decoded_key(teams: Teams) -> None:
    """Rights apply to the decoded key, and an encoded path is no route."""
    red = teams.tokens["red"]
    for name, row in rows("read", "write"):
        for spelling in ("blue%2F", "%62lue/", "red%252F", "red%2E%2F", "/../blue/"):
            if "TEAM/" in row.target:
                other = row._replace(target=row.target.replace("TEAM/", spelling))
                assert_forbidden(teams.ask(name, other, red), "red", (name, spelling))
    for name, row in rows(*LIMITED):
        if row.target.startswith("/v1/"):
            other = row._replace(target=row.target.replace("/v1/", "/v1%2F"))
            assert_refused(teams.ask(name, other, red, "blue"), 404, about=name)
    teams.served.get("/v1/kv/red%2F..%2Fblue%2Fa", **red).assert_problem(404, "key_not_found")


RANGES = ("prefix=red", "prefix=", "start=red/", "end=red0", "start=red/&end=red1", "start=red.&end=red0")


def test_partly_permitted_range_is_refused(teams: Teams) -> None:
    """A range beyond the caller's keys is refused, not filtered, even if the requested page lies within them."""
    of_ranges = [
        (name, row) for name, row in ROWS.items() if "prefix" in DESCRIBED[name].limits and row.needs != "admin"
    ]
    assert len(of_ranges) >= 5
    for name, row in of_ranges:
        known = DESCRIBED[name].parameters
        parts = {"limit": "&limit=1", "limit.some": "&limit=1", "after": "&after=red/", "count": "&count&limit=0"}
        parts |= {"delimiter": "&delimiter=/", "after.revision": "&after=0"}
        for part in ("", *(text for parameter, text in parts.items() if parameter in known)):
            for keys in RANGES if "start" in known else RANGES[:2]:  # some routes take only a prefix
                target = row.target.replace("prefix=TEAM/", keys + part + "&all" * ("all" in known))
                answer = teams.ask(name, row._replace(target=target), teams.tokens["red"])
                assert_forbidden(answer, "red", target)
                assert "'red/*'" in answer.json()["detail"], "it says what the caller may use"


def test_every_compare_and_operation_of_a_transaction_is_authorized(teams: Teams) -> None:
    """Each compare and each operation counts, also in the branch that would not run; so do conditions of one key."""
    red, lease = teams.tokens["red"], teams.fill("LEASE", "blue", "")
    allowed = {"op": "put", "key": "red/b", "value": "1"}
    operations = [{"op": op, "key": "blue/a"} for op in ("get", "delete", "add")]
    operations += [{"op": op, "key": "red/", "end": end} for op in ("get", "delete") for end in ("", "red1")]
    operations += [{**allowed, "key": "blue/a", **more} for more in ({}, {"ttl_s": 5})]
    bodies = [({branch: [allowed, each]}, f"{branch}[1]") for branch in ("then", "else") for each in operations]
    for target in ("value", "version", "lease", "create_revision", "mod_revision"):
        compare = {"key": "blue/a", "target": target, "operator": ">", "value": "" if target == "value" else 0}
        bodies.append(({"compare": [compare], "then": [allowed]}, "compare[0]"))
    bodies.append(({"then": [allowed, {**allowed, "key": "red/c", "lease": lease}]}, lease))
    for body, place in bodies:
        answer = teams.ask("http POST /v1/txn", Row("write", "/v1/txn", body), red)
        assert_forbidden(answer, "red", body)
        assert place in answer.json()["detail"]
    for method in ("GET", "PUT", "DELETE"):
        for condition in ({"If-Match": '"1"'}, {"If-Match": "nonsense"}, {"If-None-Match": "*"}):
            assert_forbidden(teams.served.request(method, "/v1/kv/blue/a", b"", red | condition), "red", condition)
    assert_forbidden(teams.served.request("PUT", f"/v1/kv/red/b?lease={lease}", b"", red), "red", "a put")


def silence(served: Any) -> list[int]:
    """Let no watch of the store yield anything, not even a heartbeat. Returns a list that grows with each watch."""
    watches = []

    async def watch(after: int, **_options: Any) -> Any:
        watches.append(after)
        yield await asyncio.Future()

    served.store.watch = watch
    return watches


WITHDRAWALS = pytest.mark.parametrize(
    ("parts", "status"), [({"write": rules("red")}, 403), ({}, 401)], ids=["rule", "name"]
)


@WITHDRAWALS
@pytest.mark.parametrize("name", [name for name, row in ROWS.items() if row.waits])
def test_revoked_permission_aborts_a_wait(fresh: Teams, name: str, parts: dict[str, Any], status: int) -> None:
    """The wait ends at once with the error, although nothing else happens, and leaves no claim behind."""
    served, row, boss = fresh.served, ROWS[name], fresh.tokens["boss"]
    token = served.add_name("leaving", write=rules("red"))
    keys = served.get("/v1/kv?keys_only", **boss).json()["rows"]
    watches = silence(served)
    waiting = row._replace(target=row.target.replace("/free", "/held") + row.waits + "&ttl_s=600" * ("POST" in name))
    with ThreadPoolExecutor() as pool:
        answer = pool.submit(fresh.ask, name, waiting, token)
        wait_for(lambda: watches or answer.done(), "the wait")
        served.remove_name("leaving", **parts)
        assert_refused(answer.result(), status, about=name)
    wait_for(lambda: served.get("/v1/kv?keys_only", **boss).json()["rows"] == keys, "the end of the claim")


@WITHDRAWALS
def test_revoked_permission_closes_a_watch(serve: Callable[..., Any], parts: dict[str, Any], status: int) -> None:
    """The stream ends with an event that says why, without waiting for a change or a heartbeat."""
    served = serve(access="names")
    watches = silence(served)
    token = served.add_name("leaving", write=rules("red"))
    with closing(http.client.HTTPConnection("127.0.0.1", served.port, timeout=DEADLINE_S)) as connection:
        connection.request("GET", "/v1/watch?prefix=red/", headers=token)
        stream = connection.getresponse()
        wait_for(lambda: watches, "the watch")
        served.remove_name("leaving", **parts)
        _, is_error, problem = stream.read().partition(b"event: error\ndata: ")
    assert is_error
    assert json.loads(problem)["status"] == status


@WITHDRAWALS
def test_revoked_permission_aborts_an_export(serve: Callable[..., Any], parts: dict[str, Any], status: int) -> None:
    """The next page is not sent, and the last line says why."""
    served = serve(access="names", page_bytes_max=1 << 20)
    served.call(lambda: served.store.set_up(**{f"red/{number:02}": b"v" * (1 << 20) for number in range(24)}))
    token = served.add_name("leaving", write=rules("red"))
    with closing(http.client.HTTPConnection("127.0.0.1", served.port, timeout=DEADLINE_S)) as connection:
        connection.request("GET", "/v1/export?prefix=red/", headers=token)
        stream = connection.getresponse()
        served.remove_name("leaving", **parts)
        with pytest.raises(http.client.IncompleteRead) as cut:
            stream.read()
    assert json.loads(cut.value.partial.splitlines()[-1])["error"]["status"] == status
    assert b'"red/23"' not in cut.value.partial
