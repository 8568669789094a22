"""Membership as an operator sees it: status, changes through any node, nodes that lost their disk, and how a cluster
begins."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable
from dataclasses import replace
from functools import cached_property
from typing import Any, TypeVar
from unittest import mock

import pytest
from raftkv_consensus_pysyncobj.confchange import NEW_MEMBER_TIMEOUT_S
from raftkv_consensus_pysyncobj.messages import Takeover
from raftkv_consensus_pysyncobj.peer_transport import PeerTransport
from raftkv_consensus_pysyncobj.plugin import PYSYNCOBJ
from raftkv_consensus_pysyncobj.pysyncobj_consensus import PySyncObjConsensus

from raftkv_core.errors import IdentityMismatch, InvalidRequest, OutcomeUnknown, Unavailable
from raftkv_core.interfaces.consensus import Consensus, ConsensusContext, Member, MemberStatus, Position
from raftkv_testing.consensus.cluster import ClusterMember, ClusterUnderTest, until
from raftkv_testing.consensus.kit import ConsensusKit, on_cluster
from raftkv_testing.consensus.recording_fsm import Stored
from raftkv_testing.simulation import context
from raftkv_testing.simulation.context import EPOCH
from raftkv_testing.simulation.disk import SimDisk

T = TypeVar("T")
NOTHING = Position(0, 0)
SOON_S = 10.0


async def soon(work: Awaitable[T]) -> T:
    return await asyncio.wait_for(work, SOON_S)


class Nodes(ConsensusKit):
    """Nodes whose data directories have ids, as in a real cluster."""

    plugin = PYSYNCOBJ

    @cached_property
    def lives(self) -> dict[str, int]:
        """Id of each node's current data directory."""
        return {}

    def make_member(self, context: ConsensusContext) -> Consensus:
        node_id = context.identity.node_id
        directory = f"{node_id}-{self.lives.setdefault(node_id, 1)}"
        return super().make_member(replace(context, identity=replace(context.identity, directory_id=directory)))


def engine_of(member: ClusterMember) -> PySyncObjConsensus:
    assert isinstance(member.engine, PySyncObjConsensus)
    return member.engine


async def start_learner(cluster: ClusterUnderTest, leader: ClusterMember) -> tuple[ClusterMember, Member]:
    """Start a new node that the leader replicates to, as in the first step of a join."""
    engine = engine_of(leader)
    newcomer, joining = cluster.add()
    await newcomer.start()
    engine.peers.link(joining.node_id, joining.address)
    engine.raft.add_learner(joining.node_id)
    election = engine_of(newcomer).raft.election
    await until(lambda: election.leader == leader.node_id, lambda: "the new node has not heard of the leader")
    return newcomer, joining


async def start_slow_copy(
    cluster: ClusterUnderTest, leader: ClusterMember
) -> tuple[ClusterMember, asyncio.Task[None]]:
    """Begin to add a new node whose snapshot takes a minute. Return the node, and the task that adds it."""
    await leader.acknowledged(await leader.submit(cluster.new_entry(leader, 3_000)))
    leader.machine.snapshot_s = 60.0
    newcomer, joining = cluster.add()
    await newcomer.start()
    adding = asyncio.ensure_future(leader.engine.add_member(joining, 600.0))
    await until(lambda: engine_of(newcomer).replicator.installing_snapshot, lambda: "the snapshot has not begun")
    return newcomer, adding


def drop_learner(leader: ClusterMember, learner: Member) -> None:
    """Disconnect from a new node, as the leader does when it refuses the join."""
    engine = engine_of(leader)
    engine.raft.drop_learner(learner.node_id)
    engine.peers.drop(learner.node_id)


async def begin_all(cluster: ClusterUnderTest, told: dict[str, list[Member]]) -> dict[str, Any]:
    """Start every node as the core does. Those in `told` bootstrap with these members. Returns the results."""

    async def begin(member: ClusterMember) -> Any:
        member.make()
        wanted = told.get(member.node_id)
        if wanted is not None:
            try:
                agreed = await member.engine.ask_before_bootstrap(wanted)
            except IdentityMismatch as error:
                return error
            if agreed:
                await member.engine.bootstrap(wanted, NOTHING)
        else:
            agreed = None
        member.running = True
        await member.engine.start(member.machine)
        return agreed

    members = [*cluster.members.values()]
    found = await soon(asyncio.gather(*map(begin, members)))
    return dict(zip([member.node_id for member in members], found, strict=True))


