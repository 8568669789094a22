"""The consensus contract, part five: adding and removing members, one at a time."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection, Iterable
from contextlib import suppress
from dataclasses import replace

from raftkv_core.errors import ConfigError, InvalidRequest, OutcomeUnknown, RaftkvError, Unavailable
from raftkv_core.interfaces.consensus import Consensus, Member
from raftkv_testing.consensus.cluster import LIMIT_S, ClusterMember, ClusterUnderTest, until, within
from raftkv_testing.consensus.kit import ConsensusKit, needs, on_cluster

__all__ = ["MembershipContract"]

TIMEOUT_S = 10.0


class MembershipContract(ConsensusKit):
    """Tests of membership changes, which the leader logs so that every member knows them, even after a restart."""

    @needs("membership")
    @on_cluster()
    async def test_a_member_is_added(self, cluster: ClusterUnderTest) -> None:
        """When `add_member` returns, every member lists the new one, which has all entries and accepts new ones."""
        leader = await cluster.leader()
        for _ in range(20):
            await leader.write()
        newcomer = await _join(cluster, leader)
        await cluster.settle()
        await _agree(cluster, set(cluster.members))
        await newcomer.write()

    @needs("membership")
    @on_cluster()
    async def test_stepping_down_survives_a_second_failure(self, cluster: ClusterUnderTest) -> None:
        """Another member leads after `step_down`. If that one stops at once, the remaining two elect a leader."""
        first = await cluster.leader()
        await cluster.settle()
        if type(first.engine).step_down is Consensus.step_down:
            # The method is optional, and this engine does not implement it.
            return
        await first.engine.step_down(3.0)
        await until(lambda: not first.leads, lambda: f"{first} still leads after `step_down`")
        await (await cluster.leader()).stop()
        for member in cluster.running:
            await member.write_at_last()

    @needs("membership")
    @on_cluster()
    async def test_a_member_is_removed(self, cluster: ClusterUnderTest) -> None:
        """A follower is removed, then the leader; the others no longer list them, and continue."""
        gone = cluster.others(await cluster.leader())[0]
        leader = await cluster.leader()
        await _change(leader, leader.engine.remove_member, gone.node_id)
        await gone.stop()
        await _agree(cluster, set(cluster.members) - {gone.node_id})
        await leader.write()
        await _join(cluster, leader)
        await _change(leader, leader.engine.remove_member, leader.node_id)
        await leader.stop()
        await (await cluster.leader()).write()
        await _agree(cluster, {running.node_id for running in cluster.running})

    @needs("membership")
    @on_cluster()
    async def test_changes_are_remembered(self, cluster: ClusterUnderTest) -> None:
        """After all members have restarted, even with a trimmed log, they list the members of the last change."""
        leader = await cluster.leader()
        await _join(cluster, leader)
        for _ in range(60):
            await leader.submit(cluster.new_entry(leader, 1_000))

        await leader.write()
        await cluster.settle()
        for running in cluster.running:
            running.machine.store()
            running.engine.trim(running.machine.durable.index)

        await leader.write()
        for running in cluster.running:
            await running.stop()

        await cluster.restart()
        await (await cluster.leader()).write()
        await _agree(cluster, set(cluster.members))

    @needs("membership")
    @on_cluster()
    async def test_the_members_are_told_before_a_start(self, cluster: ClusterUnderTest) -> None:
        """`surviving_members` returns the current members on each of them, from the data in the store, without
        starting the engine."""
        leader = await cluster.leader()
        await _join(cluster, leader)
        gone = cluster.others(await cluster.leader())[0]
        leader = await cluster.leader()
        await _change(leader, leader.engine.remove_member, gone.node_id)
        await gone.stop()
        await leader.write()
        await cluster.settle()
        members = cluster.running
        known = {member.node_id: member.address for member in leader.engine.members()}
        for member in members:
            member.machine.store()
            await member.stop()

        reported = []
        for member in members:
            member.make()
            work = member.engine.surviving_members(member.machine.engine_state)
            reported.append(await within(work, "surviving_members must end by itself"))
            await member.abandon()

        for member, listed in zip(members, reported, strict=True):
            assert listed is not None, "an engine that claims `membership` must list its stored members"
            assert {each.node_id: each.address for each in listed} == known, (
                f"{member} reports the members {listed} before a start, but they were {known}"
            )
            assert listed == reported[0], "all members must report the same list: the next engine bootstraps from it"

    @needs("observers")
    @on_cluster()
    async def test_an_observer_serves_and_counts_for_no_quorum(self, cluster: ClusterUnderTest) -> None:
        """An observer forwards writes and reads, and survives restarts.

        Two of three voters commit without observers, and one voter with two observers commits nothing.
        """
        voters = cluster.running
        observers = [await _join(cluster, await cluster.leader(), is_observer=True) for _ in range(2)]
        await cluster.settle()
        for member in cluster.running:
            await member.stop()

        await cluster.restart()
        await _agree(cluster, _ids(voters), _ids(observers))
        await cluster.until(
            lambda: all(each.engine.status().role == "observer" for each in observers),
            lambda: "an observer must report the role `observer`",
        )
        for observer in observers:
            await observer.write_at_last()
            await observer.read()

        for member in (*observers, voters[0]):
            await member.stop()
        await voters[1].write_at_last()
        await voters[1].stop()
        await cluster.restart(observers)
        submission = await voters[2].submit(timeout_s=1.0)
        assert submission.applied is None, "one voter of three has committed an entry with the help of observers"
        await cluster.restart(voters[:2])
        await observers[0].write_at_last()

    @needs("observers")
    @on_cluster()
    async def test_roles_change(self, cluster: ClusterUnderTest) -> None:
        """An observer is promoted to voter; then a stopped voter and the leader are demoted to observers."""
        newcomer = await _join(cluster, await cluster.leader(), is_observer=True)
        await _set_role(await cluster.leader(), newcomer, is_observer=False)
        await _agree(cluster, set(cluster.members))
        away = cluster.others(await cluster.leader(), newcomer)[0]
        await away.stop()
        await _set_role(await cluster.leader(), away, is_observer=True)
        await away.start()
        leader = await cluster.leader()
        await _set_role(leader, leader, is_observer=True)
        await _agree(cluster, _ids(cluster.others(away, leader)), _ids([away, leader]))
        await leader.write_at_last()
        assert not leader.leads, "an observer leads"

    @needs("membership", "replicated")
    @on_cluster()
    async def test_a_voter_that_missed_a_replacement_elects_the_new_member(self, cluster: ClusterUnderTest) -> None:
        """Two of three voters elect a leader, even though one is missing from the other's outdated member list."""
        leader = await cluster.leader()
        away, replaced = cluster.others(leader)
        await away.stop()
        newcomer = await _join(cluster, leader)
        await _change(leader, leader.engine.remove_member, replaced.node_id)
        await _elect_with(cluster, newcomer, away)

    @needs("observers")
    @on_cluster()
    async def test_a_voter_that_missed_a_promotion_elects_the_new_voter(self, cluster: ClusterUnderTest) -> None:
        """Two of three voters elect a leader, although one takes the other for an observer."""
        leader = await cluster.leader()
        away, demoted = cluster.others(leader)
        promoted = await _join(cluster, leader, is_observer=True)
        await _wait_for_observers(away, {promoted.node_id})
        await away.stop()
        await _set_role(leader, promoted, is_observer=False)
        await _set_role(leader, demoted, is_observer=True)
        await _elect_with(cluster, promoted, away)

    @needs("membership", "replicated")
    @on_cluster()
    async def test_a_member_moves_only_when_the_others_list_it(self, cluster: ClusterUnderTest) -> None:
        """A member at a new address may be a clone, so it cannot write until its peers are configured with that
        address.
        """
        other = await cluster.leader()
        moved, gone = cluster.others(other)
        await moved.stop()
        await gone.stop()
        cluster.configured = [moved.move() if each.node_id == moved.node_id else each for each in cluster.configured]
        await moved.start()
        submission = await moved.submit()
        assert submission.position is submission.applied is None, (
            f"{moved} has written from an address that no other member lists: only the configuration moves a member"
        )
        await other.stop()
        await other.start()
        await moved.write_at_last()

    @needs("membership", "replicated")
    @on_cluster()
    async def test_leadership_is_handed_over(self, cluster: ClusterUnderTest) -> None:
        """Leadership moves to the given member, or to any other; no write is lost."""
        leader = await cluster.leader()
        for target in cluster.others(leader):
            leader = await cluster.leader()
            await leader.write()
            await _change(leader, leader.engine.transfer_leadership, target.node_id)
            await _led_by(cluster, target)
        leader = await cluster.leader()
        await _change(leader, leader.engine.transfer_leadership, None)
        await until(lambda: not leader.leads, lambda: f"{leader} still leads after it handed over")
        await (await cluster.leader()).write()

    @needs("membership", "replicated")
    @on_cluster()
    async def test_a_transfer_to_a_stopped_member_fails(self, cluster: ClusterUnderTest) -> None:
        """A leadership transfer to a stopped member fails in time; writes and other transfers still work."""
        leader = await cluster.leader()
        await leader.write()
        await cluster.settle()
        gone = cluster.others(leader)[0]
        await gone.stop()
        await leader.write()
        handing = asyncio.ensure_future(leader.engine.transfer_leadership(gone.node_id, 6.0))
        # The write may have to wait until the transfer has been given up.
        await leader.write(timeout_s=TIMEOUT_S)
        try:
            await within(handing, "`transfer_leadership` must end within its timeout", 6.0 + leader.grace_s)
        except (Unavailable, OutcomeUnknown):
            pass
        else:
            raise AssertionError(f"the engine reports a leadership transfer to {gone}, which is stopped")

        await leader.write()
        leader = await cluster.leader()
        (alive,) = cluster.others(gone, leader)
        await _change(leader, leader.engine.transfer_leadership, None)
        await _led_by(cluster, alive)
        await alive.write()

    @needs("membership", "replicated")
    @on_cluster()
    async def test_a_transfer_to_nobody_fails(self, cluster: ClusterUnderTest) -> None:
        """A leader that loses all others also loses leadership, and must not report a successful transfer."""
        leader = await cluster.leader()
        await leader.write()
        for other in cluster.others(leader):
            await other.stop()
        handing = leader.engine.transfer_leadership(None, 4.0)
        try:
            await within(handing, "`transfer_leadership` must end within its timeout", 4.0 + leader.grace_s)
        except (Unavailable, OutcomeUnknown):
            return
        raise AssertionError(f"the engine reports a leadership transfer from {leader}, but no other member runs")

    @needs("replicated")
    @on_cluster()
    async def test_a_rolling_restart_loses_no_write(self, cluster: ClusterUnderTest) -> None:
        """Each member in turn is stopped gracefully and restarted, while clients write to the others.

        Afterwards all members have every acknowledged write.
        """
        for member in list(cluster.members.values()):
            over = asyncio.Event()
            writing = [asyncio.ensure_future(_write_on(other, over)) for other in cluster.others(member)]
            await member.stop(transfer=True)
            await cluster.leader()
            await member.start()
            await member.write_at_last()
            over.set()
            for written in await asyncio.gather(*writing):
                assert written, "no write succeeded while one member of three was restarted"
                for index in written:
                    await member.has_applied(index)

        await cluster.settle()

    @needs("membership", "replicated", "lease_reads", "simulatable")
    @on_cluster(seeds=3)
    async def test_a_transfer_gives_the_lease_up(self, cluster: ClusterUnderTest) -> None:
        """The new leader does not wait for the old one's lease, so the old one must stop serving lease reads."""
        old = await cluster.leader()
        target = cluster.others(old)[0]
        await old.write()
        await cluster.settle()
        await asyncio.sleep(0.2)
        await old.read("lease")
        cluster.network.cut(target.node_id, old.node_id)
        for other in cluster.others(old, target):
            cluster.network.slow(other.node_id, old.node_id, (0.02, 0.03))

        end = asyncio.get_running_loop().time() + 0.2
        handing = asyncio.ensure_future(old.engine.transfer_leadership(target.node_id, 1.0))
        await asyncio.gather(_read_until(end, old), _write_until(end, target))
        # The broken link may make the transfer fail.
        await asyncio.gather(handing, return_exceptions=True)
        cluster.network.heal()
        await (await cluster.leader()).write()


