"""The consensus contract, part three: the guarantees of reads at each level."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from itertools import permutations
from typing import Final

from raftkv_core.errors import Unavailable
from raftkv_core.interfaces.consensus import Level
from raftkv_testing.consensus.cluster import SHORT_TIMEOUTS_S, ClusterMember, ClusterUnderTest
from raftkv_testing.consensus.kit import ConsensusKit, needs, on_cluster

__all__ = ["ReadsContract"]

FAILOVER_S: Final = 5.0
"""Simulated seconds in which the other members elect a leader and write."""


class ReadsContract(ConsensusKit):
    """Tests of read consistency.

    `ClusterMember.read` checks that each read sees all writes acknowledged before it.
    """

    @needs("linearizable_reads")
    @on_cluster()
    async def test_a_read_sees_what_was_acknowledged(self, cluster: ClusterUnderTest) -> None:
        """On any member, a read sees every write acknowledged and every state read before."""
        await _write_and_read(self, cluster, "linearizable")

    @needs("linearizable_reads")
    @on_cluster()
    async def test_overlapping_reads_see_acknowledged_writes(self, cluster: ClusterUnderTest) -> None:
        """A read sees a write that was acknowledged while an earlier read was still in flight."""
        await _overlap_reads_and_writes(cluster, "linearizable")

    @needs("lease_reads")
    @on_cluster()
    async def test_overlapping_lease_reads_see_acknowledged_writes(self, cluster: ClusterUnderTest) -> None:
        """A lease read sees a write that was acknowledged while an earlier read was still in flight."""
        await _overlap_reads_and_writes(cluster, "lease")

    @needs("linearizable_reads")
    @on_cluster(started=False)
    async def test_reads_work_right_after_an_election_without_writes(self, cluster: ClusterUnderTest) -> None:
        """A new leader that has written nothing can serve reads on every member."""
        await cluster.start(written=False)
        await _read_everywhere(cluster, "linearizable")
        await (await cluster.leader()).write()
        for _ in range(2):
            for member in cluster.members.values():
                await member.stop()
            await cluster.restart()
            await cluster.leader()
            await _read_everywhere(cluster, "linearizable")

    @needs("linearizable_reads", "replicated")
    @on_cluster()
    async def test_a_read_that_times_out_is_not_served_locally(self, cluster: ClusterUnderTest) -> None:
        """Whenever the deadline passes, a lagging member raises Unavailable instead of returning its own index."""
        leader = await cluster.leader()
        lagging = cluster.others(leader)[0]
        room = lagging.machine.room
        lagging.machine.room = 0
        await leader.write()
        acknowledged = cluster.referee.acknowledged
        for timeout_s in SHORT_TIMEOUTS_S:
            with suppress(Unavailable):
                index = await lagging.read_index("linearizable", timeout_s=timeout_s)
                assert index >= acknowledged, (
                    f"a read with a timeout of {timeout_s:g} s missed an acknowledged write: raise Unavailable"
                )

        lagging.machine.room = room

    @needs("linearizable_reads", "replicated")
    @on_cluster()
    async def test_a_read_after_a_failover_sees_what_was_acknowledged(self, cluster: ClusterUnderTest) -> None:
        """After the leader dies, its successor's first reads see all acknowledged writes, even without new writes."""
        for _ in range(3):
            leader = await cluster.leader()
            survivors = cluster.others(leader)
            for one, other in permutations(survivors, 2):
                cluster.slow_link(one, other, (0.01, 0.02))

            await leader.write()
            await leader.go_down(loses_power=False)
            electing = asyncio.ensure_future(cluster.leader())
            await asyncio.gather(*(_read_until(electing, survivor) for survivor in survivors))
            await _read_everywhere(cluster, "linearizable")
            cluster.heal()
            await leader.start()

    @needs("linearizable_reads", "replicated", "simulatable")
    @on_cluster()
    async def test_a_leader_without_a_quorum_serves_no_read(self, cluster: ClusterUnderTest) -> None:
        """Reads on an isolated leader fail with Unavailable in time, because the others may acknowledge new
        writes."""
        old = await cluster.leader()
        await old.write()
        await cluster.settle()
        cluster.network.isolate(old.node_id)
        try:
            index = await old.read_index("linearizable", timeout_s=1.0)
        except Unavailable:
            pass
        else:
            raise AssertionError(f"a linearizable read without a quorum must raise Unavailable; got index {index}")

        await _stays_fresh(cluster, old, "linearizable")

    @needs("lease_reads")
    @on_cluster()
    async def test_a_lease_read_sees_what_was_acknowledged(self, cluster: ClusterUnderTest) -> None:
        """On any member, a lease read sees every write acknowledged and every state read before."""
        await _write_and_read(self, cluster, "lease")

    @needs("lease_reads", "replicated", "simulatable")
    @on_cluster(seeds=2)
    async def test_a_lease_is_over_before_another_leads(self, cluster: ClusterUnderTest) -> None:
        """A leader that is cut off in one or both directions never serves a lease read that misses a newer write."""
        for cut_off in (_cut_both_ways, _cut_incoming, _cut_outgoing):
            old = await cluster.leader()
            await old.write()
            cut_off(cluster, old)
            await _stays_fresh(cluster, old, "lease")
            cluster.network.heal()
            await cluster.leader()

    @needs("lease_reads", "replicated", "simulatable")
    @on_cluster()
    async def test_a_lease_ends_while_its_holder_does_not_run(self, cluster: ClusterUnderTest) -> None:
        """A leader that was frozen while another was elected notices it at its first lease read."""
        for suspended in (False, True):
            old = await cluster.leader()
            await old.write()
            await old.read("lease")
            old.node.clock.freeze()
            await (await cluster.leader(cluster.others(old))).write()
            old.node.clock.thaw(suspended=suspended)
            with suppress(Unavailable):
                await old.read("lease", timeout_s=1.0)
            await cluster.leader()

    @needs("lease_reads", "replicated", "simulatable")
    @on_cluster(seeds=3)
    async def test_a_restarted_voter_respects_the_lease(self, cluster: ClusterUnderTest) -> None:
        """Voters that restarted and forgot the leader elect no other one while its lease may still be valid."""
        old = await cluster.leader()
        await old.write()
        cluster.network.isolate(old.node_id)
        for member in cluster.others(old):
            member.power_loss()
        await cluster.restart()
        await _stays_fresh(cluster, old, "lease")


