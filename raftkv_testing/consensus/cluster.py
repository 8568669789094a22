"""The cluster under test of the consensus contract: members with their engines and state machines, across
restarts.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Iterator, Sequence
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from dataclasses import replace
from typing import Any, Final, Protocol, TypeVar

from raftkv_core.addresses import Address
from raftkv_core.commands.entries import ProposalId, encode_entry
from raftkv_core.errors import ConfigError, NotApplied, OutcomeUnknown, Unavailable
from raftkv_core.interfaces.consensus import Consensus, ConsensusContext, Level, Member, Position
from raftkv_server.node.engine_dependencies import SystemClock
from raftkv_server.node.storage.log_consistency import check_log
from raftkv_testing.consensus.recording_fsm import NOTHING, RecordingMachine, Referee, Stored, Submission
from raftkv_testing.ports import free_ports
from raftkv_testing.real_consensus_context import RealLife, RealNode, RealNodes
from raftkv_testing.simulation.clock import SimulatedClock
from raftkv_testing.simulation.context import EPOCH, Life, SimulatedNode, Simulation
from raftkv_testing.simulation.executor import SimulatedCrash

__all__ = ["CURRENT_MEMBER", "ClusterMember", "ClusterUnderTest", "MakesMembers", "until", "within"]

LIMIT_S: Final = 30.0
"""Seconds in which every expected event must happen."""

TIMEOUT_S: Final = 5.0
"""Timeout of requests, in seconds."""

GRACE_S: Final = 1.0
"""Seconds by which a request may exceed its deadline."""

REAL_GRACE_S: Final = 5.0
"""Seconds by which a request may exceed its deadline in real time, where a busy machine may pause a process."""

POLL_S: Final = 0.002

SHORT_TIMEOUTS_S: Final = tuple(1e-5 * 1.5**step for step in range(21))
"""Request timeouts from 10 µs to 33 ms, so that a deadline passes at each step of a request."""

OTHER_EPOCH: Final = "78" * 16

CURRENT_MEMBER: Final[ContextVar[str]] = ContextVar("member", default="")
"""The id of the member whose engine is running. The tasks that an engine starts inherit it."""

T = TypeVar("T")


class MakesMembers(Protocol):
    def make_member(self, context: ConsensusContext) -> Consensus: ...


async def until(condition: Callable[[], object], sentence: Callable[[], str], limit_s: float = LIMIT_S) -> None:
    """Wait until the condition holds. Raise an AssertionError with `sentence` after `limit_s`."""
    deadline = asyncio.get_running_loop().time() + limit_s
    while not condition():
        if asyncio.get_running_loop().time() > deadline:
            raise AssertionError(sentence())
        await asyncio.sleep(POLL_S)


async def within(work: Awaitable[T], sentence: str, limit_s: float = LIMIT_S) -> T:
    """Return the result of `work`. Raise an AssertionError with `sentence` after `limit_s`."""
    try:
        return await asyncio.wait_for(work, limit_s)
    except asyncio.TimeoutError:
        raise AssertionError(f"{sentence} (timed out after {limit_s:.0f} s)") from None


class ClusterMember:
    """A member of the test cluster, with its engine and state machine. It persists across restarts."""

    engine: Consensus
    machine: RecordingMachine

    def __init__(self, cluster: ClusterUnderTest, node: SimulatedNode | RealNode, stored: Stored) -> None:
        self.node_id = node.node_id
        self.running = False
        self.bind = ""
        """The address to listen on from the next start, if it is not the advertised address."""
        self._has_run = False
        self._cluster = cluster
        self._node = node
        self._stored = stored
        self._calls: set[asyncio.Task[Any]] = set()

    def __repr__(self) -> str:
        return self.node_id

    @property
    def is_simulated(self) -> bool:
        return isinstance(self._node, SimulatedNode)

    @property
    def grace_s(self) -> float:
        return GRACE_S if self.is_simulated else REAL_GRACE_S

    @property
    def node(self) -> SimulatedNode:
        """The node of a simulated member: its disk, its clock and its log's executor."""
        assert isinstance(self._node, SimulatedNode)
        return self._node

    @property
    def life(self) -> Life | RealLife:
        assert self._node.life is not None, f"{self} is down"
        return self._node.life

    def _synced(self) -> int | None:
        return None if self._node.life is None else self._node.life.synced()

    @property
    def leads(self) -> bool:
        return self.running and not self.machine.dead and self.engine.status().role == "leader"

    # ---------------------------------------------------------------- life

    def make(self, *, room: int | None = None, begins_log: bool = False) -> None:
        """Start the member's process and create its state machine and engine, without starting the engine.

        `room` sets the free capacity of the state machine's buffer. `begins_log` means that the store has data but
        the log is new, as after a change of engine.
        """
        self.machine = RecordingMachine(
            self.node_id, self._cluster.referee, self._stored, synced=self._synced, on_epoch=self._record_epoch
        )
        if room is not None:
            self.machine.room = room

        life = self._node.begin(
            members=self._cluster.configured,
            on_fatal=self.machine.fatal,
            stored=self._stored,
            begins_log=begins_log,
        )
        life.on_end = self._ended
        # The stopped engine is dropped even if creating the new one fails.
        vars(self).pop("engine", None)
        context = replace(
            life.context,
            bind=self.bind or life.context.bind,
            describe=self.node_id.encode,
            answer_member=self._answer_member,
        )
        self.engine = self._cluster.kit.make_member(context)

    async def _answer_member(self, request: bytes) -> bytes:
        return request + self.node_id.encode()

    async def start(self, *, bootstrap: Sequence[Member] | None = None, room: int | None = None) -> None:
        """Create and start the member's engine. A simulated crash during the start is no error.

        `bootstrap` lists the members of a new cluster. `room` is the free capacity of the state machine's buffer.
        """
        is_restart = self._has_run
        self._has_run = True
        try:
            await self._begin(bootstrap, room)
        except SimulatedCrash:
            self.node.crashed()
        except (AssertionError, ConfigError):
            # Tests expect these as they are.
            raise
        except Exception as error:
            has_crashed_meanwhile = self._node.life is None
            if has_crashed_meanwhile:
                return
            if not is_restart:
                raise
            raise AssertionError(
                f"{self} could not restart on its existing data: {error!r}; after any stop, a node must replay the "
                "entries that its state machine lacks"
            ) from error

    async def refusal(self) -> Exception | None:
        """Try to start the member with a mismatched log and store. Return the error, or None if it starts."""
        try:
            await self._begin(None, None)
        except Exception as error:  # noqa: BLE001 - the test judges it
            await self.abandon()
            return error
        return None

    async def _begin(self, bootstrap: Sequence[Member] | None, room: int | None) -> None:
        """Create the engine, bootstrap the cluster if `bootstrap` lists its members, and start the engine."""
        with self._as_current_member():
            self.make(room=room, begins_log=bootstrap is not None and self._stored.position != NOTHING)
            if bootstrap is not None:
                await within(self.engine.bootstrap(bootstrap, self._stored.position), "bootstrap must end by itself")
        self.running = True
        await self._call(within(self._start(), "`start` returns when the engine runs"))

    async def _start(self) -> None:
        """Start the engine, after validating its own log (if it has one) as a real node does."""
        log = await self.engine.surviving_log()
        if log is not None:
            check_log(log, "the engine's log", self._stored.position, self._stored.history_id)
        await self.engine.start(self.machine)

    def _record_epoch(self, history_id: bytes) -> None:
        """Record the id of the Raft log (epoch) in the log and the engine before storage has it, as the node does."""
        try:
            if self.life.log is not None:
                self.life.log.set_history(history_id)
            self.engine.set_history(history_id)
        except SimulatedCrash:
            self.node.crashed()
            raise

    async def stop(self, *, transfer: bool = False) -> None:
        """Shut the member down gracefully, as a real node does."""
        await self.stop_engine(transfer=transfer)
        self.end_process()

    async def stop_engine(self, *, transfer: bool = False) -> None:
        """Call the engine's `stop`, and check that it and all pending calls end in time."""
        stopping = self.engine.stop(transfer=transfer, deadline_s=3.0)
        await within(stopping, "`stop` must end within its deadline", 3.0 + self.grace_s)
        self.machine.stopped = True
        await until(
            lambda: not self._calls,
            lambda: "`stop` must end the calls in flight: submit with OutcomeUnknown, read_index with Unavailable",
            self.grace_s,
        )

    def end_process(self) -> None:
        """Release the tasks, sockets and log that a stopped engine has left."""
        self._node.end()

    def kill(self) -> None:
        """Kill the process, like kill -9."""
        self.node.kill()

    def power_loss(self) -> None:
        """Cut the power. Unsynced data is lost, except for parts that the seed selects."""
        self.node.power_loss(self._cluster.simulation.random)

    async def go_down(self, *, loses_power: bool = True) -> None:
        """Cut the power, or kill the process. Outside the simulation, stop without transferring leadership."""
        if not self.is_simulated:
            await self.stop()
        elif loses_power:
            self.power_loss()
        else:
            self.kill()

    def move(self) -> Member:
        """Give the member another address, which no configuration has yet. The member must be down."""
        host, port = Address.parse(self._node.member.address)
        port = port + 1_000 if self.is_simulated else free_ports(1)[0]
        self._node.member = Member(self.node_id, f"{host}:{port}")
        return self._node.member

    def lose_log(self) -> None:
        """Delete the log, the node's or the engine's own, but not the store. The member must be down."""
        self._node.lose_log()

    def swap_store(self) -> None:
        """Replace the store by that of another cluster, which differs only in its epoch. The member must be
        down."""
        self._stored = replace(self._stored, history_id=bytes.fromhex(OTHER_EPOCH))

    async def abandon(self) -> None:
        """Stop the member in any state, ignoring errors."""
        if self._node.life is not None:
            with suppress(Exception):
                await asyncio.wait_for(self.engine.stop(transfer=False, deadline_s=1.0), 1.0 + self.grace_s)
            self._node.end()

    def _ended(self) -> None:
        """Clean up after the process has exited for any reason."""
        self.running = False
        self.machine.die()
        self._stored = self.machine.stored
        for task in self._calls:
            task.cancel()

    # ---------------------------------------------------------------- requests

    async def submit(self, data: bytes | None = None, *, timeout_s: float = TIMEOUT_S) -> Submission:
        """Submit one entry to the engine without retrying, and return the record of the call and its outcome.

        The safety checker (`Referee`) verifies the outcome. If the member dies meanwhile, the call never returns.
        """
        data = self._cluster.new_entry(self) if data is None else data
        submission = Submission(data, self.machine.life)
        self._cluster.referee.submissions[data] = submission
        # The member may die during the call.
        with suppress(Unavailable):
            await self._call(self._submit(submission, timeout_s))
        return submission

    async def _submit(self, submission: Submission, timeout_s: float) -> None:
        """Call the engine, and record the outcome in `submission`. Report a late or unexpected one as a violation."""
        complain = self._cluster.referee.complain
        try:
            # A real node first tries `place`, the engine's fast path, which may decline with None. Only every second
            # entry does so here, so that `submit` is tested too.
            tries_fast_path = len(self._cluster.referee.submissions) % 2 == 1
            if tries_fast_path:
                submission.position = self.engine.place(submission.data)
            if submission.position is None:
                submission.position = await self._in_time(self.engine.submit(submission.data, timeout_s), timeout_s)
        except (NotApplied, OutcomeUnknown) as error:
            submission.error = error
        except asyncio.TimeoutError:
            complain(f"submit did not end within {timeout_s:g} s: it must raise NotApplied or OutcomeUnknown in time")
        except Exception as error:  # noqa: BLE001 - whatever it is
            complain(f"submit raised {error!r}: it may raise NotApplied or OutcomeUnknown only")

        submission.returned = True

    async def write(self, *, timeout_s: float = TIMEOUT_S) -> Submission:
        """Submit an entry that must succeed, and wait until it is acknowledged.

        Outside the simulation this retries, because a busy machine may cause an election at any time.
        """
        if not self.is_simulated:
            return await self.write_at_last()
        submission = await self.submit(timeout_s=timeout_s)
        if submission.error is not None:
            raise AssertionError(
                f"submit on {self} raised {submission.error!r}, though there is a leader and a quorum: every member "
                "must accept entries, and a follower must forward them"
            ) from submission.error
        await self.acknowledged(submission)
        return submission

    async def acknowledged(self, submission: Submission) -> None:
        """Wait until the entry is applied on this member."""
        # This waits without polling, so that a test can read right after the acknowledgement.
        waiting = asyncio.ensure_future(submission.acknowledged.wait())
        await asyncio.wait((waiting,), timeout=0.1)
        waiting.cancel()
        await self._cluster.until(
            lambda: submission.applied,
            lambda: f"an entry submitted on {self} was taken, but never applied there: {self.where()}",
        )

    async def has_applied(self, index: int) -> None:
        """Wait until everything up to `index` is applied on this member."""
        await self._cluster.until(
            lambda: self.machine.applied.index >= index,
            lambda: (
                f"entry {index} is committed and must come to every node, but {self.where()}: what was "
                "acknowledged is never lost"
            ),
        )

    async def write_at_last(self) -> Submission:
        """Submit entries until one is applied here, and return its submission.

        Use this method when an election may be running. The entries of the other attempts may be applied too.
        """
        deadline = asyncio.get_running_loop().time() + LIMIT_S
        attempts: list[Submission] = []
        while asyncio.get_running_loop().time() < deadline:
            attempts.append(await self.submit(timeout_s=1.0))
            await _wait_for_outcome(attempts[-1], timeout_s=1.0)
            for submission in attempts:
                if submission.applied is not None:
                    return submission

            await asyncio.sleep(0.02)
            # A violation of the contract explains a failure better than the timeout would.
            self._cluster.referee.check()

        raise AssertionError(f"{self} did not apply the entries submitted to it in time: {self.where()}")

    async def read(self, level: Level = "linearizable", *, timeout_s: float = TIMEOUT_S) -> int:
        """Read at this level, as the node does, and check that the read sees everything acknowledged before.

        Raises Unavailable if the engine does.
        """
        referee = self._cluster.referee
        before = referee.acknowledged
        index = await self.read_index(level, timeout_s=timeout_s)
        assert index >= before, (
            f"a {level} read on {self} returned index {index}, but {before} had been acknowledged or read "
            "before it started: a read must see all earlier writes"
        )
        machine = self.machine
        await self._cluster.until(
            lambda: machine.applied.index >= index or machine.dead,
            lambda: (
                f"a {level} read on {self} must see index {index}, which is never applied: {self.where()}; entries "
                "without effect are passed with `advance`, or the read waits for ever"
            ),
        )
        if machine.dead:
            raise Unavailable(f"{self} died")

        # Later reads must also see what this one saw.
        seen = max((entry.index for entry in machine.commands if entry.index <= index), default=0)
        referee.acknowledged = max(referee.acknowledged, seen)
        return index

    async def read_index(self, level: Level, *, timeout_s: float = TIMEOUT_S) -> int:
        """Call the engine's `read_index`. Unavailable passes through; any other exception fails the test."""
        try:
            return await self._call(self._in_time(self.engine.read_index(level, timeout_s), timeout_s))
        except Unavailable:
            raise
        except asyncio.TimeoutError:
            raise AssertionError(
                f"read_index did not return within its timeout of {timeout_s:g} s: it must raise Unavailable"
            ) from None
        except Exception as error:
            raise AssertionError(f"read_index raised {error!r}: it may raise only Unavailable") from error

    async def _in_time(self, work: Coroutine[Any, Any, T], timeout_s: float) -> T:
        """Raise asyncio.TimeoutError if `work` exceeds the timeout on the member's own clock, which is paused
        while the member is frozen.
        """
        task = asyncio.ensure_future(work)
        clock = self._node.clock if isinstance(self._node, SimulatedNode) else SystemClock()
        deadline = clock.monotonic() + timeout_s + self.grace_s
        try:
            while not task.done():
                frozen = isinstance(clock, SimulatedClock) and clock.frozen
                left = deadline - clock.monotonic()
                if left <= 0 and not frozen:
                    raise asyncio.TimeoutError
                await asyncio.wait((task,), timeout=max(left, POLL_S))
            return task.result()
        finally:
            task.cancel()

    async def _call(self, work: Coroutine[Any, Any, T]) -> T:
        """Run `work` in a task that is cancelled when the member's process ends, and raise Unavailable then."""
        with self._as_current_member():
            task = asyncio.ensure_future(work)
        self._calls.add(task)
        task.add_done_callback(self._calls.discard)
        try:
            await asyncio.wait((task,))
        except asyncio.CancelledError:
            task.cancel()
            raise

        if task.cancelled():
            raise Unavailable(f"{self} died")
        return task.result()

    @contextmanager
    def _as_current_member(self) -> Iterator[None]:
        token = CURRENT_MEMBER.set(self.node_id)
        try:
            yield
        finally:
            CURRENT_MEMBER.reset(token)

    def where(self) -> str:
        """Describe the member's state, for the message of a failed assertion."""
        status = self.engine.status()
        return (
            f"{self} is {status.role} in term {status.term}, has {status.last_index} entries, {status.commit_index} "
            f"committed, {self.machine.applied.index} applied, faults: {self.machine.faults or 'none'}"
        )


