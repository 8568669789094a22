"""The consensus contract, part four: several members, with crashes and broken links."""

from __future__ import annotations

import asyncio
from contextlib import suppress

from raftkv_core.errors import NotApplied, OutcomeUnknown, RaftkvError
from raftkv_testing.consensus.cluster import SHORT_TIMEOUTS_S, ClusterUnderTest, until
from raftkv_testing.consensus.kit import ConsensusKit, needs, on_cluster

__all__ = ["ReplicationContract"]


class ReplicationContract(ConsensusKit):
    """Tests that every member applies the entries that a majority has committed, despite crashes and broken links."""

    @needs("replicated")
    @on_cluster()
    async def test_a_follower_forwards(self, cluster: ClusterUnderTest) -> None:
        """Every member accepts entries, whether or not it leads, and applies them itself."""
        leader = await cluster.leader()
        for follower in cluster.others(leader):
            for _ in range(5):
                await follower.write()
        await cluster.settle()

    @needs("replicated")
    @on_cluster()
    async def test_a_write_that_times_out_has_a_true_outcome(self, cluster: ClusterUnderTest) -> None:
        """Whenever the deadline passes, an entry that was reported as NotApplied is never applied."""
        for timeout_s in SHORT_TIMEOUTS_S:
            # Within one process, only a large entry is sure to take longer than the shortest timeout.
            size = 1_000_000 if timeout_s == SHORT_TIMEOUTS_S[0] else 10
            calls = [
                member.submit(cluster.new_entry(member, size), timeout_s=timeout_s) for member in cluster.running
            ]
            await asyncio.gather(*calls)
            await (await cluster.leader()).write_at_last()
            cluster.referee.check()

    @needs("replicated")
    @on_cluster()
    async def test_writes_on_the_last_running_member_have_true_outcomes(self, cluster: ClusterUnderTest) -> None:
        """With all other members down, writes end by their deadline, and their outcomes hold after a restart."""
        leader = await cluster.leader()
        for follower in cluster.others(leader):
            await follower.go_down()
        await asyncio.gather(*(leader.submit(timeout_s=0.3) for _ in range(4)))
        await cluster.restart()
        await leader.write_at_last()
        cluster.referee.check()

    @needs("replicated")
    @on_cluster()
    async def test_an_outdated_member_does_not_undo_writes(self, cluster: ClusterUnderTest) -> None:
        """A member misses writes, and restarts first while the leader stays down: no acknowledged entry is lost."""
        outdated = cluster.others(await cluster.leader())[0]
        await outdated.go_down()
        leader = await cluster.leader()
        await leader.write()
        for member in cluster.running:
            await member.go_down()
        await cluster.restart([outdated, *cluster.others(outdated, leader)])
        await outdated.write_at_last()
        await cluster.settle()

    @needs("replicated", "simulatable")
    @on_cluster()
    async def test_a_dropped_connection_does_not_apply_twice(self, cluster: ClusterUnderTest) -> None:
        """A forwarded entry arrives, but its response is lost and the connection breaks: it is applied at most
        once.
        """
        for pause_ms in (0, 1, 2, 3, 5, 10, 20, 50):
            leader = await cluster.leader()
            for follower in cluster.others(leader):
                cluster.network.cut(leader.node_id, follower.node_id)
                call = asyncio.ensure_future(follower.submit(timeout_s=2.0))
                await asyncio.sleep(pause_ms / 1_000)
                cluster.network.break_connections(leader.node_id, follower.node_id, deliver=True)
                cluster.network.heal()
                submission = await call
                assert submission.error is None or isinstance(submission.error, NotApplied | OutcomeUnknown)
                await cluster.leader()
                await follower.write_at_last()
                cluster.referee.check()

    @needs("replicated", "simulatable")
    @on_cluster()
    async def test_an_acknowledgement_waits_for_a_majority_of_disks(self, cluster: ClusterUnderTest) -> None:
        """While no follower's disk responds, the leader applies nothing, because its own copy is not a majority."""
        leader = await cluster.leader()
        await leader.write()
        await cluster.settle()
        for follower in cluster.others(leader):
            follower.node.executor.stalled = True

        submission = await leader.submit()
        await asyncio.sleep(0.05)
        assert submission.applied is None, (
            "an entry was applied while only the leader's disk had it: it is committed when a majority has synced "
            "it, so a follower must not acknowledge it earlier"
        )
        for follower in cluster.others(leader):
            follower.node.executor.stalled = False

        await leader.write_at_last()
        await cluster.settle()

    @needs("replicated")
    @on_cluster()
    async def test_the_acknowledged_survives_any_one_member(self, cluster: ClusterUnderTest) -> None:
        """Each member in turn goes down right after an acknowledgement; the others have the entry and continue."""
        for victim in (await cluster.leader(), *cluster.members.values()):
            await cluster.leader()
            for other in cluster.others(victim):
                cluster.slow_link(victim, other, (0.02, 0.03))

            await asyncio.gather(*(member.write() for member in cluster.running))
            await victim.write()
            await victim.go_down()
            cluster.heal()
            for member in cluster.running:
                await member.write_at_last()

            await cluster.settle()
            await victim.start()
            await (await cluster.leader()).write()
            await cluster.settle()

    @needs("replicated")
    @on_cluster(seeds=2)
    async def test_a_leader_that_dies_is_replaced(self, cluster: ClusterUnderTest) -> None:
        """The leader goes down during writes: the others elect a new one, all outcomes were correct, nothing is
        lost."""
        for _ in range(3):
            leader = await cluster.leader()
            calls = [
                asyncio.ensure_future(member.submit(timeout_s=2.0))
                for _ in range(10)
                for member in cluster.members.values()
            ]
            await asyncio.sleep(cluster.simulation.random.uniform(0, 0.003) if leader.is_simulated else 0.001)
            await leader.go_down(loses_power=False)
            await asyncio.gather(*calls)
            await (await cluster.leader()).write()
            await leader.start()
            await cluster.leader()
            await cluster.settle()
            cluster.referee.check()

    @needs("replicated", "simulatable")
    @on_cluster()
    async def test_a_member_that_lacks_entries_does_not_lead(self, cluster: ClusterUnderTest) -> None:
        """A member that missed acknowledged entries asks for votes first after the leader dies; the others refuse."""
        for _ in range(3):
            leader = await cluster.leader()
            lagging, *others = cluster.others(leader)
            cluster.network.isolate(lagging.node_id)
            for _ in range(3):
                await leader.write()

            leader.power_loss()
            # While the others are paused, the lagging member's election timer runs out first.
            for other in others:
                other.node.clock.freeze()

            cluster.network.heal()
            await asyncio.sleep(1.0)
            for other in others:
                other.node.clock.thaw()

            # If the lagging member has won, `settle` fails, because acknowledged entries are lost.
            await cluster.leader()
            await cluster.settle()
            await leader.start()
            await (await cluster.leader()).write()
            await cluster.settle()

    @needs("replicated", "simulatable")
    @on_cluster(seeds=2)
    async def test_a_leader_in_a_minority_acknowledges_nothing(self, cluster: ClusterUnderTest) -> None:
        """An isolated leader applies nothing new while the majority continues. After healing, all members agree."""
        old = await cluster.leader()
        await old.write()
        await cluster.settle()
        cluster.network.isolate(old.node_id)
        before = len(old.machine.commands)
        calls = [asyncio.ensure_future(old.submit(timeout_s=1.0)) for _ in range(5)]
        new = await cluster.leader(cluster.others(old))
        for _ in range(10):
            await new.write()

        await asyncio.gather(*calls)
        assert len(old.machine.commands) == before, (
            f"{old} applied entries while it was cut off from the majority: only what a majority has is applied"
        )
        cluster.network.heal()
        await (await cluster.leader()).write()
        await cluster.settle()

    @needs("replicated", "simulatable")
    @on_cluster()
    async def test_without_a_majority_requests_end_in_time(self, cluster: ClusterUnderTest) -> None:
        """With all links cut, nothing is acknowledged and every call ends by its timeout; after healing, writes
        work."""
        await (await cluster.leader()).write()
        await cluster.settle()
        applied = len(cluster.referee.commands)
        cluster.network.partition(*([node_id] for node_id in cluster.members))
        calls = [asyncio.ensure_future(m.submit(timeout_s=0.5)) for m in cluster.members.values() for _ in range(3)]
        await asyncio.gather(*calls)
        await asyncio.sleep(2.0)
        calls = [asyncio.ensure_future(m.submit(timeout_s=0.5)) for m in cluster.members.values() for _ in range(3)]
        await asyncio.gather(*calls)
        assert len(cluster.referee.commands) == applied, (
            "entries were applied while no two members could reach each other: an entry needs a majority"
        )
        cluster.network.heal()
        await (await cluster.leader()).write()

    @needs("replicated", "simulatable")
    @on_cluster()
    async def test_a_link_that_works_one_way_only(self, cluster: ClusterUnderTest) -> None:
        """If the leader cannot send, or cannot receive, writes soon work again, and nothing is lost."""
        for deaf in (True, False):
            leader = await cluster.leader()
            await leader.write()
            await cluster.settle()
            for member in cluster.others(leader):
                ends = (member.node_id, leader.node_id)
                cluster.network.cut(*(ends if deaf else reversed(ends)))

            calls = [asyncio.ensure_future(leader.submit(timeout_s=1.0)) for _ in range(3)]
            await cluster.others(leader)[0].write_at_last()
            await asyncio.gather(*calls)
            cluster.network.heal()
            await (await cluster.leader()).write()
            await cluster.settle()

    @needs("replicated")
    @on_cluster()
    async def test_a_member_that_was_away_catches_up(self, cluster: ClusterUnderTest) -> None:
        """A member that was down catches up, from the log or by snapshot, even after the others were told to trim."""
        away = cluster.others(await cluster.leader())[0]
        await away.go_down()
        leader = await cluster.leader()
        for _ in range(6):
            for _ in range(20):
                await leader.submit(cluster.new_entry(leader, 1_000))
            await leader.write()
            await cluster.settle()
            for member in cluster.running:
                member.machine.store()
                member.engine.trim(member.machine.durable.index)

        await away.start()
        await cluster.leader()
        await cluster.settle()
        assert away.machine.commands == leader.machine.commands, f"{away} caught up, but its state differs"
        await away.write()

    @needs("replicated")
    @on_cluster()
    async def test_members_stop_and_start_in_turn(self, cluster: ClusterUnderTest) -> None:
        """A rolling restart, with a transfer of leadership where possible, loses nothing."""
        for member in cluster.members.values():
            await member.stop(transfer=True)
            for other in cluster.running:
                await other.write_at_last()
            await member.start()
            await (await cluster.leader()).write()
            await cluster.settle()

    @needs("replicated")
    @on_cluster()
    async def test_a_faulty_member_never_leads(self, cluster: ClusterUnderTest) -> None:
        """After `refuse_to_lead`, a member transfers leadership and never leads again, but still votes."""
        faulty = await cluster.leader()
        faulty.engine.refuse_to_lead("its data differs")
        await until(
            lambda: not faulty.leads and any(other.leads for other in cluster.others(faulty)),
            lambda: f"{faulty} was told not to lead, and no other member leads: `refuse_to_lead` hands over",
        )
        leader = await cluster.leader()
        await leader.write()
        roles_before = len(faulty.machine.roles)
        with suppress(RaftkvError):
            await leader.engine.transfer_leadership(faulty.node_id, 1.0)

        holds = f"{faulty} leads, though it was told not to: `refuse_to_lead` holds for ever"
        leader = await cluster.leader()
        assert leader is not faulty, holds
        await cluster.settle()
        await leader.stop()
        [other] = cluster.others(faulty, leader)
        await other.write_at_last()
        await faulty.write_at_last()
        assert "leader" not in {role for role, _term, _leader in faulty.machine.roles[roles_before:]}, holds