class TestMembers(Nodes):
    """A running cluster."""

    @on_cluster()
    async def test_every_node_reports_the_status_of_all_members(self, cluster: ClusterUnderTest) -> None:
        """Every node reports the log positions and lags from the leader, and shows an unreachable member as such."""
        leader = await cluster.leader()
        down = cluster.others(leader)[0]
        await down.stop()
        for _ in range(5):
            await leader.write()
        asked = cluster.others(leader, down)[0]

        async def seen() -> dict[str, MemberStatus]:
            return {each.node_id: each for each in await asked.engine.ask_member_statuses(1.0)}

        statuses = await seen()
        while statuses[down.node_id].reachable is not False or statuses[asked.node_id].lag != 0:
            await asyncio.sleep(0.01)
            statuses = await seen()
        assert {each.node_id: each.role for each in statuses.values()} == {
            leader.node_id: "leader",
            asked.node_id: "follower",
            down.node_id: "follower",
        }
        assert statuses[leader.node_id].match_index == leader.engine.status().last_index
        assert (statuses[down.node_id].lag or 0) >= 5
        here = {each.node_id: each for each in asked.engine.member_statuses()}
        assert here[leader.node_id].match_index is None
        await leader.stop()
        await until(lambda: asked.engine.status().leader is None, lambda: "it still names a leader")
        assert {each.role for each in await asked.engine.ask_member_statuses(1.0)} == {None}

    @on_cluster()
    async def test_elections_are_counted(self, cluster: ClusterUnderTest) -> None:
        """The metrics count elections and terms led, and show no backlog when the cluster is idle."""
        leader = await cluster.leader()
        target = cluster.others(leader)[0]
        await leader.write()
        await cluster.settle()
        before = target.engine.status().figures
        await soon(leader.engine.transfer_leadership(target.node_id, SOON_S))
        await until(lambda: target.leads, lambda: "leadership did not come")
        await target.write()
        await cluster.settle()
        after = target.engine.status().figures
        for name in ("elections", "terms_led"):
            assert after[name] == before[name] + 1
        assert after["committed_unapplied"] == 0
        assert "send_queue_bytes" in after

    @on_cluster()
    async def test_leadership_transfer_to_an_unreachable_member_blocks_writes_only_briefly(
        self, cluster: ClusterUnderTest
    ) -> None:
        """The leader goes on after a few seconds if the chosen member is away, however long the operator would
        wait."""
        leader = await cluster.leader()
        away = cluster.others(leader)[0]
        away.kill()
        await leader.write()
        handing = asyncio.ensure_future(leader.engine.transfer_leadership(away.node_id, 600.0))
        await asyncio.sleep(0.1)
        await leader.write(timeout_s=SOON_S)
        with pytest.raises(Unavailable, match="did not take over in time"):
            await soon(handing)

    @on_cluster()
    async def test_leadership_transfer_to_a_silent_member_with_the_whole_log_blocks_no_write(
        self, cluster: ClusterUnderTest
    ) -> None:
        """The leader does not begin the transfer until the member has responded again."""
        leader = await cluster.leader()
        silent = cluster.others(leader)[0]
        await leader.write()
        await cluster.settle()
        silent.kill()
        transfer = asyncio.ensure_future(leader.engine.transfer_leadership(silent.node_id, 600.0))
        await asyncio.sleep(0.1)
        await leader.write(timeout_s=0.5)
        with pytest.raises(Unavailable, match="unreachable or behind"):
            await soon(transfer)

    @on_cluster()
    async def test_unanswered_leadership_transfer_has_an_unknown_outcome(self, cluster: ClusterUnderTest) -> None:
        """The member was asked to stand for election while it had the whole log, and does so when it gets the
        message."""
        leader = await cluster.leader()
        target = cluster.others(leader)[0]
        await leader.write()
        await cluster.settle()
        send = engine_of(leader).send

        def cut_before_takeover(peer, message):
            if isinstance(message, Takeover):
                cluster.network.cut(leader.node_id, target.node_id)
            return send(peer, message)

        engine_of(leader).send = cut_before_takeover
        with pytest.raises(OutcomeUnknown, match="did not take over in time"):
            await soon(leader.engine.transfer_leadership(target.node_id, 0.2))
        cluster.network.heal()
        await (await cluster.leader()).write()

    @on_cluster()
    async def test_new_member_is_a_learner_while_it_catches_up(self, cluster: ClusterUnderTest) -> None:
        """It is listed before it counts. One that does not answer delays the next change only for seconds."""
        leader = await cluster.leader()
        adding = asyncio.ensure_future(leader.engine.add_member(Member("node9", "127.0.0.1:7999"), 600.0))
        await until(lambda: len(leader.engine.member_statuses()) == 4, lambda: "the newcomer is not in the list")
        assert leader.engine.member_statuses()[-1].role == "learner"
        assert len(leader.engine.members()) == 3
        with pytest.raises(Unavailable, match=r"node9 at .* is unreachable"):
            await asyncio.wait_for(adding, 2 * SOON_S)
        assert len(leader.engine.member_statuses()) == 3

    @on_cluster()
    async def test_leader_can_be_removed_through_a_follower(self, cluster: ClusterUnderTest) -> None:
        """Any node accepts the request. The leader hands over first, so that no non-member leads."""
        leader = await cluster.leader()
        follower = cluster.others(leader)[0]
        await soon(follower.engine.remove_member(leader.node_id, SOON_S))
        assert leader.node_id not in {each.node_id for each in follower.engine.members()}
        await until(lambda: not leader.leads, lambda: "a node that is not a member leads")
        await leader.stop()
        await (await cluster.leader()).write()

    @on_cluster()
    async def test_removed_unreachable_member_is_no_longer_dialled(self, cluster: ClusterUnderTest) -> None:
        """Once it is removed and does not answer, no member tries to connect again."""
        leader = await cluster.leader()
        gone = cluster.others(leader)[0]
        await gone.stop()
        await soon(leader.engine.remove_member(gone.node_id, SOON_S))
        for member in cluster.running:
            links = engine_of(member).peers.links
            await until(lambda links=links: gone.node_id not in links, lambda: "it is tried again and again")
        del cluster.members[gone.node_id]

    @on_cluster()
    async def test_member_removed_while_down_can_query_the_leader_after_it_restarts(
        self, cluster: ClusterUnderTest
    ) -> None:
        """Its log does not show the removal, so its node asks the leader, which calls back. It does that only
        once, so no member may be called before this node listens, which takes a while on a busy machine."""
        leader = await cluster.leader()
        gone = cluster.others(leader)[0]
        await gone.stop()
        await soon(leader.engine.remove_member(gone.node_id, SOON_S))
        links = engine_of(leader).peers.links
        await until(lambda: gone.node_id not in links, lambda: "it is tried again and again")
        listen = PeerTransport.listen

        async def listen_late(wire: PeerTransport) -> None:
            await asyncio.sleep(0.1)
            await listen(wire)

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(PeerTransport, "listen", listen_late)
            await gone.start()
        await until(lambda: gone.node_id in leader.engine.connected_peers(), lambda: "it is not called back")
        await soon(gone.engine.ask_description(leader.node_id, SOON_S))
        await gone.stop()
        del cluster.members[gone.node_id]

    @on_cluster()
    async def test_new_member_with_the_leaders_id_is_refused(self, cluster: ClusterUnderTest) -> None:
        """This happens if its configuration was copied. The leader must not connect to itself."""
        leader = await cluster.leader()
        with pytest.raises(InvalidRequest, match=f"{leader.node_id} is a member already, at .*another id"):
            await soon(leader.engine.add_member(Member(leader.node_id, "127.0.0.1:9"), SOON_S))
        assert leader.node_id not in engine_of(leader).peers.links

    @on_cluster()
    async def test_new_node_reports_that_no_member_has_connected(self, cluster: ClusterUnderTest) -> None:
        """This also covers a node that was given the id of a running member, which the others keep calling."""
        newcomer, _joining = cluster.add()
        await newcomer.start()
        assert "no member has connected to" in newcomer.engine.status().reason
        await newcomer.stop()
        del cluster.members[newcomer.node_id]

    @on_cluster()
    async def test_cluster_recovers_after_all_ports_change(self, cluster: ClusterUnderTest) -> None:
        """All members restart at other ports, one with a configuration that names only itself. They take writes,
        report their new addresses, and accept a new node that has no list of members."""
        await _stop_all(cluster)
        for member in cluster.members.values():
            member.node.member = Member(member.node_id, member.node.member.address.replace(":7", ":8"))
        moved = cluster.simulation.members
        for member in cluster.members.values():
            cluster.configured = [member.node.member] if member is cluster.first else moved
            await member.start()
        leader = await cluster.leader()
        newcomer, joining = cluster.add()
        cluster.configured = [joining]
        await newcomer.start()
        await soon(leader.engine.add_member(joining, SOON_S))
        for member in cluster.members.values():
            await member.write()
            await until(
                lambda engine=member.engine: list(engine.members()) == [*moved, joining],
                lambda: "it does not learn where the others are",
            )

    @on_cluster()
    async def test_stored_peer_address_is_not_dialled_if_the_config_overrides_it(
        self, cluster: ClusterUnderTest
    ) -> None:
        """A stored address stays unused even if a peer calls from there, and nobody is at the configured one."""
        node = cluster.others(await cluster.leader())[0]
        await node.stop()
        members = cluster.configured
        elsewhere = [Member(each.node_id, f"127.0.0.1:{port}") for port, each in enumerate(cluster.others(node), 1)]
        cluster.configured = [node.node.member, *elsewhere]
        await node.start()
        await asyncio.sleep(SOON_S)
        assert node.engine.status().leader is None
        called = {address for link in engine_of(node).peers.links.values() for address in link.addresses}
        assert called == {member.address for member in cluster.configured if member.node_id != node.node_id}
        await node.stop()
        cluster.configured = members
        await node.start()

    @on_cluster()
    async def test_adding_a_member_fails_if_the_config_overrides_its_address(self, cluster: ClusterUnderTest) -> None:
        """A node that would never be called does not become a voter."""
        leader = await cluster.leader()
        newcomer, joining = cluster.add()
        await newcomer.start()
        engine_of(leader).dial_addresses.configured[joining.node_id] = "127.0.0.1:1"
        with pytest.raises(InvalidRequest, match=r"correct cluster\.members"):
            await soon(leader.engine.add_member(joining, SOON_S))
        assert joining not in leader.engine.members()
        await newcomer.stop()
        del cluster.members[newcomer.node_id]

    @on_cluster()
    async def test_adding_a_member_fails_if_its_namesake_runs_at_the_configured_address(
        self, cluster: ClusterUnderTest
    ) -> None:
        """The members would dial the old node, which has the same id but another data directory."""
        leader = await cluster.leader()
        newcomer, joining = cluster.add()
        await newcomer.start()
        new_context = engine_of(newcomer).context
        old_identity = replace(new_context.identity, directory_id="old")
        old_context = replace(new_context, identity=old_identity, bind="127.0.0.1:7999")
        namesake = PeerTransport(old_context, new_context.secret, silence_s=SOON_S, queue_bytes_max=1_000)
        await namesake.listen()

        engine_of(leader).dial_addresses.configured[joining.node_id] = old_context.bind
        with pytest.raises(InvalidRequest, match=r"correct cluster\.members"):
            await soon(leader.engine.add_member(joining, SOON_S))
        assert not namesake.handshaker.refusal, "the leader must have completed the handshake"

        namesake.close()
        await newcomer.stop()
        del cluster.members[newcomer.node_id]

    @on_cluster()
    async def test_repeated_request_to_add_a_member_does_not_disturb_the_first(
        self, cluster: ClusterUnderTest
    ) -> None:
        """The second request is refused as busy, and the first one succeeds once the new member starts."""
        leader = await cluster.leader()
        newcomer, joining = cluster.add()
        first = asyncio.ensure_future(leader.engine.add_member(joining, SOON_S))
        await until(lambda: bool(engine_of(leader).adding), lambda: "the first request has not begun")
        with pytest.raises(Unavailable, match="another membership change is in progress"):
            await soon(leader.engine.add_member(joining, 1.0))

        await newcomer.start()
        await soon(first)
        await newcomer.write()

    @on_cluster()
    async def test_leader_gives_up_on_a_new_member_that_freezes(self, cluster: ClusterUnderTest) -> None:
        """A suspended machine keeps its connections open. Other changes must not wait for it for ten minutes."""
        leader = await cluster.leader()
        newcomer, adding = await start_slow_copy(cluster, leader)
        newcomer.node.clock.freeze()
        with pytest.raises(Unavailable, match="stopped responding while it was catching up"):
            await asyncio.wait_for(adding, 2 * NEW_MEMBER_TIMEOUT_S)

        leader.machine.snapshot_s = 0.0
        next_node, next_member = cluster.add()
        await next_node.start()
        await soon(leader.engine.add_member(next_member, SOON_S))

        newcomer.node.clock.thaw()
        await newcomer.stop()
        del cluster.members[newcomer.node_id]

    @on_cluster()
    async def test_snapshot_keepalives_keep_a_new_member_from_counting_as_silent(
        self, cluster: ClusterUnderTest
    ) -> None:
        """On a congested link, a new member may be unable to open its own connection for acknowledgements."""
        leader = await cluster.leader()
        newcomer, adding = await start_slow_copy(cluster, leader)
        with mock.patch.object(engine_of(newcomer).replicator, "_send"):
            done, _pending = await asyncio.wait([adding], timeout=2 * NEW_MEMBER_TIMEOUT_S)
            assert not done

        await adding
        await newcomer.write()

    @on_cluster()
    async def test_new_node_stops_waiting_for_a_leader_that_has_dropped_it(self, cluster: ClusterUnderTest) -> None:
        """A refused node briefly knows the leader. If it forwards its next request, no response can reach it."""
        leader = await cluster.leader()
        newcomer, joining = await start_learner(cluster, leader)
        link = engine_of(newcomer).link(leader.node_id)
        await until(lambda: link.connected, lambda: "the new node has not connected to the leader")

        with engine_of(leader).confchange._one_change_at_a_time():  # another node is being added
            drop_learner(leader, joining)
            with pytest.raises(OutcomeUnknown):
                await soon(newcomer.engine.add_member(joining, 600.0))

        await soon(leader.engine.add_member(joining, SOON_S))
        await newcomer.write()

    @on_cluster()
    async def test_dropped_node_stops_waiting_for_a_leader(self, cluster: ClusterUnderTest) -> None:
        """A refused node may accept its own join request while it knows the leader, and lose that before it sends."""
        leader = await cluster.leader()
        newcomer, joining = await start_learner(cluster, leader)
        drop_learner(leader, joining)
        election = engine_of(newcomer).raft.election
        await until(lambda: election.leader is None, lambda: "the new node still knows the leader")

        with pytest.raises(Unavailable, match="cannot reach a leader"):
            await asyncio.wait_for(newcomer.engine.add_member(joining, 600.0), 2 * NEW_MEMBER_TIMEOUT_S)

        await soon(leader.engine.add_member(joining, SOON_S))
        await newcomer.write()

    @on_cluster()
    async def test_new_node_holds_a_change_until_it_meets_a_leader(self, cluster: ClusterUnderTest) -> None:
        """A script may start all nodes together, and send one request to a node that joins much later."""
        leader = await cluster.leader()
        second, second_member = cluster.add()
        _third, third_member = cluster.add()
        await second.start()

        adding = asyncio.ensure_future(second.engine.add_member(third_member, 600.0))
        done, _pending = await asyncio.wait([adding], timeout=2 * NEW_MEMBER_TIMEOUT_S)
        assert not done

        await soon(leader.engine.add_member(second_member, SOON_S))
        with pytest.raises(Unavailable, match="in progress"):  # the leader's response, as it was adding `second`
            await soon(adding)

    @on_cluster()
    async def test_member_holds_a_change_through_a_long_outage(self, cluster: ClusterUnderTest) -> None:
        """The short wait for a leader applies only to nodes that are not members."""
        leader = await cluster.leader()
        asked, other = cluster.others(leader)
        newcomer, joining = cluster.add()
        await newcomer.start()
        await other.stop()
        await leader.stop()
        election = engine_of(asked).raft.election
        await until(lambda: election.leader is None, lambda: "the member still knows the leader")

        adding = asyncio.ensure_future(asked.engine.add_member(joining, 600.0))
        done, _pending = await asyncio.wait([adding], timeout=2 * NEW_MEMBER_TIMEOUT_S)
        assert not done

        await cluster.restart([leader, other])
        await soon(adding)
        await newcomer.write()

    @on_cluster()
    async def test_follower_reports_unknown_outcome_of_a_forwarded_membership_change(
        self, cluster: ClusterUnderTest
    ) -> None:
        """If the leader proposed a change but did not see it committed, the follower that asked reports an unknown
        outcome."""
        leader = await cluster.leader()
        follower, other = cluster.others(leader)
        await other.stop()
        cluster.network.slow(follower.node_id, leader.node_id, (0.1, 0.1))
        asking = asyncio.ensure_future(follower.engine.remove_member(other.node_id, 0.6))
        await until(lambda: len(leader.engine.members()) == 2, lambda: "the change is not proposed")
        cluster.network.cut(follower.node_id, leader.node_id)  # it receives nothing, but can send
        with pytest.raises(OutcomeUnknown, match="not confirmed in time"):
            await soon(asking)
        cluster.network.heal()

    @on_cluster()
    async def test_forwarded_membership_change_keeps_its_error_code(self, cluster: ClusterUnderTest) -> None:
        """A refusal has the same code whether a follower or the leader was asked."""
        leader = await cluster.leader()
        for asked in cluster.running:
            with pytest.raises(InvalidRequest) as failed:
                await soon(asked.engine.remove_member("node9", 1.0))
            assert failed.value.code == "no_such_member"
            with pytest.raises(InvalidRequest) as failed:
                await soon(asked.engine.add_member(Member(leader.node_id, "127.0.0.1:7998"), 1.0))
            assert failed.value.code == "member_exists"
            await soon(asked.engine.add_member(cluster.configured[0], 1.0))  # it is a member already


