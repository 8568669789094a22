"""The consensus contract, part two: recovery from kills, power losses and disk errors, on simulated disks."""

from __future__ import annotations

import asyncio
from contextlib import suppress

from raftkv_core.errors import Unavailable
from raftkv_core.interfaces.consensus import Position
from raftkv_testing.consensus.cluster import ClusterMember, ClusterUnderTest, until
from raftkv_testing.consensus.kit import ConsensusKit, needs, on_cluster
from raftkv_testing.simulation.context import SEGMENT_BYTES

__all__ = ["DurabilityContract"]


class DurabilityContract(ConsensusKit):
    """Acknowledged entries are never lost."""

    @needs("simulatable")
    @on_cluster()
    async def test_only_synced_entries_are_handed_over(self, cluster: ClusterUnderTest) -> None:
        """While a node's disk does not respond, its state machine receives no new entries; afterwards it
        continues.
        """
        leader = await cluster.leader()
        await leader.write()
        await cluster.settle()
        for stalled in (leader, cluster.first):
            stalled.node.executor.stalled = True
            before = stalled.machine.applied
            submission = await leader.submit()
            await asyncio.sleep(0.05)
            assert stalled.machine.applied == before, (
                f"{stalled} applied {stalled.machine.applied} while its disk was stalled: only entries that this "
                "node's own log has synced may be applied"
            )
            stalled.node.executor.stalled = False
            await leader.acknowledged(submission)

        await cluster.settle()

    @needs("simulatable")
    @on_cluster(seeds=4)
    async def test_a_power_loss_loses_nothing_acknowledged(self, cluster: ClusterUnderTest) -> None:
        """All members lose power during writes; any majority then has every acknowledged entry."""
        await _lose_power_during_writes(cluster)

    @needs("simulatable")
    @on_cluster(base=Position(50, 4))
    async def test_power_loss_after_a_change_of_engine_loses_nothing(self, cluster: ClusterUnderTest) -> None:
        """A log that starts after existing data keeps every acknowledged entry through power losses."""
        await _lose_power_during_writes(cluster)

    @needs("simulatable")
    @on_cluster()
    async def test_stalled_disks_commit_nothing(self, cluster: ClusterUnderTest) -> None:
        """While no disk responds, requests and `stop` end in time with true outcomes, and nothing is committed."""
        leader = await cluster.leader()
        await leader.write()
        await cluster.settle()
        last_index = leader.engine.status().last_index
        for member in cluster.running:
            member.node.executor.stalled = True

        # Submissions alternate between the engine's two paths. Four try each, also behind an unsynced entry.
        for _ in range(4):
            await leader.submit(timeout_s=0.02)
        with suppress(Unavailable):
            await leader.read_index("linearizable", timeout_s=0.02)

        assert leader.engine.status().commit_index <= last_index, "`commit_index` must not count unsynced entries"
        for status in leader.engine.member_statuses():
            assert (status.match_index or 0) <= last_index, "`match_index` must not count unsynced entries"
            assert (status.lag or 0) >= 0, f"a lag is negative: {status}"

        for member in cluster.running:
            member.node.executor.stalled = False
        await leader.write_at_last()
        await cluster.settle()

        # `stop` must also return in time while an entry waits for the stalled disk.
        leader.node.executor.stalled = True
        await leader.submit(timeout_s=0.02)
        await leader.stop()

    @needs("simulatable")
    @on_cluster()
    async def test_backlog_excludes_unsynced_entries(self, cluster: ClusterUnderTest) -> None:
        """When a full buffer has capacity again, the synced entries are applied, but not the unsynced ones."""
        leader = await cluster.leader()
        await leader.write()
        await cluster.settle()

        # The first entry is synced, but waits, because the state machines have no room for it.
        for member in cluster.running:
            member.machine.room = 0
        await leader.submit(timeout_s=0.1)
        await asyncio.sleep(0.1)

        # The second entry is never synced, because the disks stall.
        for member in cluster.running:
            member.node.executor.stalled = True
        await leader.submit(timeout_s=0.02)
        await asyncio.sleep(0.02)

        # The referee fails the test if a state machine now gets the unsynced entry too.
        for member in cluster.running:
            member.machine.room = 1 << 30
        await asyncio.sleep(0.02)
        cluster.referee.check()

        for member in cluster.running:
            member.node.executor.stalled = False
        await leader.write_at_last()

    @needs("simulatable")
    @on_cluster()
    async def test_trim_keeps_the_next_entry(self, cluster: ClusterUnderTest) -> None:
        """`trim` keeps the entry after its index, even if that entry ends a segment of the log."""
        leader = await cluster.leader()
        for _ in range(3):
            leader.machine.store()
            for _ in range(3):
                await leader.acknowledged(await leader.submit(cluster.new_entry(leader, SEGMENT_BYTES)))
            await cluster.settle()
            leader.engine.trim(leader.machine.durable.index)
            await leader.write()
            await asyncio.sleep(0.05)
            _assert_log_reaches_storage(leader)

    @needs("simulatable")
    @on_cluster()
    async def test_a_kill_loses_nothing_acknowledged(self, cluster: ClusterUnderTest) -> None:
        """All processes are killed during writes; every acknowledged entry returns at the same position."""
        for _ in range(3):
            await _keep_busy(cluster, 10)
            for member in cluster.running:
                member.kill()
            await cluster.restart()
            await cluster.leader()
            await cluster.settle()

    @needs("simulatable")
    @on_cluster()
    async def test_a_crash_at_any_disk_operation_loses_nothing(self, cluster: ClusterUnderTest) -> None:
        """The leader's machine crashes before, during or after any disk operation, and restarts."""
        for step in range(16):
            leader = await cluster.leader()
            leader.node.disk.crash_at = leader.node.disk.calls + step
            while leader.running:
                with suppress(Unavailable):
                    await leader.submit(cluster.new_entry(leader, 900), timeout_s=0.5)
                await asyncio.sleep(0.001)
            await leader.start()
            await cluster.leader()
            await cluster.settle()
            cluster.referee.check()

    @on_cluster()
    async def test_trimming_keeps_what_the_machine_needs(self, cluster: ClusterUnderTest) -> None:
        """Neither `trim` nor the engine removes entries above `machine.durable`, which the next replay needs."""
        leader = await cluster.leader()
        for number in range(120):
            await leader.submit(cluster.new_entry(leader, 1_000))
            if number % 10 == 0:
                # Unlike `submit`, this waits until the entry is applied.
                await leader.write()
            if number in (20, 60):
                # Storage becomes durable twice. All later entries exist only in the log, and must stay there.
                await cluster.settle()
                for member in cluster.members.values():
                    member.machine.store()
                    member.engine.trim(member.machine.durable.index)

        await leader.write()
        await cluster.settle()
        for member in cluster.members.values():
            _assert_log_reaches_storage(member)

        for member in cluster.running:
            await member.go_down()
        await cluster.restart()
        await cluster.leader()
        await cluster.settle()

    @needs("simulatable")
    @on_cluster()
    async def test_a_failed_disk_is_fatal(self, cluster: ClusterUnderTest) -> None:
        """A disk error stops the node through `fatal`; it passes on no entry that it could not sync."""
        leader = await cluster.leader()
        await _fails(cluster, leader)
        others = cluster.others(await cluster.leader())
        for follower in others[:1]:
            await _fails(cluster, follower)
        await cluster.settle()


