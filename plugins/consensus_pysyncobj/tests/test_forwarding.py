"""What a follower reports about a write that it forwarded to a leader that is gone: the only term in which it can
still be applied, and without delay."""

from __future__ import annotations

import asyncio

from raftkv_consensus_pysyncobj.plugin import PYSYNCOBJ
from raftkv_consensus_pysyncobj.pysyncobj_consensus import PySyncObjConsensus

from raftkv_core.errors import NotApplied
from raftkv_core.interfaces.consensus import Position
from raftkv_testing.consensus.cluster import ClusterUnderTest
from raftkv_testing.consensus.kit import ConsensusKit, on_cluster

PATIENCE_S = 120.0
SOON_S = 5.0


class TestForwarding(ConsensusKit):
    """Three members on a simulated network; a follower forwards writes with a long deadline."""

    plugin = PYSYNCOBJ

    @on_cluster(seeds=3)
    async def test_forwarded_write_is_never_appended_in_a_later_term(self, cluster: ClusterUnderTest) -> None:
        """A leader that was cut off receives the write only when another one leads. The follower does not wait until
        the deadline: the next leader's first entry shows that the write is lost."""
        leader = await cluster.leader()
        follower, _other = cluster.others(leader)
        await follower.write()
        term = follower.engine.status().term
        cluster.network.isolate(leader.node_id)
        lost = await asyncio.wait_for(follower.submit(timeout_s=PATIENCE_S), SOON_S)
        assert lost.position == Position(0, term)
        await cluster.until(lambda: follower.engine.status().leader, lambda: "nobody else leads")
        cluster.network.heal()
        await follower.write_at_last()
        await cluster.settle()
        assert lost.applied is None

    @on_cluster(seeds=3)
    async def test_write_replicated_by_a_dead_leader_is_applied_once(self, cluster: ClusterUnderTest) -> None:
        """The leader took the write, one follower has the entry, and the answer was lost: only applying it settles
        the outcome."""
        leader = await cluster.leader()
        follower, other = cluster.others(leader)
        await follower.write()
        cluster.network.cut(leader.node_id, follower.node_id)
        passed_on = asyncio.ensure_future(follower.submit(timeout_s=PATIENCE_S))
        before = other.engine.status().last_index
        await cluster.until(lambda: other.engine.status().last_index > before, lambda: "the leader passes it on")
        leader.kill()
        cluster.network.heal()
        submission = await asyncio.wait_for(passed_on, SOON_S)
        await cluster.until(lambda: submission.applied, lambda: f"{other} has it and leads, so it is applied")

    @on_cluster(seeds=3)
    async def test_expired_write_is_not_forwarded(self, cluster: ClusterUnderTest) -> None:
        """A follower waits for a leader while its machine is suspended for long. By then the client may have written
        a newer value elsewhere."""
        leader = await cluster.leader()
        follower, _other = cluster.others(leader)
        await follower.write()
        cluster.network.isolate(follower.node_id)
        await cluster.until(lambda: not follower.engine.status().leader, lambda: "the follower knows no leader")
        waiting = asyncio.ensure_future(follower.submit(timeout_s=1.0))
        await asyncio.sleep(0.1)
        follower.node.clock.freeze()
        cluster.network.heal()
        await asyncio.sleep(SOON_S)
        follower.node.clock.thaw(suspended=True)
        late = await waiting
        assert isinstance(late.error, NotApplied)
        await follower.write_at_last()
        await cluster.settle()
        assert late.applied is None

    @on_cluster(seeds=3)
    async def test_read_is_retried_at_the_next_leader(self, cluster: ClusterUnderTest) -> None:
        """The leader that got the read is cut off. The next one answers it within the deadline."""
        leader = await cluster.leader()
        follower, _other = cluster.others(leader)
        written = await follower.write()
        assert written.applied is not None
        cluster.network.isolate(leader.node_id)
        index = await asyncio.wait_for(follower.read_index("linearizable", timeout_s=PATIENCE_S), SOON_S)
        assert index >= written.applied.index
        cluster.network.heal()

    @on_cluster()
    async def test_request_ids_differ_after_a_restart(self, cluster: ClusterUnderTest) -> None:
        """Request numbers differ after a restart, so a late answer to an earlier process matches no request."""
        follower = cluster.others(await cluster.leader())[0]
        assert isinstance(follower.engine, PySyncObjConsensus)
        numbers = {next(follower.engine._ids) for _ in range(100)}
        follower.kill()
        await follower.start()
        assert isinstance(follower.engine, PySyncObjConsensus)
        assert not numbers & {next(follower.engine._ids) for _ in range(100)}
