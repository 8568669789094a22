"""Behaviour specific to the solo engine. test_contract.py tests the contract."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

import pytest
from raftkv_consensus_solo.plugin import SOLO

from raftkv_core.errors import ConfigError, InvalidRequest
from raftkv_core.interfaces.consensus import Member, Position
from raftkv_testing.consensus import ClusterMember, ClusterUnderTest, ConsensusKit, until


class Kit(ConsensusKit):
    plugin = SOLO


def run(work: Callable[[ClusterUnderTest, ClusterMember], Awaitable[None]], *, started: bool = True) -> None:
    """Run `work` on a simulated node."""
    Kit().run(lambda cluster: work(cluster, cluster.first), started=started)


async def submit_many(cluster: ClusterUnderTest, solo: ClusterMember, count: int, size: int = 10) -> None:
    for _ in range(count):
        await solo.submit(cluster.new_entry(solo, size))


def test_solo_node_assigns_a_log_position_before_fsync_but_applies_the_entry_after_it() -> None:
    """Solo needs no election and contacts no peer; only the outcome waits for the disk."""

    async def work(cluster: ClusterUnderTest, solo: ClusterMember) -> None:
        assert solo.leads
        solo.node.executor.stalled = True
        submission = await solo.submit()
        assert submission.position == Position(1, solo.engine.status().term)
        assert solo.machine.applied == Position(0, 0)
        assert await solo.engine.read_index("linearizable", 1.0) == 0
        solo.node.executor.stalled = False
        await solo.acknowledged(submission)
        for level in ("linearizable", "lease"):
            assert await solo.engine.read_index(level, 1.0) == 1  # type: ignore[arg-type]

    run(work)


def test_entries_that_share_an_fsync_are_applied_as_one_batch() -> None:
    """Entries that arrive while the disk is busy share the next sync."""

    async def work(cluster: ClusterUnderTest, solo: ClusterMember) -> None:
        solo.node.executor.stalled = True
        await submit_many(cluster, solo, 5)
        solo.node.executor.stalled = False
        await solo.has_applied(5)
        assert solo.machine.runs == [5]

    run(work)


def test_large_batches_of_entries_are_applied_in_chunks() -> None:
    """The event loop serves other tasks between the chunks, also during replay."""

    async def work(cluster: ClusterUnderTest, solo: ClusterMember) -> None:
        solo.node.executor.stalled = True
        await submit_many(cluster, solo, 8, 100_000)
        solo.node.executor.stalled = False
        await solo.has_applied(8)
        assert max(solo.machine.runs) <= 3
        solo.kill()
        await solo.start()
        assert len(solo.machine.handed) == 8
        assert max(solo.machine.runs) <= 3

    run(work)


def test_start_with_an_empty_log_fails_without_bootstrap() -> None:
    """The error says how to bootstrap. A second bootstrap does nothing, and a second member is refused."""

    async def work(cluster: ClusterUnderTest, solo: ClusterMember) -> None:
        solo.make()
        with pytest.raises(ConfigError, match=r"node\.bootstrap = true"):
            await solo.engine.start(solo.machine)
        with pytest.raises(ConfigError, match="node2"):
            await solo.engine.bootstrap([*cluster.configured, Member("node2", "h:1")], Position(0, 0))
        await solo.engine.bootstrap(cluster.configured, Position(0, 0))
        term = solo.engine.status().term
        await solo.engine.bootstrap(cluster.configured, Position(0, 0))
        assert solo.engine.status().term == term

    run(work, started=False)


def test_trim_removes_old_log_segments() -> None:
    """A trim removes the whole segments below its index."""

    async def work(cluster: ClusterUnderTest, solo: ClusterMember) -> None:
        for _ in range(30):
            await solo.acknowledged(await solo.submit(cluster.new_entry(solo, 5_000)))
        solo.machine.store()
        solo.engine.trim(20)
        log = solo.life.log
        assert log is not None
        await until(lambda: 0 < log.base.index <= 20, lambda: f"the log still begins after {log.base}")

    run(work)


def test_stop_syncs_appended_entries_to_disk() -> None:
    """An appended entry survives a stop, although its client got no outcome."""

    async def work(cluster: ClusterUnderTest, solo: ClusterMember) -> None:
        submission = await solo.submit()
        await solo.stop()
        assert submission.applied is None
        solo.node.disk.power_loss()
        await solo.start()
        assert [entry.data for entry in solo.machine.handed] == [submission.data]

    run(work)


def test_add_member_is_refused_with_advice_to_use_a_cluster() -> None:
    """Solo is one node; the error explains how to get a cluster."""

    async def work(cluster: ClusterUnderTest, solo: ClusterMember) -> None:
        with pytest.raises(InvalidRequest, match="start a cluster on a replicated consensus, and restore a backup"):
            await solo.engine.add_member(Member("node2", "h:1"), 1.0)
        assert list(solo.engine.members()) == cluster.configured

    run(work)
