"""Migrates three real nodes to another consensus engine and back, with kills during the migration."""

from __future__ import annotations

import json
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from raftkv_core.interfaces.storage import ReadTransaction
from raftkv_core.registry import Registry
from raftkv_server.fsm.storage.checksums import CheckedRead
from raftkv_server.fsm.storage.meta import read_meta, read_state
from raftkv_testing.deployment import wait_for
from raftkv_testing.verify import contradictions
from tests.integration.killing import killed_at
from tests.support.cluster import PATIENT, ClusterNode, Nodes
from tests.support.commands import raftkv

pytestmark = [pytest.mark.long, pytest.mark.sidecar]

KEYS = 60
SETTINGS = {"log.segment_bytes": 16 << 20, **PATIENT}
"""A new log prepares its segments, and each killed `migrate` begins one."""
STEPS_MAX = 120
"""Upper bound on the steps of one `migrate`. The test ends earlier, once a run completes without a kill."""
SKIPPED = 1 if os.environ.get("FAULT_ROUNDS") else 4
"""Steps from one kill to the next. tests/server/node/test_migration.py interrupts every step, in one process."""


@pytest.fixture
def nodes(tmp_path: Path) -> Iterator[Nodes]:
    made = Nodes(tmp_path, "pysyncobj")
    yield made
    made.close()


@contextmanager
def stored(node: ClusterNode) -> Iterator[ReadTransaction]:
    """Open a read transaction on a stopped node's store, which must be sound."""
    registry = Registry.discover()
    plugin = registry.storage("lmdb")
    storage = registry.load(plugin)(node.data / "storage", registry.settings(plugin, {}))
    try:
        with storage.read() as txn:
            assert contradictions(txn) == []
            yield CheckedRead(txn)
    finally:
        storage.close()


def rows(node: ClusterNode) -> dict[str, dict[bytes, bytes]]:
    """Return the clients' data in the store, including the changes above the compacted revision."""
    with stored(node) as txn:
        first = (read_state(txn).compacted + 1).to_bytes(8, "big")
        tables = {table: dict(txn.scan(table)) for table in ("kv", "dedupe", "members", "tombstones")}
        return {**tables, "changes": dict(txn.scan("changes", first))}


def fill(node: ClusterNode, round_: str) -> None:
    for number in range(KEYS):
        headers = {"Idempotency-Key": f"{round_}{number}"} if number % 10 == 0 else {}
        node.put(f"{round_}{number % 40}", b"%d" % number, headers)
    wait_for(lambda: node.request("DELETE", f"/v1/kv/{round_}7").status in (200, 204), "a removal")


def seal(nodes: list[ClusterNode], cluster: str) -> dict[str, Any]:
    """Seal the cluster at one node, and return the seal that all nodes report."""
    node = nodes[-1]
    refused = raftkv("seal", "--config", node.config)
    assert (refused.returncode, "--yes" in refused.stderr) == (2, True), refused.stderr
    done = raftkv("seal", "--config", node.config, "--yes")
    assert done.returncode == 0, done.stderr
    again = raftkv("seal", "--config", nodes[0].config)
    assert again.returncode == 0, again.stderr
    assert f"cluster {cluster} is sealed at index" in again.stdout
    assert again.stdout.splitlines()[0] == done.stdout.splitlines()[0]
    for each in nodes:
        wait_for(lambda each=each: each.status()["sealed"], f"{each.node_id} is sealed")
    statuses = [each.status() for each in nodes]
    assert len({(s["digest"], s["revision"], json.dumps(s["sealed"])) for s in statuses}) == 1
    assert statuses[0]["digest"] in done.stdout
    return statuses[0]


