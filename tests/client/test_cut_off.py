"""Watches and waiters leave a node that is cut off from its peers, although it still answers them."""

from __future__ import annotations

import asyncio
import os
import signal
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from itertools import islice
from pathlib import Path
from typing import Any

import pytest

from plugins.transport_http_falcon.tests.conftest import run_at
from raftkv_client import AsyncClient, Client
from raftkv_core.values import LeaderState
from raftkv_testing.deployment import DEADLINE_S, wait_for
from tests.support.cluster import PATIENCE_S, ClusterNode, Nodes


def url_of(*nodes: Any) -> str:
    return ",".join(f"http://127.0.0.1:{node.port}" for node in nodes)


def cut_off_once_watched(served: Any) -> None:
    wait_for(lambda: served.call(lambda: served.store.leader_monitor()._guards), "a waiting request")
    served.call(lambda: served.store.set_leader_state(LeaderState.CUT_OFF))


def with_threads(url: str) -> list[int]:
    with Client(url, timeout=DEADLINE_S) as db:
        return [change.revision for change in islice(db.watch(after=0), 3)]


def with_asyncio(url: str) -> list[int]:
    async def work() -> list[int]:
        async with AsyncClient(url, timeout=DEADLINE_S) as db:
            changes = db.watch(after=0)
            return [(await anext(changes)).revision for _ in range(3)]

    return asyncio.run(work())


def with_the_command(url: str) -> list[int]:
    output = run_at(url, "watch", "", "--after", "0", "--limit", "3").stdout
    return [int(line.split()[0]) for line in output.splitlines()]


@pytest.mark.parametrize("watch", [with_threads, with_asyncio, with_the_command])
def test_watch_fails_over_from_a_partitioned_node(
    serve: Callable[..., Any], watch: Callable[[str], list[int]]
) -> None:
    """The watch misses no change, and repeats none."""
    behind, ahead = serve(), serve()
    behind.call(lambda: behind.store.set_up(a=b"1"))
    ahead.call(lambda: ahead.store.set_up(a=b"1", b=b"2", c=b"3"))
    with ThreadPoolExecutor(1) as pool:
        cut = pool.submit(cut_off_once_watched, behind)
        assert watch(url_of(behind, ahead)) == [1, 2, 3]
        cut.result()


def test_watch_on_a_single_node_resumes_after_the_partition_heals(db: Client, served: Any) -> None:
    """The refusals in between raise nothing."""
    changes = db.watch()
    served.call(lambda: served.store.set_leader_state(LeaderState.CUT_OFF))
    assert changes.wait(0.01) is None
    served.call(lambda: served.store.set_leader_state(LeaderState.PRESENT))
    db.put("a", "x")
    assert next(changes).key == "a"


def test_lock_waiter_fails_over_from_a_partitioned_node(serve: Callable[..., Any]) -> None:
    """The lock was released at another node, which the partitioned node never learns."""
    behind, ahead = serve(), serve()
    assert behind.request("POST", "/v1/locks/job?ttl_s=1000").status == 200
    with Client(url_of(behind, ahead), timeout=DEADLINE_S) as db, ThreadPoolExecutor(1) as pool:
        db.get("a")
        cut = pool.submit(cut_off_once_watched, behind)
        with db.lock("job", holder="waiter", ttl=1_000):
            assert [each["holder"] for each in ahead.get("/v1/locks/job").json()["holders"]] == ["waiter"]
        cut.result()


@pytest.fixture(params=["pysyncobj", "sidecar"])
def members(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[list[ClusterNode]]:
    nodes = Nodes(tmp_path, request.param)
    try:
        yield nodes.start_cluster("one", "two", "three")
    finally:
        nodes.close()


@pytest.mark.long
def test_long_poll_on_a_partitioned_node_gets_503_no_leader(members: list[ClusterNode]) -> None:
    """A leader and a follower both end a long poll while their peers are frozen, and serve the watch afterwards."""
    for leads in (True, False):
        leader = members[0].leader()
        node = next(each for each in members if (each.node_id == leader) == leads)
        with Client(url_of(node), timeout=PATIENCE_S) as db:
            changes = db.watch()
            frozen = [pid for each in members if each is not node for pid in each.pids()]
            try:
                for pid in frozen:
                    os.kill(pid, signal.SIGSTOP)
                answer = node.request("GET", f"/v1/changes?after={changes.revision}&wait_s=60")
                assert (answer.status, answer.json().get("code")) == (503, "no_leader")
            finally:
                for pid in frozen:
                    os.kill(pid, signal.SIGCONT)
            revision = db.put("a", "x")
            assert next(changes).revision == revision
