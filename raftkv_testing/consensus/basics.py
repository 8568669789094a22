"""The consensus contract, part one: entries, positions, outcomes, roles and status."""

from __future__ import annotations

import asyncio
import re
from collections import Counter
from functools import partial

from raftkv_core.errors import ConfigError, InvalidRequest, NotApplied, OutcomeUnknown, Unavailable
from raftkv_core.interfaces.consensus import Level, Member, Position
from raftkv_core.limits import ENTRY_BYTES_MAX
from raftkv_testing.consensus.cluster import LIMIT_S, ClusterMember, ClusterUnderTest, until
from raftkv_testing.consensus.kit import ConsensusKit, needs, on_cluster, unless

__all__ = ["BasicsContract"]

LEVELS: dict[Level, str] = {"linearizable": "linearizable_reads", "lease": "lease_reads"}


class BasicsContract(ConsensusKit):
    """Requirements for every engine."""

    @on_cluster()
    async def test_entries_are_applied_in_order_and_once(self, cluster: ClusterUnderTest) -> None:
        """Every member accepts entries; each entry is applied once on every member, in the same order, without
        gaps."""
        members = list(cluster.members.values())
        written = await asyncio.gather(*(member.write() for _ in range(20) for member in members))
        await cluster.settle()
        applied = Counter(entry.data for entry in cluster.referee.commands.values())
        alien = applied.keys() - cluster.referee.submissions.keys()
        missing = {submission.data for submission in written} - applied.keys()
        assert applied.total() == len(applied), (
            f"of {applied.total()} applied entries, only {len(applied)} are distinct"
        )
        assert not alien, f"{len(alien)} entries were applied that were never submitted"
        assert not missing, f"{len(missing)} entries were acknowledged, but not applied"

    @on_cluster()
    async def test_a_position_is_where_the_entry_is_applied(self, cluster: ClusterUnderTest) -> None:
        """`submit` returns the entry's log position, or None; the node uses it to notify waiters."""
        for member in cluster.members.values():
            for _ in range(5):
                await member.write()
                cluster.referee.check()

    @on_cluster()
    async def test_a_damaged_entry_is_refused(self, cluster: ClusterUnderTest) -> None:
        """A corrupt entry is NotApplied and reaches no node, because it would be replayed forever."""
        for member in cluster.members.values():
            small = cluster.new_entry(member)
            large = cluster.new_entry(member, 300_000)
            for damaged in (_flip_last_bit(small), _flip_last_bit(large), small[:-1], b""):
                assert member.engine.place(damaged) is None, "`place` must return None for a corrupt entry"
                submission = await member.submit(damaged)
                assert isinstance(submission.error, NotApplied), (
                    f"{member} accepted a corrupt entry: `submit` must raise NotApplied (see `check_entry`)"
                )
            await member.write()

    @on_cluster()
    async def test_the_largest_entry_passes(self, cluster: ClusterUnderTest) -> None:
        """An entry of `entry_bytes_max` bytes, at least the format's maximum, reaches every member."""
        for member in (await cluster.leader(), cluster.first):
            largest = member.engine.entry_bytes_max
            assert largest >= ENTRY_BYTES_MAX, f"entry_bytes_max must be at least {ENTRY_BYTES_MAX}, not {largest}"
            submission = await member.submit(cluster.entry_of(member, largest), timeout_s=20.0)
            assert submission.error is None, f"an entry of entry_bytes_max was refused: {submission.error!r}"
            await member.acknowledged(submission)
        await cluster.settle()

    @on_cluster()
    async def test_apply_waits_for_room(self, cluster: ClusterUnderTest) -> None:
        """While the state machine's buffer is full (`room` is 0), `apply` is not called; then all entries arrive
        in order.
        """
        leader = await cluster.leader()
        await leader.write()
        await cluster.settle()
        for member in cluster.members.values():
            member.machine.room = 0

        submissions = [await leader.submit() for _ in range(3)]
        await asyncio.sleep(0.1)
        submissions += [await leader.submit() for _ in range(2)]
        await asyncio.sleep(0.1)
        cluster.referee.check()
        for member in cluster.members.values():
            member.machine.room = 1 << 30

        for submission in submissions:
            await leader.acknowledged(submission)

    @on_cluster()
    async def test_replay_waits_for_room(self, cluster: ClusterUnderTest) -> None:
        """An engine that starts with a full buffer waits for free capacity before it replays entries."""
        leader = await cluster.leader()
        for _ in range(5):
            await leader.write()

        await cluster.settle()
        for member in cluster.members.values():
            await member.stop()

        starting = [asyncio.ensure_future(member.start(room=0)) for member in cluster.members.values()]
        await asyncio.sleep(0.3)
        cluster.referee.check()
        for member in cluster.members.values():
            member.machine.room = 1 << 30

        await asyncio.gather(*starting)
        await cluster.settle()

    @on_cluster()
    async def test_a_restart_replays_what_the_machine_lacks(self, cluster: ClusterUnderTest) -> None:
        """Entries that storage has are not applied again; the others are, in order and with their terms.

        The members' recording state machines check every entry that they get. A violation fails the test.
        """
        leader = await cluster.leader()
        for _ in range(7):
            await leader.write()
        await cluster.settle()
        # Storage keeps only the entries so far, so the next three must be replayed from the log.
        for member in cluster.members.values():
            member.machine.store()
        for _ in range(3):
            await leader.write()

        await cluster.settle()
        for member in cluster.members.values():
            await member.stop()

        await cluster.restart()
        await cluster.settle()
        await (await cluster.leader()).write()

    @on_cluster()
    async def test_what_is_in_flight_at_a_stop_has_an_honest_outcome(self, cluster: ClusterUnderTest) -> None:
        """Pending proposals end as unknown, or with their position; one reported as not applied never appears."""
        await cluster.leader()
        for member in list(cluster.members.values()):
            calls = [asyncio.ensure_future(member.submit(timeout_s=20.0)) for _ in range(10)]
            # These iterations let the calls reach the engine.
            for _ in range(5):
                await asyncio.sleep(0)
            await member.stop(transfer=True)
            await asyncio.gather(*calls)
            await member.start()
            await cluster.leader()
        await cluster.settle()

    @on_cluster(started=False)
    async def test_nothing_is_served_before_start_and_after_stop(self, cluster: ClusterUnderTest) -> None:
        """`submit` raises NotApplied and `read_index` Unavailable; `stop` without `start` is allowed."""
        cluster.first.make()
        await _refuses(cluster, cluster.first, "before `start`")
        await cluster.first.stop()
        await cluster.start()
        for member in cluster.members.values():
            await member.stop()
            await _refuses(cluster, member, "after `stop`")

    @on_cluster()
    async def test_levels_that_are_not_claimed_are_unavailable(self, cluster: ClusterUnderTest) -> None:
        """`read_index` refuses a level that the engine does not claim, instead of returning a weaker read."""
        for level, capability in LEVELS.items():
            if capability in self.capabilities():
                continue
            for member in cluster.members.values():
                try:
                    index = await member.read_index(level, timeout_s=1.0)
                except Unavailable:
                    continue
                raise AssertionError(
                    f"{level} reads are not a declared capability: expected Unavailable, got index {index}"
                )

    @on_cluster()
    async def test_roles_are_told(self, cluster: ClusterUnderTest) -> None:
        """The engine calls `on_role` on every change of role, term or leader, including the stop."""
        leader = await cluster.leader()
        await leader.write()
        await _wait_for_roles(cluster)
        assert ("leader", leader.engine.status().term, leader.node_id) in leader.machine.roles, (
            f"{leader} leads, but reported {leader.machine.roles}: the engine must call `on_role`"
        )
        for member in cluster.members.values():
            await member.stop()
            assert member.machine.roles[-1][0] == "stopped", (
                f"{member} stopped, but reported {member.machine.roles[-1]} last: call `on_role` at each change"
            )

        await cluster.restart()
        await cluster.leader()
        await _wait_for_roles(cluster)

    @on_cluster()
    async def test_a_term_is_never_used_twice(self, cluster: ClusterUnderTest) -> None:
        """After every restart, the leader has a higher term than before."""
        term = 0
        for _ in range(4):
            leader = await cluster.leader()
            await leader.write()
            before = term
            term = leader.engine.status().term
            assert term > before, f"{leader} leads in term {term} again after a restart: a term is never used twice"
            for member in cluster.members.values():
                await member.stop()
            await cluster.restart()

    @on_cluster()
    async def test_what_it_says_of_itself(self, cluster: ClusterUnderTest) -> None:
        """The engine's `status` is consistent at any time, and every member lists the same `members`."""
        await (await cluster.leader()).write()
        await cluster.settle()
        for member in cluster.members.values():
            status = member.engine.status()
            assert status.role in ("leader", "follower"), f"{member} is {status.role} in a healthy cluster"
            assert status.term > 0, "terms count from 1"
            assert status.commit_index <= status.last_index, f"{status.commit_index} committed of {status.last_index}"
            assert member.machine.applied.index <= status.commit_index, "applied entries must be committed"
            for name, value in status.figures.items():
                assert re.fullmatch(r"[a-z][a-z0-9]*(_[a-z0-9]+)*", name), f"metric {name!r} is not in snake_case"
                assert isinstance(value, int | float), f"metric {name} is {value!r}, which is not a number"

            assert set(member.engine.members()) == set(cluster.configured), (
                f"{member} lists the members {member.engine.members()}, but they are {cluster.configured}"
            )

    @unless("replicated")
    @on_cluster(started=False)
    async def test_member_has_its_advertised_address(self, cluster: ClusterUnderTest) -> None:
        """A node that listens on another address still reports the advertised one."""
        advertised = cluster.configured[0].address
        cluster.first.bind = advertised.replace("127.0.0.1", "localhost")
        await cluster.start()
        engine = cluster.first.engine
        addresses = {each.address for each in engine.members()} | {each.address for each in engine.member_statuses()}
        assert addresses == {advertised}, f"a member's address is `advertise`, not `bind`: {addresses}"

    @needs("simulatable")
    @on_cluster()
    async def test_new_entries_have_the_leaders_term(self, cluster: ClusterUnderTest) -> None:
        """An entry has the term of the leader that accepted it, so no position is given to two entries."""
        for _ in range(2):
            leader = await cluster.leader()
            position = (await leader.write()).applied
            term = leader.engine.status().term
            assert position is not None
            assert position.term == term, f"the entry at {position} must have its leader's term {term}"
            await leader.stop()
            await leader.start()

    @on_cluster(base=Position(50, 4))
    async def test_a_log_may_begin_above_nothing(self, cluster: ClusterUnderTest) -> None:
        """A log can start above index 0, as after a change of engine: indexes continue, and terms never decrease."""
        for member in cluster.members.values():
            submission = await member.write()
            assert submission.applied is not None
            assert submission.applied.index > 50, f"an entry was applied at {submission.applied}, below the base"
            assert submission.applied.term >= 4, (
                f"an entry was applied in {submission.applied}, of a term before the base"
            )

        for member in cluster.members.values():
            await member.stop()
        await cluster.restart()
        await (await cluster.leader()).write()

    @on_cluster(started=False)
    async def test_a_new_cluster_begins_by_bootstrap_only(self, cluster: ClusterUnderTest) -> None:
        """With an empty log, `start` raises ConfigError or waits for a leader; the node never leads by itself."""
        for member in cluster.members.values():
            try:
                await member.start()
            except ConfigError:
                await member.abandon()

        if cluster.running:
            # This is long enough for a faulty engine to elect itself.
            await asyncio.sleep(2.0)
        now = asyncio.get_running_loop().time
        for member in cluster.running:
            assert member.engine.status().role != "leader", f"{member} leads, but the cluster was never bootstrapped"
            # In real time, a busy machine can make the refusal late, so an unknown outcome is retried.
            retry_until = now() + (0.0 if member.is_simulated else LIMIT_S)
            submission = await member.submit(timeout_s=0.5)
            while isinstance(submission.error, OutcomeUnknown) and now() < retry_until:
                submission = await member.submit(timeout_s=0.5)
            assert isinstance(submission.error, NotApplied), f"{member} accepted an entry before bootstrap"
            await member.stop()

    @unless("membership")
    @on_cluster()
    async def test_changes_of_membership_are_refused_by_name(self, cluster: ClusterUnderTest) -> None:
        """Without the capability `membership`, changes raise InvalidRequest with code membership_unsupported."""
        engine = (await cluster.leader()).engine
        newcomer = Member("node9", "127.0.0.1:7999")
        for change in (
            partial(engine.add_member, newcomer, 1.0),
            partial(engine.remove_member, "node1", 1.0),
            partial(engine.transfer_leadership, None, 1.0),
        ):
            code = None
            try:
                await change()
            except InvalidRequest as error:
                code = error.code
            assert code == "membership_unsupported", (
                "membership is not claimed, so a change must raise InvalidRequest with code membership_unsupported, "
                f"not {code}"
            )