def refuses_writes_and_serves_reads(nodes: list[ClusterNode], round_: str) -> None:
    for node in nodes:
        answer = node.served("PUT", f"/v1/kv/{round_}1", b"late")
        assert (answer.status, answer.json()["code"], answer.json()["outcome"]) == (409, "sealed", "not_applied")
        node.put(f"{round_}0", b"0", {"Idempotency-Key": f"{round_}0"})  # a retry gets its original answer
        wait_for(lambda node=node: node.ready_status() == 200, f"{node.node_id} is ready")
        assert node.get(f"{round_}1") == b"41"
    joined = raftkv("members", "add", "node9", "127.0.0.1:9", "--url", f"http://{nodes[0].management}")
    assert joined.returncode != 0
    assert "sealed" in joined.stderr
    shown = raftkv("status", "--url", f"http://127.0.0.1:{nodes[0].port}")
    assert "the store is sealed" in " ".join(shown.stdout.split())


def migrate(node: ClusterNode, to: str, digest: str, steps: range) -> int:
    """Kill `migrate` at one step after another, until a run completes. Return the number of kills."""
    words = ["migrate", "--config", node.config, "--to", to, "--digest", digest, "--yes"]
    kills = 0
    for step in steps:
        done = killed_at(step, node.data, *words)
        if done is not None:
            assert done.returncode == 0, done.stderr
            assert f"now uses '{to}'" in done.stdout or "nothing to do" in done.stdout, "the last kill was late"
            break
        kills += 1
    else:
        raise AssertionError(f"more than {STEPS_MAX} steps")
    again = raftkv(*words)
    assert (again.returncode, "nothing to do" in again.stdout) == (0, True), again
    return kills


def change_engine(made: list[ClusterNode], to: str) -> dict[str, Any]:
    """Seal the cluster and change its engine. Return the status from before the change."""
    fill(made[0], to)
    before = seal(made, "raftkv")
    refuses_writes_and_serves_reads(made, to)
    for node in made:
        assert node.stop() == 0, node.output()
    held = [rows(node) for node in made]
    assert all(each["changes"] and each == held[0] for each in held)

    wrong = raftkv("migrate", "--config", made[0].config, "--to", to, "--yes", "--digest", "0" * 16)
    assert (wrong.returncode, before["digest"] in wrong.stderr) == (2, True), wrong.stderr
    kills = [
        migrate(node, to, before["digest"], range(1 + SKIPPED * at, STEPS_MAX, SKIPPED * len(made)))
        for at, node in enumerate(made)
    ]
    assert min(kills) >= 1, kills
    assert all(rows(node) == held[0] for node in made)
    refused = raftkv("serve", made[0].config)
    assert (refused.returncode, "raftkv migrate" in refused.stderr) == (3, True), refused.stderr
    return before


def goes_on(made: list[ClusterNode], before: dict[str, Any], engine: str, round_: str) -> None:
    """Start the nodes, and check that their state is unchanged and that they accept writes."""
    for node in made:
        node.engine = engine
        node.configure(options=SETTINGS)
        node.start(wait=False)
    for node in made:
        node.wait_ready()
    for node in made:
        status = node.status()
        for same in ("cluster_id", "digest", "revision", "compacted_revision"):
            assert status[same] == before[same], same
        assert status["history_id"] == before["sealed"]["next_history_id"]
        assert status["applied_index"] > before["sealed"]["index"]
        assert status["term"] >= before["sealed"]["term"]
        assert status["sealed"] is None
        assert set(node.members()) == {each.node_id for each in made}
    made[1].put("after", engine.encode(), {"Idempotency-Key": f"after-{engine}"})  # one revision
    assert made[0].get("after") == engine.encode()
    assert made[0].status()["revision"] == before["revision"] + 1
    made[0].put(f"{round_}0", b"0", {"Idempotency-Key": f"{round_}0"})
    assert made[0].status()["revision"] == before["revision"] + 1, "remembered"
    old = made[2].served("GET", f"/v1/kv/{round_}1?revision={before['revision'] - 30}")
    assert old.body == b"1", "history is kept"