async def _join(cluster: ClusterUnderTest, leader: ClusterMember, *, is_observer: bool = False) -> ClusterMember:
    """Start a new node, which waits with an empty log, and let the leader add it."""
    newcomer, member = cluster.add()
    try:
        await newcomer.start()
    except ConfigError as error:
        raise AssertionError(
            f"a node that is to be added could not start: {error!r}; an engine that claims `membership` must wait "
            "until the leader contacts it"
        ) from error
    await _change(leader, leader.engine.add_member, replace(member, is_observer=is_observer))
    return newcomer


async def _elect_with(cluster: ClusterUnderTest, candidate: ClusterMember, returning: ClusterMember) -> None:
    """Stop all members, restart only these two, and check that they elect a leader."""
    await candidate.write_at_last()
    for member in cluster.running:
        await member.stop()
    await cluster.restart([candidate, returning])
    await cluster.leader()
    await returning.write_at_last()


async def _set_role(asked: ClusterMember, member: ClusterMember, *, is_observer: bool) -> None:
    """Ask the member `asked` to make `member` an observer or a voter, by adding it again in that role."""

    def listed() -> list[Member]:
        return [
            each for each in (*asked.engine.members(), *asked.engine.observers()) if each.node_id == member.node_id
        ]

    await until(listed, lambda: f"{asked} lists {member} neither among `members` nor among `observers`")
    await _change(asked, asked.engine.add_member, replace(listed()[0], is_observer=is_observer))


