"""kill -9 of each process in turn while clients write: which processes restart or end, and what clients see."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator

import pytest

from raftkv_testing.deployment import Deployment, wait_for
from tests.robustness.engines import EACH_LOG
from tests.robustness.invariants import rows, unsound
from tests.robustness.load import Load

pytestmark = pytest.mark.long

KILLS = int(os.environ.get("FAULT_ROUNDS", "5"))
WORKERS = 2
SETTINGS = f"workers = {WORKERS}\n"


@pytest.fixture(scope="module", params=[("lmdb", "solo"), ("memory", "solo"), ("lmdb", "sidecar")], ids="-".join)
def running(tmp_path_factory: pytest.TempPathFactory, request: pytest.FixtureRequest) -> Iterator[Deployment]:
    storage, engine = request.param
    folder = tmp_path_factory.mktemp(storage)
    with Deployment(folder, storage=storage, consensus=engine, extra=SETTINGS).started() as node:
        yield node


on_lmdb = pytest.mark.parametrize("running", [("lmdb", "solo")], ids="-".join, indirect=True)
on_each_log = pytest.mark.parametrize("running", [("lmdb", each) for each in EACH_LOG], ids="-".join, indirect=True)


@pytest.fixture
def node(running: Deployment) -> Deployment:
    """The node that all tests share, complete and empty before each test."""
    if running.process is None or running.process.poll() is not None:
        running.process = None
        running.start()
    whole(running)
    # The worker may not have reconnected to the node since the last test.
    wait_for(lambda: running.request("DELETE", "/v1/kv?all=true").status == 200, "an empty store")
    return running


def family(node: Deployment) -> dict[str, list[int]]:
    return {who: node.pids(who) for who in ("supervisor", "node", "master", "worker")}


def whole(node: Deployment) -> dict[str, list[int]]:
    """Wait until one process of each kind and all workers run, and return their ids."""

    def complete() -> dict[str, list[int]] | None:
        found = family(node)
        return found if [len(pids) for pids in found.values()] == [1, 1, 1, WORKERS] else None

    return dict(wait_for(complete, "one process of each kind"))


def check(node: Deployment, load: Load) -> None:
    """Check after the load that nothing is lost, nothing extra is stored, and no request hung."""
    assert load.ledger.faults(rows(node)) == []
    assert unsound(node) == []
    assert load.ledger.acknowledged
    assert load.hung == 0, f"{load.hung} requests had neither an answer nor an end of their connection"


@on_lmdb
def test_a_dead_worker_is_replaced(node: Deployment) -> None:
    """gunicorn makes another one; node and master are the same, writes go on, and none is lost."""
    before = whole(node)
    with Load(node) as load:
        for _ in range(2):
            load.wait_for(50)
            killed = node.kill("worker")
            wait_for(lambda killed=killed: killed not in node.pids("worker"), "the worker's end")
        load.wait_for(50)
        after = whole(node)
    assert {who: pids for who, pids in after.items() if who != "worker"} == {
        who: pids for who, pids in before.items() if who != "worker"
    }
    assert len(set(after["worker"]) - set(before["worker"])) >= 1
    assert set(load.ledger.refused) == set()
    check(node, load)


def test_killed_node_process_is_restarted_while_workers_keep_responding(node: Deployment) -> None:
    """While the node is down, writes get 503 and are not applied, and stale reads of shared storage continue. The
    restarted node has all data.
    """
    before = whole(node)
    said_before = node.output().count("restarting it")
    assert node.process is not None
    with Load(node) as load:
        load.wait_for(100)
        assert node.served("GET", "/v1/leases").status == 200  # causes the storage commit that stale reads need
        node.process.send_signal(signal.SIGSTOP)  # keeps the node down while the test looks
        try:
            node.kill("node")
            refused = wait_for(
                lambda: (answer := node.request("PUT", "/v1/kv/x", b"1")).status == 503 and answer, "a refusal"
            )
            assert (refused.json()["code"], refused.json()["outcome"]) == ("node_away", "not_applied")
            assert refused.headers["retry-after"]
            assert node.request("GET", "/readyz").status == 503
            assert node.request("GET", "/livez").status == 200
            stale = node.request("GET", "/v1/kv/x?level=stale")
            assert stale.status == (404 if node.storage == "lmdb" else 503)
        finally:
            node.process.send_signal(signal.SIGCONT)
        for _ in range(2):
            node.wait_ready()
            load.wait_for(50)
            node.kill("node")
        node.wait_ready()
        load.wait_for(50)
        after = whole(node)
    assert after["node"] != before["node"]
    assert (after["master"], after["worker"]) == (before["master"], before["worker"])
    assert {status for status, _code in load.ledger.refused} <= {503, 504}
    check(node, load)
    assert node.output().count("restarting it") - said_before == 3


@on_each_log
@pytest.mark.timeout(600)
def test_repeated_node_kills_lose_no_acknowledged_write(node: Deployment) -> None:
    """Each kill comes in the middle of writes."""
    with Load(node) as load:
        for _ in range(KILLS):
            load.wait_for(40)
            node.kill("node")
            node.wait_ready()
    assert {status for status, _code in load.ledger.refused} <= {503, 504}
    check(node, load)


@on_lmdb
def test_dead_gunicorn_master_is_replaced_without_a_node_restart(node: Deployment) -> None:
    """Its workers end with it; others serve on the same ports soon, the node is the same, and no write is lost."""
    before = whole(node)
    with Load(node) as load:
        load.wait_for(50)
        killed = node.kill("master")
        wait_for(lambda: killed not in node.pids("master"), "the master's end")
        node.wait_ready()
        load.wait_for(50)
        after = whole(node)
    assert (after["supervisor"], after["node"]) == (before["supervisor"], before["node"])
    assert not set(after["master"] + after["worker"]) & set(before["master"] + before["worker"])
    check(node, load)


@on_each_log
def test_supervisor_death_stops_all_processes(node: Deployment) -> None:
    """No process is left; the next start has the same ports at once, and every acknowledged write."""
    whole(node)
    with Load(node) as load:
        load.wait_for(50)
        node.kill("supervisor")
        node.wait_gone()
        node.start()
        whole(node)
        load.wait_for(50)
    check(node, load)


@on_each_log
def test_sigterm_under_load_stops_cleanly(node: Deployment) -> None:
    """SIGTERM under load: every request ends, no process is left, the status is 0."""
    with Load(node, "stop") as load:
        load.wait_for(50)
        assert node.stop() == 0
        assert node.pids() == []
        node.start()
        load.wait_for(50)
    check(node, load)
