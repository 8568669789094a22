"""The consensus contract, part ten: methods that have a default. The defaults pass these tests."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from itertools import permutations

from raftkv_core.errors import Unavailable
from raftkv_core.interfaces.consensus import Consensus, EntryKind, LogBudget, Refusal
from raftkv_testing.consensus.cluster import LIMIT_S, ClusterUnderTest, within
from raftkv_testing.consensus.kit import ConsensusKit, needs, on_cluster

__all__ = ["OptionalContract"]


class OptionalContract(ConsensusKit):
    """Tests of the methods that an engine may override."""

    @on_cluster()
    async def test_member_statuses_match_the_cluster(self, cluster: ClusterUnderTest) -> None:
        """Each member reports every voter once, with its address and role, and no observers."""
        await (await cluster.leader()).write()
        await cluster.settle()
        voters = sorted((each.node_id, each.address) for each in cluster.configured)
        for member in cluster.running:
            engine = member.engine
            assert not engine.observers(), f"`observers` must not list voters: {engine.observers()}"
            asked = await within(engine.ask_member_statuses(1.0), "`ask_member_statuses` must return in time")
            for statuses in (asked, engine.member_statuses()):
                listed = sorted((each.node_id, each.address) for each in statuses)
                assert listed == voters, f"member statuses must list the voters {voters}, not {listed}"
                assert all((each.lag or 0) >= 0 for each in statuses), f"a lag is negative: {statuses}"

        await cluster.until(
            lambda: all(_reports_leader(member.engine) for member in cluster.running),
            lambda: "`member_statuses` must report the role `leader` for the leader only",
        )

    @on_cluster()
    async def test_hints_do_not_stop_replication(self, cluster: ClusterUnderTest) -> None:
        """Entries reach every member with any `set_watched` and `set_log_budget`."""
        for is_watched, budget in ((True, LogBudget(1_000, 1 << 20)), (False, LogBudget())):
            for member in cluster.running:
                member.engine.set_watched(is_watched)
                member.engine.set_log_budget(budget)
            await (await cluster.leader()).write()
            await cluster.settle()

    @needs("simulatable")
    @on_cluster()
    async def test_step_down_spares_followers_and_the_only_voter(self, cluster: ClusterUnderTest) -> None:
        """`step_down` changes no role on a follower or on the only voter."""
        leader = await cluster.leader()
        for member in cluster.others(leader) or [leader]:
            with suppress(Unavailable):
                await member.engine.step_down(3.0)
        await asyncio.sleep(0.5)
        assert leader.leads, "`step_down` must do nothing on a follower or on the only voter"
        await leader.write()

    @needs("replicated")
    @on_cluster()
    async def test_peer_requests_reach_the_named_member(self, cluster: ClusterUnderTest) -> None:
        """`ask_description` and `ask_member` return the response of the member that they name."""
        for sender, target in permutations(cluster.running, 2):
            engine = sender.engine
            name = target.node_id.encode()
            description = await engine.ask_description(target.node_id, LIMIT_S)
            assert description in (b"", name), f"`ask_description` of {target} returned {description!r}"
            if type(engine).ask_member is not Consensus.ask_member:
                response = await engine.ask_member(target.node_id, b"request to ", LIMIT_S)
                assert response == b"request to " + name, f"`ask_member` of {target} returned {response!r}"

    @on_cluster()
    async def test_stopped_member_reports_its_persisted_state(self, cluster: ClusterUnderTest) -> None:
        """Without `start`, an engine reports its voters and the entries of its own log, and has no refusal."""
        member = await cluster.leader()
        written = [await member.write() for _ in range(3)]
        member.machine.store()
        await member.stop()

        member.make()
        voters = await member.engine.surviving_members(member.machine.engine_state)
        assert voters is None or {each.node_id for each in voters} == set(cluster.members), (
            f"`surviving_members` must return the voters or None, not {voters}"
        )
        await member.abandon()

        member.make()
        refusals: list[Refusal] = []
        refusal = await member.engine.forget_witness(refusals.append)
        assert (refusal, refusals) == (None, []), "`forget_witness` must return None if there is no refusal"
        await member.abandon()

        member.make()
        log = await member.engine.surviving_log()
        if log:
            assert written[1].applied is not None
            start = max(written[1].applied.index, log.first_index)
            found = [entry async for batch in log.read(start) for entry in batch if entry.kind == EntryKind.COMMAND]
            wanted = [entry for entry in member.machine.commands if entry.index >= start]
            assert found[: len(wanted)] == wanted, f"`SurvivingLog.read({start})` must yield all entries from there"

        await member.abandon()
        await member.start()


def _reports_leader(engine: Consensus) -> bool:
    return [each.node_id for each in engine.member_statuses() if each.role == "leader"] == [engine.status().leader]
