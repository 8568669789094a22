"""The consensus contract, part seven: a member catches up however long that takes, if it outpaces the writes."""

from __future__ import annotations

import asyncio
from typing import Final

from raftkv_testing.consensus.cluster import ClusterMember, ClusterUnderTest
from raftkv_testing.consensus.kit import ConsensusKit, needs, on_cluster

__all__ = ["CopiesContract"]

THIN_RATE_BYTES: Final = 125_000
"""The bandwidth of the slow link, in bytes per second: 1 Mbit/s."""
SIMULATED_COPY_S: Final = 700.0
"""The duration of the simulated snapshot transfer: longer than the default timeout for adding a member."""
REAL_COPY_S: Final = 8.0


class CopiesContract(ConsensusKit):
    """Tests of catch-up over slow links, and of snapshots that take longer than every timeout."""

    @needs("replicated", "simulatable")
    @on_cluster()
    async def test_a_member_catches_up_over_a_thin_link(self, cluster: ClusterUnderTest) -> None:
        """Over a slow link, catch-up from the log or by snapshot takes at most three times the pure transfer time."""
        for is_trimmed in (False, True):
            lagging = cluster.others(await cluster.leader())[0]
            lagging.power_loss()
            leader = await cluster.leader()
            for _ in range(2):
                await leader.acknowledged(await leader.submit(cluster.new_entry(leader, 1_500_000)))

            await cluster.settle()
            if is_trimmed:
                # Without the entries in the log, the lagging member needs a snapshot.
                _trim(cluster)

            for other in cluster.others(lagging):
                cluster.network.throttle(other.node_id, lagging.node_id, THIN_RATE_BYTES)
            needed_s = sum(len(entry.data) for entry in leader.machine.commands) / THIN_RATE_BYTES
            await lagging.start()
            for _second in range(round(3 * needed_s)):
                if lagging.machine.applied >= leader.machine.applied:
                    break
                await asyncio.sleep(1.0)

            assert lagging.machine.applied >= leader.machine.applied, (
                f"after three times the {needed_s:.0f} s that 1 Mbit/s needs, {lagging.where()}: a message that is "
                "still arriving must not time out"
            )
            cluster.network.heal()

    @needs("membership")
    @on_cluster()
    async def test_a_snapshot_may_outlast_every_timeout(self, cluster: ClusterUnderTest) -> None:
        """During a very slow snapshot, writes continue, and the log retains the later entries despite trim
        requests.
        """
        leader = await cluster.leader()
        copy_s = SIMULATED_COPY_S if leader.is_simulated else REAL_COPY_S
        # Real connections have buffers, which would swallow a small snapshot however slowly it is read.
        size = 3_000 if leader.is_simulated else 1_000_000
        for _ in range(3):
            await leader.acknowledged(await leader.submit(cluster.new_entry(leader, size)))

        for each in cluster.running:
            each.machine.snapshot_s = copy_s
        newcomer, member = cluster.add()
        await newcomer.start()
        adding = asyncio.ensure_future(leader.engine.add_member(member, 1.5 * copy_s + 60))
        try:
            # While the snapshot is under way, keep writing, and keep asking the others to trim their logs.
            while True:
                done, _pending = await asyncio.wait((adding,), timeout=copy_s / 40)
                if done:
                    break
                await leader.write()
                _trim(cluster, but=newcomer)
        finally:
            adding.cancel()

        assert adding.exception() is None, (
            f"a member was not added with a snapshot that takes {copy_s:g} s: {adding.exception()!r}; a snapshot "
            "that advances has no time limit, and the entries after it must stay"
        )
        await newcomer.write()


def _trim(cluster: ClusterUnderTest, but: ClusterMember | None = None) -> None:
    for member in cluster.running:
        if member is not but:
            member.machine.store()
            member.engine.trim(member.machine.durable.index)