class TestBeginning(Nodes):
    """The start of a new cluster."""

    @on_cluster(started=False)
    async def test_only_the_designated_node_bootstraps_the_cluster(self, cluster: ClusterUnderTest) -> None:
        """It begins the cluster when both others have answered, whichever starts first."""
        found = await begin_all(cluster, {"node1": list(cluster.configured)})
        assert found == {"node1": True, "node2": None, "node3": None}
        await (await cluster.leader()).write()

    @on_cluster(started=False, seeds=5)
    async def test_concurrent_bootstraps_form_one_cluster(self, cluster: ClusterUnderTest) -> None:
        """They form one cluster, in whatever order they answer."""
        found = await begin_all(cluster, {member.node_id: list(cluster.configured) for member in cluster.configured})
        assert True in found.values()
        await (await cluster.leader()).write()
        await cluster.settle()
        logs = {engine_of(member).log.term_at(1) for member in cluster.running}
        assert logs == {1}

    @on_cluster(started=False, seeds=5)
    async def test_concurrent_bootstraps_on_slow_disks_form_one_cluster(self, cluster: ClusterUnderTest) -> None:
        """They also form one cluster if others ask while a member's first entry is being written."""
        with mock.patch.object(context, "LATENCY_S", (0.1, 0.5)):
            found = await begin_all(
                cluster, {member.node_id: list(cluster.configured) for member in cluster.configured}
            )
        assert {*found.values()} <= {True, False}, found
        await (await cluster.leader()).write()

    @on_cluster(started=False)
    async def test_bootstrap_waits_for_an_unreachable_member(self, cluster: ClusterUnderTest) -> None:
        """The node waits, and tells others that it belongs to no cluster."""
        first, second, _third = cluster.members.values()
        first.make()
        second.make()
        second.running = True
        await second.engine.start(second.machine)
        asking = asyncio.ensure_future(first.engine.ask_before_bootstrap(cluster.configured))
        done, _ = await asyncio.wait((asking,), timeout=30.0)
        assert not done
        assert engine_of(first).log.last_index == 0
        asking.cancel()
        await asyncio.gather(asking, return_exceptions=True)
        await first.engine.stop(transfer=False, deadline_s=1.0)
        first.node.end()

    @on_cluster(started=False)
    async def test_bootstrap_with_different_member_lists_is_refused(self, cluster: ClusterUnderTest) -> None:
        """Two nodes that would begin different clusters begin none, and the errors name the difference."""
        first, second, third = cluster.members.values()
        for member in (first, second, third):
            member.make()
        mine, theirs = list(cluster.configured), list(cluster.configured[:2])
        asking = [
            asyncio.ensure_future(first.engine.ask_before_bootstrap(mine)),
            asyncio.ensure_future(second.engine.ask_before_bootstrap(theirs)),
        ]
        done, _ = await asyncio.wait(asking, return_when=asyncio.FIRST_COMPLETED, timeout=SOON_S)
        with pytest.raises(IdentityMismatch, match="give every node the same"):
            await next(iter(done))
        for each in asking:
            each.cancel()
        await asyncio.gather(*asking, return_exceptions=True)
        for member in (first, second, third):
            await member.engine.stop(transfer=False, deadline_s=1.0)
            member.node.end()

    @on_cluster()
    async def test_node_that_lost_its_disk_bootstraps_no_second_cluster(self, cluster: ClusterUnderTest) -> None:
        """It still has `bootstrap` set, and gets an error with its name. Members refuse its old id, and it cannot
        become a member under another name with the same request."""
        await cluster.leader()
        first = cluster.first
        await first.stop()
        leader = await cluster.leader(cluster.others(first))
        await leader.write()
        lost = _without_disk(self, cluster, first)
        lost.make()
        with pytest.raises(IdentityMismatch, match="members replace node1"):
            await soon(lost.engine.ask_before_bootstrap(cluster.configured))
        await lost.engine.stop(transfer=False, deadline_s=1.0)
        lost.node.end()

    @on_cluster(started=False)
    async def test_node_that_lost_its_disk_cannot_rejoin_with_its_old_id(self, cluster: ClusterUnderTest) -> None:
        """It receives no entries, its votes do not count, and another request to join is refused with the remedy.
        Under a new id it can join."""
        await begin_all(cluster, {"node1": list(cluster.configured)})
        leader = await cluster.leader()
        await leader.write()
        await cluster.settle()
        gone = cluster.others(leader)[0]
        await gone.stop()
        lost = _without_disk(self, cluster, gone)
        await lost.start()
        await leader.write()
        with pytest.raises(InvalidRequest, match="members replace") as failed:
            await soon(leader.engine.add_member(gone.node.member, SOON_S))
        assert failed.value.code == "member_exists"
        assert engine_of(lost).log.last_index == 0
        assert lost.machine.applied.index == 0
        await soon(leader.engine.remove_member(gone.node_id, SOON_S))
        await lost.stop()
        del cluster.members[gone.node_id]
        newcomer, member = cluster.add()
        await newcomer.start()
        await soon(leader.engine.add_member(member, SOON_S))
        await newcomer.write()

    @on_cluster()
    async def test_sole_bootstrap_node_that_lost_its_disk_starts_no_second_cluster(
        self, cluster: ClusterUnderTest
    ) -> None:
        """Its configuration names no members to ask, as they joined later. But they call it, which is enough."""
        first = cluster.first
        await first.stop()
        for member in cluster.others(first):
            engine_of(member).log.set_history(bytes.fromhex(EPOCH))  # like the core
        await (await cluster.leader(cluster.others(first))).write()
        lost = _without_disk(self, cluster, first)
        lost.make()
        with pytest.raises(IdentityMismatch, match=r"node\d knows this node, and node1 is a member with another"):
            await soon(lost.engine.ask_before_bootstrap([first.node.member]))
        await lost.engine.stop(transfer=False, deadline_s=1.0)
        lost.node.end()

    @on_cluster(started=False)
    async def test_node_reports_whether_it_is_the_only_member(self, cluster: ClusterUnderTest) -> None:
        """It is alone once its first entry is applied, until a new member begins to catch up: from then on, reads
        need the others."""
        alone, newcomer, third = cluster.members.values()
        del cluster.members[third.node_id]
        await alone.start(bootstrap=[alone.node.member])
        await until(lambda: alone.machine in cluster.referee.alone, lambda: "it does not say so")
        assert alone.machine.applied.index >= engine_of(alone).raft.term_start
        await newcomer.start()
        adding = asyncio.ensure_future(alone.engine.add_member(newcomer.node.member, SOON_S))
        await until(lambda: bool(engine_of(alone).adding), lambda: "nobody is added")
        assert not cluster.referee.alone
        await adding
        await alone.write()
        await newcomer.write()
        await soon(alone.engine.remove_member(newcomer.node_id, SOON_S))
        await until(lambda: alone.machine in cluster.referee.alone, lambda: "it does not say so again")
        await newcomer.stop()
        await alone.write()
        await alone.stop()
        assert not cluster.referee.alone

    @on_cluster(started=False)
    async def test_new_member_does_not_apply_entries_that_the_leader_has_not_fsynced(
        self, cluster: ClusterUnderTest
    ) -> None:
        """A single leader commits an entry once its disk has it, and not before. If it is killed earlier, it writes
        other entries in the same place, and the new member must be able to follow."""
        alone, newcomer, third = cluster.members.values()
        del cluster.members[third.node_id]
        await alone.start(bootstrap=[alone.node.member])
        await cluster.leader([alone])
        for _ in range(3):
            await alone.write()
        await newcomer.start()
        adding = asyncio.ensure_future(alone.engine.add_member(newcomer.node.member, SOON_S))
        await asyncio.sleep(0)
        alone.node.executor.stalled = True
        writes = [asyncio.ensure_future(alone.submit(timeout_s=1.0)) for _ in range(3)]
        await asyncio.sleep(0.5)
        log = engine_of(alone).log
        assert newcomer.machine.applied.index <= log.synced_index < log.last_index
        alone.kill()
        adding.cancel()
        await asyncio.gather(adding, *writes, return_exceptions=True)
        cluster.network.cut(newcomer.node_id, alone.node_id)  # otherwise it could be elected, as its log is longer
        await alone.start()
        await cluster.leader([alone])
        await alone.write()
        cluster.network.heal()
        await soon(alone.engine.add_member(newcomer.node.member, SOON_S))
        await alone.write()
        await cluster.settle()
        assert newcomer.machine.applied == alone.machine.applied

    @on_cluster(started=False)
    async def test_member_added_again_with_an_empty_disk_catches_up(self, cluster: ClusterUnderTest) -> None:
        """It was removed and added again under its old id. Acknowledgements from its old disk must not count for the
        new one, even if a sync ends at that moment."""
        await begin_all(cluster, {"node1": list(cluster.configured)})
        leader = await cluster.leader()
        for _ in range(5):
            await leader.write()
        gone = cluster.others(leader)[0]
        await soon(leader.engine.remove_member(gone.node_id, SOON_S))
        await gone.stop()
        newcomer = _without_disk(self, cluster, gone)
        await newcomer.start()
        await asyncio.sleep(1.0)
        leader.node.executor.stalled = True
        writing = asyncio.ensure_future(leader.write())
        await asyncio.sleep(0.002)
        adding = asyncio.ensure_future(leader.engine.add_member(gone.node.member, SOON_S))
        await asyncio.sleep(0)
        leader.node.executor.stalled = False
        await writing
        await soon(adding)
        await leader.write()
        await cluster.settle()
        assert newcomer.machine.applied == leader.machine.applied

    @on_cluster(started=False)
    async def test_two_members_that_lost_their_disks_elect_no_leader(self, cluster: ClusterUnderTest) -> None:
        """Two of three members lost their disks and would bootstrap. They wait for the third, which then refuses
        them. It cannot decide anything alone."""
        await begin_all(cluster, {"node1": list(cluster.configured)})
        await (await cluster.leader()).write()
        await cluster.settle()
        third, *gone = reversed(cluster.members.values())
        await third.stop()
        lost = []
        for member in gone:
            await member.stop()
            lost.append(_without_disk(self, cluster, member))
            lost[-1].make()
        asking = [asyncio.ensure_future(member.engine.ask_before_bootstrap(cluster.configured)) for member in lost]
        done, _ = await asyncio.wait(asking, timeout=30.0)
        assert not done
        await third.start()
        for each in asking:
            with pytest.raises(IdentityMismatch, match="members replace"):
                await soon(each)
        for member in lost:
            await member.engine.stop(transfer=False, deadline_s=1.0)
            member.node.end()
            await member.start()  # like a node that waits to join
        await asyncio.sleep(30.0)
        assert not any(member.leads for member in cluster.members.values())
        assert [engine_of(member).log.last_index for member in lost] == [0, 0]
        for member in (*lost, third):
            await member.stop()

    @on_cluster(started=False)
    async def test_node_that_lost_its_disk_during_a_membership_change_is_not_elected(
        self, cluster: ClusterUnderTest
    ) -> None:
        """A new member acknowledges a write and loses its disk before a slow member learns that it counts. The slow
        member knew the empty node before it learnt whose place it has, and must not elect it without the write."""
        await begin_all(cluster, {"node1": list(cluster.configured)})
        leader = await cluster.leader()
        slow, other = cluster.others(leader)
        await soon(leader.engine.remove_member(other.node_id, SOON_S))
        await other.stop()
        del cluster.members[other.node_id]
        await leader.write()
        await cluster.settle()
        newcomer, member = cluster.add()
        await newcomer.start()
        cluster.network.slow(leader.node_id, slow.node_id, (0.5, 0.5))
        await soon(leader.engine.add_member(member, SOON_S))
        await until(lambda: newcomer.node_id in engine_of(slow).peers.links, lambda: "the newcomer does not call")
        await asyncio.sleep(0.05)
        written = await leader.write()
        assert written.position is not None
        newcomer.kill()
        lost = _without_disk(self, cluster, newcomer)
        await lost.start()
        await until(lambda: len(slow.engine.members()) == 3, lambda: "it never hears of the change")
        cluster.network.cut(leader.node_id, slow.node_id)
        leader.kill()
        assert slow.engine.status().last_index < written.position.index
        await asyncio.sleep(30.0)
        assert not slow.leads
        cluster.network.heal()
        await lost.stop()
        del cluster.members[lost.node_id]
        await leader.start()
        await (await cluster.leader()).write()


async def _stop_all(cluster: ClusterUnderTest) -> None:
    for member in cluster.running:
        await member.stop()


def _without_disk(kit: Nodes, cluster: ClusterUnderTest, member: ClusterMember) -> ClusterMember:
    """Return the same node with an empty data directory."""
    kit.lives[member.node_id] += 1
    member.node.disk = SimDisk()
    fresh = ClusterMember(cluster, member.node, Stored())
    cluster.members[member.node_id] = fresh
    return fresh