async def _write_and_read(kit: ConsensusKit, cluster: ClusterUnderTest, level: Level) -> None:
    """Check that every member reads the writes of every member, first in turn and then concurrently.

    `read` itself fails the test if it misses an acknowledged write.
    """
    if "simulatable" in kit.capabilities():
        leader = await cluster.leader()
        followers = cluster.others(leader)
        if followers:
            # This follower learns of commits late, so a read from its local state alone would be stale.
            cluster.network.slow(leader.node_id, followers[0].node_id, (0.01, 0.02))
    for writer in cluster.members.values():
        for reader in cluster.members.values():
            await writer.write()
            await reader.read(level)
    await asyncio.gather(*(member.write() for member in cluster.members.values() for _ in range(5)))
    await asyncio.gather(*(member.read(level) for member in cluster.members.values() for _ in range(5)))


async def _overlap_reads_and_writes(cluster: ClusterUnderTest, level: Level) -> None:
    """Write from several tasks. Each acknowledgement starts a read on every member, which no write waits for."""
    leader = await cluster.leader()
    for follower in cluster.others(leader)[:1]:
        cluster.slow_link(leader, follower, (0.02, 0.03))

    reads: list[asyncio.Future[None]] = []

    async def read(member: ClusterMember) -> None:
        with suppress(Unavailable):
            await member.read(level)

    async def write(pause_s: float) -> None:
        for _ in range(10):
            await asyncio.sleep(pause_s)
            await leader.write()
            reads.extend(asyncio.ensure_future(read(member)) for member in cluster.running)

    await asyncio.gather(*map(write, (0.0, 0.000_3, 0.002)))
    await asyncio.gather(*reads)


async def _read_until(event: asyncio.Future[ClusterMember], member: ClusterMember) -> None:
    """Read on `member` until the election `event` ends. Each read must fail or see all acknowledged writes."""
    while not event.done():
        with suppress(Unavailable):
            await member.read("linearizable", timeout_s=0.1)
        await asyncio.sleep(0.001)
    await event


async def _read_everywhere(cluster: ClusterUnderTest, level: Level) -> None:
    for member in cluster.running:
        try:
            await member.read(level)
        except Unavailable as error:
            raise AssertionError(
                f"a {level} read on {member} raised {error!r}, though a leader is known and a quorum runs: reads "
                "must work right after an election, with nothing written in the new term"
            ) from error


async def _stays_fresh(cluster: ClusterUnderTest, old: ClusterMember, level: Level) -> None:
    """Check that the former leader `old` serves no stale read while the other members elect a leader and write."""
    others = cluster.others(old)
    end = asyncio.get_running_loop().time() + FAILOVER_S
    enough = len(cluster.referee.commands) + 20

    def should_continue() -> bool:
        return asyncio.get_running_loop().time() < end and len(cluster.referee.commands) < enough

    async def write(member: ClusterMember) -> None:
        while should_continue():
            await member.submit(timeout_s=0.5)
            await asyncio.sleep(0.01)

    async def read() -> None:
        while should_continue():
            with suppress(Unavailable):
                await old.read(level, timeout_s=0.1)
            await asyncio.sleep(0.004)

    await asyncio.gather(read(), *(write(member) for member in others))


def _cut_both_ways(cluster: ClusterUnderTest, old: ClusterMember) -> None:
    cluster.network.isolate(old.node_id)


def _cut_incoming(cluster: ClusterUnderTest, old: ClusterMember) -> None:
    for member in cluster.others(old):
        cluster.network.cut(member.node_id, old.node_id)


def _cut_outgoing(cluster: ClusterUnderTest, old: ClusterMember) -> None:
    for member in cluster.others(old):
        cluster.network.cut(old.node_id, member.node_id)
