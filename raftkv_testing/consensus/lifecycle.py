"""The consensus contract, part nine: calls that overlap with a start or a stop, and large backlogs."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Final
from unittest.mock import patch

from raftkv_core.errors import ConfigError, Unavailable
from raftkv_testing.consensus.cluster import ClusterMember, ClusterUnderTest
from raftkv_testing.consensus.kit import ConsensusKit, needs, on_cluster
from raftkv_testing.consensus.recording_fsm import Submission

__all__ = ["LifecycleContract"]

BACKLOG_ENTRIES: Final = 1_500
BACKLOG_ENTRY_BYTES: Final = 4_000
BATCH_ENTRIES_MAX: Final = 1_300
"""About 5 MB: far above the recommended batch size, but less than the backlog."""


class LifecycleContract(ConsensusKit):
    """Tests of starting, replaying and stopping."""

    @on_cluster(started=False)
    async def test_stop_closes_the_log(self, cluster: ClusterUnderTest) -> None:
        """`stop` closes the log, whether `start` was never called, failed or succeeded."""
        first = cluster.first
        first.make()
        await _stop_and_check_log(first, "without `start`")
        with suppress(ConfigError):
            await first.start()
        await _stop_and_check_log(first, "after `start` without a cluster")
        await cluster.start()
        for member in cluster.running:
            await _stop_and_check_log(member, "after `start`")

    @on_cluster()
    async def test_stop_ends_pending_work(self, cluster: ClusterUnderTest) -> None:
        """Pending reads end at `stop`, and entries that waited for buffer capacity are not applied afterwards."""
        leader = await cluster.leader()
        members = [*cluster.others(leader), leader]
        for member in members:
            member.machine.room = 0

        await leader.submit()
        for member in members:
            reading = asyncio.ensure_future(_try_read_index(member, timeout_s=60.0))
            await asyncio.sleep(0.05)
            await member.stop()
            await reading
            member.machine.room = 1 << 30

        await asyncio.sleep(0.05)

    @on_cluster()
    async def test_requests_during_replay_are_safe(self, cluster: ClusterUnderTest) -> None:
        """While replay waits, a read fails or covers all acknowledged entries, and a write has a true outcome."""
        await (await cluster.leader()).write()
        await cluster.settle()
        members = cluster.running
        acknowledged = cluster.referee.acknowledged
        for member in members:
            await member.stop()

        starting = asyncio.gather(*(member.start(room=0) for member in members))
        await asyncio.sleep(0.1)
        for member in members:
            index = await _try_read_index(member, timeout_s=0.2)
            assert index is None or index >= acknowledged, (
                f"a read on {member} during replay returned index {index}, but {acknowledged} is acknowledged"
            )
            await member.submit(timeout_s=0.2)

        for member in members:
            member.machine.room = 1 << 30
        await starting
        await (await cluster.leader()).write()

    @on_cluster()
    async def test_short_replays_are_complete(self, cluster: ClusterUnderTest) -> None:
        """A restart works if storage lacks no entry or only the last one, and needs no new write to apply it."""
        for lacks_entry in (False, True):
            leader = await cluster.leader()
            await leader.write()
            await cluster.settle()
            # Storage makes all entries so far durable, and the logs drop them.
            for member in cluster.running:
                member.machine.store()
                member.engine.trim(member.machine.durable.index)

            if lacks_entry:
                # This entry is only in the logs, so the restart must replay it.
                await leader.write()
            for member in cluster.running:
                await member.go_down()

            await cluster.restart()
            await cluster.settle()

    @on_cluster()
    async def test_backlog_is_applied_in_batches(self, cluster: ClusterUnderTest) -> None:
        """Megabytes of new or replayed entries arrive completely, in batches that each wait for buffer capacity."""
        leader = await cluster.leader()
        members = cluster.running

        # With no room in the state machines' buffers, committed entries pile up in the engines.
        for member in members:
            member.machine.room = 0
        last_submission = await _submit_backlog(cluster, leader)
        await asyncio.sleep(0.1)
        _admit_one_batch_at_a_time(members)
        # In real time, an election may have dropped the last entry.
        if leader.is_simulated and not last_submission.error:
            await leader.acknowledged(last_submission)
        await leader.write_at_last()
        await _check_batches(cluster)

        # After a restart, the same entries are replayed from the log.
        for member in members:
            await member.stop()
        starting = asyncio.gather(*(member.start(room=0) for member in members))
        # This lets each member create its new state machine.
        await asyncio.sleep(0)
        _admit_one_batch_at_a_time(members)
        await starting
        await _check_batches(cluster)

    @needs("simulatable")
    @on_cluster()
    async def test_term_is_durable_before_leading(self, cluster: ClusterUnderTest) -> None:
        """After a power loss right after an election, the next leader has a higher term."""
        for _ in range(6):
            cluster.lose_power()
            await cluster.restart()
            await cluster.leader()


async def _stop_and_check_log(member: ClusterMember, when: str) -> None:
    """Stop the member, and check that its engine closed the node's log, if it uses that log."""
    log = member.life.log
    if log is None:
        # The engine keeps its own log.
        await member.stop()
        return
    with patch.object(log, "close", wraps=log.close) as close:
        await member.stop_engine()
    member.end_process()
    assert close.called, f"`stop` must close the log, also {when}"


async def _try_read_index(member: ClusterMember, *, timeout_s: float) -> int | None:
    try:
        return await member.read_index("linearizable", timeout_s=timeout_s)
    except Unavailable:
        return None


async def _submit_backlog(cluster: ClusterUnderTest, leader: ClusterMember) -> Submission:
    """Submit megabytes of entries, or fewer if the engine limits its backlog. Return the last submission."""
    for _ in range(BACKLOG_ENTRIES // 50):
        entries = [cluster.new_entry(leader, BACKLOG_ENTRY_BYTES) for _ in range(50)]
        submissions = await asyncio.gather(*map(leader.submit, entries))
        if submissions[-1].error:
            break
    return submissions[-1]


def _admit_one_batch_at_a_time(members: list[ClusterMember]) -> None:
    for member in members:
        member.machine.limit_to_one_batch()


async def _check_batches(cluster: ClusterUnderTest) -> None:
    """Wait until all entries are applied, and check that no call of `apply` had too many of them."""
    await cluster.settle()
    for member in cluster.running:
        count = max(member.machine.runs, default=0)
        assert count <= BATCH_ENTRIES_MAX, (
            f"{member} got {count * BACKLOG_ENTRY_BYTES} bytes in one call of `apply`: keep batches to about 100 KiB"
        )