async def _lose_power_during_writes(cluster: ClusterUnderTest) -> None:
    """Three times, cut all power during writes, and restart a random majority before the other members."""
    choice = cluster.simulation.random
    for _ in range(3):
        await _keep_busy(cluster, choice.randrange(1, 30))
        cluster.lose_power()
        members = list(cluster.members.values())
        choice.shuffle(members)
        majority = members[: len(members) // 2 + 1]
        await cluster.restart(majority)
        await majority[0].write_at_last()
        await cluster.restart()
        await cluster.leader()
        await cluster.settle()
        cluster.referee.check()


def _assert_log_reaches_storage(member: ClusterMember) -> None:
    log = member.life.log
    durable = member.machine.durable.index
    assert log is None or log.base.index <= durable, (
        f"the log of {member} begins after {log.base.index}, but its machine is durable up to {durable} only"
        ": a log is never trimmed beyond `durable`"
    )


async def _fails(cluster: ClusterUnderTest, failing: ClusterMember) -> None:
    """Let a member's disk fail during writes, then restart it with a working disk."""
    failing.node.disk.fail("sync", 1_000)
    calls = [asyncio.ensure_future(member.submit(timeout_s=1.0)) for member in cluster.running]
    await until(
        lambda: failing.machine.faults,
        lambda: f"the disk of {failing} failed, but `machine.fatal` was not called: a node that cannot write stops",
    )
    await asyncio.sleep(0.5)
    cluster.referee.check()
    await failing.stop()
    await asyncio.gather(*calls)
    failing.node.disk.kill()
    await failing.start()
    await (await cluster.leader()).write()


async def _keep_busy(cluster: ClusterUnderTest, entry_count: int) -> None:
    """Write on random members until `entry_count` more entries are applied, and leave further writes in flight."""
    choice = cluster.simulation.random
    wanted_total = len(cluster.referee.commands) + entry_count

    async def write() -> None:
        member = choice.choice(cluster.running)
        await member.submit(cluster.new_entry(member, choice.choice((10, 700, 5_000))))

    while len(cluster.referee.commands) < wanted_total:
        writes = [asyncio.ensure_future(write()) for _ in range(choice.randrange(1, 8))]
        await asyncio.sleep(choice.uniform(0, 0.002))
        should_commit_to_storage = choice.random() < 0.1
        if should_commit_to_storage:
            for member in cluster.running:
                member.machine.store()
        # The other half of the time, the next writes overlap with these.
        if choice.random() < 0.5:
            await asyncio.wait(writes)