async def _wait_for_outcome(submission: Submission, timeout_s: float) -> None:
    """Wait until the submitted entry is applied or has failed, or until the timeout."""
    now = asyncio.get_running_loop().time
    deadline = now() + timeout_s
    while submission.applied is None and submission.error is None and now() <= deadline:  # noqa: ASYNC110
        await asyncio.sleep(POLL_S)


class ClusterUnderTest:
    """A test cluster of `count` initial members, whose logs all start at position `base`."""

    def __init__(
        self, kit: MakesMembers, hosts: Simulation | RealNodes, count: int, base: Position = NOTHING
    ) -> None:
        self.kit = kit
        self.referee = Referee()
        self._hosts = hosts
        self._base = base
        self._entries = 0
        hosts.add_nodes(count)
        self.configured = list(hosts.members)
        self.members = {node.node_id: self._member(node) for node in hosts.nodes.values()}

    @property
    def simulation(self) -> Simulation:
        assert isinstance(self._hosts, Simulation)
        return self._hosts

    @property
    def network(self) -> Any:
        return self.simulation.network

    @property
    def first(self) -> ClusterMember:
        """The member that bootstraps the cluster."""
        return next(iter(self.members.values()))

    @property
    def running(self) -> list[ClusterMember]:
        return [member for member in self.members.values() if member.running and not member.machine.dead]

    def _member(self, node: SimulatedNode | RealNode) -> ClusterMember:
        history_id = b"" if self._base == NOTHING else bytes.fromhex(EPOCH)
        return ClusterMember(self, node, Stored(self._base, history_id=history_id))

    def add(self) -> tuple[ClusterMember, Member]:
        """Add a node that is not a member yet."""
        known = set(self._hosts.nodes)
        self._hosts.add_nodes(1)
        node = next(node for node_id, node in self._hosts.nodes.items() if node_id not in known)
        member = self.members[node.node_id] = ClusterMember(self, node, Stored())
        return member, node.member

    # ---------------------------------------------------------------- all of them

    async def start(self, *, written: bool = True) -> None:
        """Start a new cluster. The first member bootstraps it, or all do if they are restored from a backup.

        With `written`, a cluster of several members also writes one entry and waits until all have applied it. Before
        that, an engine is not required to survive the loss of the first member.
        """
        try:
            await self.first.start(bootstrap=self.configured)
            is_restored = self._base != NOTHING
            for member in list(self.members.values())[1:]:
                await member.start(bootstrap=self.configured if is_restored else None)
        except ConfigError as error:
            raise AssertionError(
                f"a cluster of {len(self.members)} could not be started: {error!r}; an engine that claims "
                "`replicated` must support several members, and every engine must support one"
            ) from error

        leader = await self.leader()
        if written and len(self.members) > 1:
            await leader.write()
            await self.settle()

    async def restart(self, members: Sequence[ClusterMember] | None = None) -> None:
        """Start all members that are down."""
        down = [member for member in self.members.values() if not member.running]
        for member in down if members is None else members:
            await member.start()

    def lose_power(self) -> None:
        """Cut the power of all members at once."""
        for member in self.running:
            member.power_loss()

    async def leader(self, among: Sequence[ClusterMember] | None = None) -> ClusterMember:
        """Wait until a running member leads in the newest term and all others know it."""

        def leading() -> list[ClusterMember]:
            candidates = self.running if among is None else list(among)
            statuses = [member.engine.status() for member in candidates]
            newest_term = max(status.term for status in statuses)
            known_leaders = {(status.term, status.leader) for status in statuses}
            return [
                member for member in candidates if member.leads and known_leaders == {(newest_term, member.node_id)}
            ]

        await self.until(
            leading,
            lambda: (
                "a quorum runs, but there is no leader that all know: "
                + "; ".join(member.where() for member in self.running)
            ),
        )
        return leading()[0]

    async def until(self, condition: Callable[[], object], sentence: Callable[[], str]) -> None:
        """Wait for the condition, but fail at once if a contract violation was recorded."""
        await until(lambda: self.referee.complaints or condition(), sentence)
        self.referee.check()

    def slow_link(self, source: ClusterMember, target: ClusterMember, latency_s: tuple[float, float]) -> None:
        """Delay the messages in one direction, if the network is simulated."""
        if source.is_simulated:
            self.network.slow(source.node_id, target.node_id, latency_s)

    def heal(self) -> None:
        """Repair all links, if the network is simulated."""
        if isinstance(self._hosts, Simulation):
            self.network.heal()

    def others(self, *but: ClusterMember) -> list[ClusterMember]:
        return [member for member in self.members.values() if member not in but]

    async def settle(self) -> None:
        """Wait until every running member has applied every entry that was ever applied, so that none is lost."""
        for member in self.running:
            await member.has_applied(max(self.referee.commands, default=0))

    async def finish(self) -> None:
        """End a test: check that all members agree, that nothing failed, and that all stop."""
        self.heal()
        await self.settle()
        for member in self.running:
            assert not member.machine.faults, f"{member} called fatal: {member.machine.faults}"
            await member.stop()
        self.referee.check()

    async def abandon(self) -> None:
        """Clean up, even after a failure."""
        for member in self.members.values():
            await member.abandon()

    def new_entry(self, member: ClusterMember, size: int = 10) -> bytes:
        """Create a unique entry."""
        self._entries += 1
        return encode_entry(
            bytes.fromhex(EPOCH), ProposalId(member.node_id, member.machine.life, self._entries), [bytes(size)]
        )

    def entry_of(self, member: ClusterMember, length: int) -> bytes:
        """Create an entry of exactly `length` bytes."""
        overhead = len(self.new_entry(member, 0))
        return self.new_entry(member, length - overhead)
