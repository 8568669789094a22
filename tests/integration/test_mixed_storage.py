"""Nodes with different storage engines, including a third-party one, hold the same data under load, through
kills, and after streams from each engine to the next."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from pathlib import Path

import pytest

from raftkv_testing.deployment import wait_for
from tests.integration.members import compare, lead
from tests.robustness.invariants import rows
from tests.robustness.load import Ledger, Load
from tests.support.cluster import PATIENCE_S, PATIENT, ClusterNode, Nodes

pytestmark = [pytest.mark.sidecar, pytest.mark.long, pytest.mark.timeout(600)]

STORAGES = ("lmdb", "memory", "sqlite")
COMPARED_EVERY = 1_024
"""Entries between two comparisons of the members' digests."""


@pytest.fixture(params=["pysyncobj", "sidecar"])
def nodes(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Nodes]:
    made = Nodes(tmp_path, request.param)
    yield made
    made.close()


@pytest.fixture
def members(nodes: Nodes) -> list[ClusterNode]:
    """Three nodes, each with a different storage engine."""
    made = [node for storage in STORAGES for node in nodes.make(storage, storage=storage)]
    for node in made:
        node.configure(nodes.addresses(), bootstrap=node is made[0], options=PATIENT)
        node.start(wait=False)
    for node in made:
        node.wait_ready(PATIENCE_S)
    assert [node.status()["storage"] for node in made] == list(STORAGES)
    return made


def applied_all(node: ClusterNode, others: Sequence[ClusterNode]) -> None:
    """Wait until the node has applied everything that the others have committed by now."""
    wanted = max(other.status()["commit_index"] for other in others)
    wait_for(lambda: node.status()["applied_index"] >= wanted, f"{node.node_id} has caught up", PATIENCE_S)


def unharmed(ledger: Ledger, members: Sequence[ClusterNode]) -> None:
    """Check that every storage has all acknowledged writes and no refused ones."""
    assert ledger.acknowledged > COMPARED_EVERY
    for node in members:
        assert ledger.faults(rows(node)) == [], node.node_id


@pytest.mark.long
def test_members_with_different_storage_engines_agree_after_kills(members: list[ClusterNode]) -> None:
    """A follower of each engine is killed with all its processes and comes back, while clients write at all
    nodes. The members' digests keep agreeing."""
    with ExitStack() as stack:
        loads = [stack.enter_context(Load(node, node.node_id, clients=1)) for node in members]
        for number, victim in enumerate(members):
            leader, third = members[number - 1], members[number - 2]
            lead(leader)
            loads[number].wait_for(100)
            victim.kill_all()
            for other in (number - 1, number - 2):
                loads[other].wait_for(100)
            victim.start(wait=False)
            victim.wait_ready(PATIENCE_S)
            applied_all(victim, [leader, third])
            loads[number].wait_for(100)
        since = max(node.status()["applied_index"] for node in members)
        for node in members:
            wait_for(
                lambda node=node: node.status()["figures"]["digests"]["agreed_index"] > since,
                f"{node.node_id} hears that all agree",
                2 * PATIENCE_S,
            )
    compare(members)
    ledger = Ledger()
    for load in loads:
        ledger.add(load.ledger)
    unharmed(ledger, members)


def test_snapshot_transfers_between_any_storage_engines(nodes: Nodes, members: list[ClusterNode]) -> None:
    """While clients write, a leader on each engine streams its store to a new member on the next, which serves it."""
    with Load(members[0], clients=8) as load:
        load.wait_for(COMPARED_EVERY, 240.0)
        for leader, storage in zip(members, [*STORAGES[1:], STORAGES[0]], strict=True):
            lead(leader)
            (newcomer,) = nodes.make(f"{storage}-of-{leader.storage}", storage=storage)
            newcomer.configure(join=leader.management, options=PATIENT)
            newcomer.start(wait=False)
            newcomer.wait_ready(PATIENCE_S)
            assert newcomer.status()["storage"] == storage
            assert newcomer.status()["figures"]["consensus"]["streams_installed"] == 1
            assert leader.status()["role"] == "leader"
            load.wait_for(100)
            applied_all(newcomer, members)
    everybody = list(nodes.all.values())
    compare(everybody)
    unharmed(load.ledger, everybody)