def _ids(members: Iterable[ClusterMember | Member]) -> set[str]:
    return {member.node_id for member in members}


async def _read_until(end: float, member: ClusterMember) -> None:
    while asyncio.get_running_loop().time() < end:
        with suppress(Unavailable):
            await member.read("lease", timeout_s=0.05)
        await asyncio.sleep(0.002)


async def _write_on(member: ClusterMember, over: asyncio.Event) -> list[int]:
    """Write one entry after the other until `over` is set; return their indexes."""
    written = []
    while not over.is_set():
        submission = await member.write_at_last()
        assert submission.applied is not None
        written.append(submission.applied.index)
    return written


async def _write_until(end: float, member: ClusterMember) -> None:
    calls = set()
    while asyncio.get_running_loop().time() < end:
        calls.add(asyncio.ensure_future(member.submit(timeout_s=0.1)))
        await asyncio.sleep(0.002)
    await asyncio.gather(*calls)


async def _change(member: ClusterMember, change: Callable[..., Awaitable[None]], *arguments: object) -> None:
    """Call `change`, a membership or leadership method of the engine, and fail the test unless it succeeds.

    Outside the simulation this retries, because a busy machine may cause an election at any time; an earlier attempt
    may then have succeeded.
    """
    retry_until = asyncio.get_running_loop().time() + (0.0 if member.is_simulated else LIMIT_S)
    may_have_succeeded = False
    while True:
        try:
            await asyncio.wait_for(change(*arguments, TIMEOUT_S), TIMEOUT_S + member.grace_s)
            return
        except (RaftkvError, asyncio.TimeoutError) as error:
            is_member_gone = isinstance(error, InvalidRequest) and error.code == "no_such_member"
            if may_have_succeeded and is_member_gone:
                # An earlier attempt has removed the member.
                return

            is_retryable = isinstance(error, (Unavailable, OutcomeUnknown))
            if not is_retryable or asyncio.get_running_loop().time() > retry_until:
                raise AssertionError(
                    f"{change.__name__} raised {error!r} in a healthy cluster: an engine that claims "
                    "`membership` must support it"
                ) from error

            is_leadership_transfer_to_anyone = arguments == (None,)
            if is_leadership_transfer_to_anyone and not member.leads:
                # Another member leads now, which is all that was asked.
                return
            if isinstance(error, OutcomeUnknown):
                may_have_succeeded = True

        await asyncio.sleep(0.02)


async def _led_by(cluster: ClusterUnderTest, target: ClusterMember) -> None:
    await until(lambda: target.leads, lambda: f"leadership was not transferred to {target}")
    await cluster.leader()


async def _agree(cluster: ClusterUnderTest, expected: set[str], observers: Collection[str] = ()) -> None:
    """Wait until every running member lists the voters `expected` and these observers."""
    for member in cluster.running:
        await _wait_for_members(member, expected)
        await _wait_for_observers(member, {*observers})


async def _wait_for_observers(member: ClusterMember, expected: set[str]) -> None:
    await until(
        lambda: _ids(member.engine.observers()) == expected,
        lambda: f"{member} names the observers {member.engine.observers()}, but they are {sorted(expected)}",
    )


async def _wait_for_members(member: ClusterMember, expected: set[str]) -> None:
    await until(
        lambda: {one.node_id for one in member.engine.members()} == expected,
        lambda: (
            f"{member} lists the members {member.engine.members()}, but they are {sorted(expected)}: a change is in "
            "the log, so every member knows it and remembers it"
        ),
    )