def _flip_last_bit(entry: bytes) -> bytes:
    return entry[:-1] + bytes([entry[-1] ^ 1])


async def _refuses(cluster: ClusterUnderTest, member: ClusterMember, when: str) -> None:
    """Check that an engine that is not running refuses writes and reads. `when` begins the failure message."""
    role = member.engine.status().role
    assert role in ("starting", "stopped"), f"{when} the role must be starting or stopped, not {role}"
    assert member.engine.place(cluster.new_entry(member)) is None, f"{when} `place` must return None"
    try:
        await member.engine.submit(cluster.new_entry(member), 0.2)
    except NotApplied:
        pass
    else:
        raise AssertionError(f"{when} `submit` must raise NotApplied")

    for level in LEVELS:
        try:
            await member.read_index(level, timeout_s=0.2)
        except Unavailable:
            continue
        raise AssertionError(f"{when} `read_index` must raise Unavailable")


async def _wait_for_roles(cluster: ClusterUnderTest) -> None:
    for member in cluster.running:
        await _wait_for_role(member)


async def _wait_for_role(member: ClusterMember) -> None:
    """Wait until the last role that the engine reported through `on_role` matches its status."""
    await until(
        lambda: _role_of(member) == member.machine.roles[-1],
        lambda: f"{member} is {_role_of(member)}, but reported {member.machine.roles}: call `on_role` at each change",
        1.0,
    )


def _role_of(member: ClusterMember) -> tuple[str, int, str | None]:
    status = member.engine.status()
    return (status.role, status.term, status.leader)