def joins(newcomer: ClusterNode, made: list[ClusterNode], before: dict[str, Any], round_: str) -> None:
    """Add a newcomer. It gets everything below the seal as a stream, so its log begins above."""
    newcomer.engine = made[0].engine
    newcomer.configure(join=made[1].management, options=SETTINGS)
    newcomer.start(wait=False)
    newcomer.wait_for_output("this node is a member now")
    newcomer.wait_ready()
    assert newcomer.get(f"{round_}1") == b"41"
    figures = newcomer.status()["figures"]["consensus"]
    assert figures.get("first_index", before["sealed"]["index"] + 1) > before["sealed"]["index"]
    assert newcomer.status()["history_id"] == made[0].status()["history_id"]
    assert newcomer.status()["compacted_revision"] == before["compacted_revision"]


def check_directories(made: list[ClusterNode]) -> None:
    """Check that the directory ids passed from engine to engine, so that a lost disk is still recognised."""
    from raftkv_consensus_pysyncobj.membership import decode_members

    theirs = {node.node_id: json.loads((node.data / "identity.json").read_text())["directory_id"] for node in made}
    for node in made:
        with stored(node) as txn:
            _addresses, directories = decode_members(read_meta(txn).engine_state)
        assert directories == theirs, node.node_id


@pytest.mark.timeout(900)
def test_engine_migration_round_trip_preserves_data(nodes: Nodes) -> None:
    """Same digest, same revisions, the same rows of history; indexes continue, writes go on, and a newcomer gets a
    stream. `migrate` is killed at its steps and the next run finishes the job.
    """
    made = nodes.start_cluster("node1", "node2", "node3", options=SETTINGS)
    before = change_engine(made, "sidecar")
    goes_on(made, before, "sidecar", "sidecar")
    (newcomer,) = nodes.make("node4")
    joins(newcomer, made, before, "sidecar")
    made.append(newcomer)

    before = change_engine(made, "pysyncobj")
    goes_on(made, before, "pysyncobj", "pysyncobj")
    (newcomer,) = nodes.make("node5")
    joins(newcomer, made, before, "pysyncobj")
    for node in (*made, newcomer):
        assert node.stop() == 0, node.output()
    check_directories([*made, newcomer])


@pytest.mark.timeout(600)
@pytest.mark.parametrize("engine", ["pysyncobj", "sidecar"])
def test_node_that_missed_the_engine_migration_is_refused_until_it_is_migrated(tmp_path: Path, engine: str) -> None:
    """A node that missed the seal cannot be migrated. Migrated nodes refuse one that was not, even under the same
    engine. It can still migrate later.
    """
    nodes = Nodes(tmp_path, engine)
    try:
        made = one, two, late = nodes.start_cluster("node1", "node2", "node3", options=SETTINGS)
        one.put("key", b"before")
        assert late.stop() == 0, late.output()
        sealed = raftkv("seal", "--config", one.config, "--yes")
        assert sealed.returncode == 0, sealed.stderr
        assert "node3: has the seal" not in sealed.stdout
        for node in (one, two):
            assert node.stop() == 0, node.output()
        words = ["--to", engine, "--yes"]
        for other in {"pysyncobj", "sidecar"} - {engine}:
            early = raftkv("migrate", "--config", late.config, "--to", other, "--yes")
            assert (early.returncode, "is not sealed" in early.stderr) == (3, True), early.stderr

        for node in made:
            node.start(wait=False)
        for node in made:
            node.wait_ready()
            wait_for(lambda node=node: node.status()["sealed"], f"{node.node_id} is sealed")
        for node in made:
            assert node.stop() == 0, node.output()
        for node in (one, two):
            done = raftkv("migrate", "--config", node.config, *words)
            assert done.returncode == 0, done.stderr
        for node in made:
            node.configure(options=SETTINGS)
            node.start(wait=False)
        for node in (one, two):
            node.wait_ready()
        late.wait_for_output("this cluster's epoch is not")
        wait_for(lambda: late.ready_status() == 503, "it serves what it can alone")
        one.put("key", b"after")
        assert late.request("GET", "/v1/kv/key?level=stale").body == b"before"
        assert late.stop() == 0, late.output()
        done = raftkv("migrate", "--config", late.config, *words)
        assert done.returncode == 0, done.stderr
        late.start()
        assert late.get("key") == b"after"
        late.put("key", b"later")
        assert two.get("key") == b"later"
    finally:
        nodes.close()
