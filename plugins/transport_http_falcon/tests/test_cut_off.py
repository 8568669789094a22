"""A node that is cut off from its peers ends the requests that wait for a change, since it would never see one."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from plugins.transport_http_falcon.tests.event_streams import watching
from raftkv_core.values import LeaderState
from raftkv_testing.deployment import wait_for


def set_state(served: Any, state: LeaderState) -> None:
    served.call(lambda: served.store.set_leader_state(state))


def test_watch_stays_open_during_an_election_but_closes_when_the_node_is_partitioned(served: Any) -> None:
    """Its last event tells the client to retry."""
    with watching(served, "/v1/watch") as stream:
        set_state(served, LeaderState.ELECTION)
        served.request("PUT", "/v1/kv/a", b"1")
        assert stream.event()[0] == "put"
        set_state(served, LeaderState.CUT_OFF)
        name, problem = stream.event()
        assert (name, problem["status"], problem["code"], problem["retryable"]) == ("error", 503, "no_leader", True)
        with pytest.raises(EOFError):
            stream.block()


@pytest.mark.parametrize(
    ("method", "path"),
    [
        ("GET", "/v1/changes?"),
        ("GET", "/v1/elections/x?after=1&"),
        ("POST", "/v1/locks/x?ttl_s=1000&"),
        ("POST", "/v1/elections/x?ttl_s=1000&"),
        ("POST", "/v1/semaphores/x?ttl_s=1000&holders=1&"),
    ],
)
def test_waiting_requests_get_503_on_a_partitioned_node(served: Any, method: str, path: str) -> None:
    """Long polls, observers and waiters get 503, and not "no change" or "held" at the end of their wait."""
    if "/x" in path:
        assert served.request("POST", path.replace("after=1", "ttl_s=1000").rstrip("&")).status == 200
    with ThreadPoolExecutor(1) as pool:
        answer = pool.submit(served.request, method, f"{path}wait_s=60")
        wait_for(lambda: served.call(lambda: served.store.leader_monitor()._guards), "the wait")
        set_state(served, LeaderState.CUT_OFF)
        answer.result().assert_problem(503, "no_leader")


def test_partitioned_node_still_serves_the_changes_it_has(served: Any) -> None:
    """Only a request that would have to wait is refused."""
    served.request("PUT", "/v1/kv/a", b"1")
    set_state(served, LeaderState.CUT_OFF)
    assert served.get("/v1/changes?after=0&wait_s=60").json()["revision"] == 1
    assert served.get("/v1/changes?after=1").json() == {"revision": 1, "changes": []}
    with watching(served, "/v1/watch?after=0") as stream:
        assert [stream.event()[0] for _ in range(2)] == ["put", "error"]
    for path in ("/v1/changes?after=1&wait_s=60", "/v1/changes?after=2&wait_s=60", "/v1/watch?after=1"):
        served.get(path).assert_problem(503, "no_leader")
