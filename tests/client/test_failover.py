"""Callers notice nothing when the leader of a real cluster dies."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from raftkv_client import Client
from raftkv_testing.deployment import wait_for
from tests.support.cluster import PATIENCE_S, ClusterNode, Nodes

WRITERS = 4
CALLS = 20
"""Number of writes per writer, before the leader dies and after."""


@pytest.fixture
def members(tmp_path: Path) -> Iterator[list[ClusterNode]]:
    nodes = Nodes(tmp_path, "pysyncobj")
    try:
        yield nodes.start_cluster("one", "two", "three")
    finally:
        nodes.close()


@pytest.mark.long
def test_client_calls_survive_a_leader_election(members: list[ClusterNode]) -> None:
    """Each call is carried out once, the lock is kept, and the watch misses no change."""
    leader = next(node for node in members if node.node_id == members[0].leader())
    others = [node for node in members if node is not leader]
    urls = [f"http://127.0.0.1:{node.port}" for node in (leader, *others)]
    calls = dict.fromkeys(range(WRITERS), 0)
    is_dead = threading.Event()

    def write(db: Client, writer: int) -> None:
        after = 0
        while after < CALLS:
            was_dead = is_dead.is_set()
            db.add("calls")
            db.put(f"by/{writer}", str(calls[writer]))
            assert db.get("calls")
            calls[writer] += 1
            after += was_dead

    with Client(urls, timeout=PATIENCE_S) as db, db.lock("held", ttl=PATIENCE_S) as lock:
        changes = db.watch("calls", after=0)
        with ThreadPoolExecutor(WRITERS) as pool:
            writing = [pool.submit(write, db, writer) for writer in range(WRITERS)]
            try:
                wait_for(lambda: min(calls.values()) >= CALLS or any(each.done() for each in writing), "writes")
                seen = [int(next(changes).value)]
                leader.kill_all()
            finally:
                is_dead.set()
            for each in writing:
                each.result()
        made = sum(calls.values())
        assert db.add("calls", 0) == made
        seen += [int(next(changes).value) for _ in range(made - 1)]
        assert seen == list(range(1, made + 1))
        assert not lock.lost
