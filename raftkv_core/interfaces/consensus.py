"""Consensus engines order entries, make them durable on a majority, and pass them to the state machine in order.

The core creates an engine with `factory(context, settings)` and runs it on the node's event loop. It works the same
on every member: followers forward requests to the leader. An engine takes time, randomness, files, sockets and tasks
only from its context, so that tests can simulate it; one that runs Raft in another process does not claim
`simulatable`.
"""

from __future__ import annotations

import random
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Literal, NamedTuple, Protocol

from raftkv_core.errors import InvalidRequest, Unavailable
from raftkv_core.interfaces.log import Log
from raftkv_core.limits import ENTRY_BYTES_MAX
from raftkv_core.values import Entry, EntryKind, Finding, Outcome, Position

__all__ = [
    "Clock",
    "Consensus",
    "ConsensusCapability",
    "ConsensusContext",
    "ConsensusStatus",
    "Entry",
    "EntryKind",
    "Finding",
    "Identity",
    "Level",
    "LogBudget",
    "Machine",
    "Member",
    "MemberStatus",
    "MemoryNotes",
    "Notes",
    "Position",
    "Refusal",
    "Role",
    "Snapshot",
    "SurvivingLog",
]

ConsensusCapability = Literal[
    "replicated", "membership", "observers", "linearizable_reads", "lease_reads", "simulatable"
]
Level = Literal["linearizable", "lease", "stale"]
Role = Literal["leader", "follower", "candidate", "learner", "observer", "starting", "stopped"]


@dataclass(frozen=True, slots=True)
class Identity:
    """The identity of this node. `cluster_id` and `history_id` are 32 hex digits, or "" while unknown."""

    node_id: str
    cluster_name: str
    cluster_id: str = ""
    history_id: str = ""
    directory_id: str = ""
    """32 hex digits, generated with the data directory. If a member returns with a different value, it has lost its
    disk, and with it its votes and acknowledged entries. "" if unknown."""


@dataclass(frozen=True, slots=True)
class Member:
    """One member. `address` is where its peers connect, `host:port`."""

    node_id: str
    address: str
    directory_id: str = ""
    """See `Identity.directory_id`. Only `surviving_members` and `bootstrap` set it, when the engine changes."""
    is_observer: bool = False
    """It has all data and no vote. Only for engines with the capability `observers`."""


@dataclass(frozen=True, slots=True)
class MemberStatus:
    """One member, or a node that is being added ("learner"), as seen by another node. None means unknown to that
    node."""

    node_id: str
    address: str
    role: Role | None
    """"leader", "follower", "learner" or "observer"; None for a voter when no leader is known."""
    reachable: bool | None
    """Whether the reporting node can reach it."""
    match_index: int | None
    """The last index at which its durable log matches the leader's; only the leader knows."""
    lag: int | None
    """Entries of the leader's log that it does not have yet."""


@dataclass(frozen=True, slots=True)
class ConsensusStatus:
    """The engine's local state. Reading it sends no messages."""

    role: Role
    term: int
    leader: str | None
    """Node id of the leader, None if unknown."""
    commit_index: int
    last_index: int
    figures: dict[str, int | float] = field(default_factory=dict)
    """Numbers for status and metrics, by snake_case name. The node's health verdict uses these, if present:

    - `log_syncs`, `log_sync_seconds`: number and total duration of the log's fsyncs. `Log.figures` will do instead.
    - `waiting_s`: the age of an fsync that is still running.
    - `peer_probes`: a counter of requests that every peer sends each second, on a connection that the peer opened.
    - `bulk_bytes_received`: a counter that grows while large entries or a snapshot arrive.

    etcd's port exports the counters `peer_sent_bytes` and `peer_received_bytes`, and a histogram from the number
    `peer_round_trips` and their total duration `peer_round_trip_seconds`.
    """
    reason: str = ""
    """Why there is no known leader, in words, if the engine knows."""
    findings: Sequence[Finding] = ()
    """What an operator must act on, for `raftkv doctor` and its alert."""


class LogBudget(NamedTuple):
    """How long the log may grow for members that need it. The defaults hold until `Consensus.set_log_budget`."""

    away_entries: int = 0
    away_bytes: int = 0
    """For a member that is away or behind, so that it needs no snapshot; whichever of the two is reached first."""
    copy_bytes: int = 1 << 30
    """For a member that receives a snapshot, until it has caught up."""


class Snapshot(Protocol):
    """The machine's state as a stream of bytes: its position (`label`), exact length and chunks. Close it when
    done."""

    label: Position
    length_bytes: int

    def chunks(self) -> AsyncIterator[bytes]: ...
    async def close(self) -> None: ...


class Machine(Protocol):
    """The replicated state machine of this node, which the core passes to the engine.

    Only pass it entries that this node's own log has synced. Make all calls on the node's event loop.
    """

    @property
    def applied(self) -> Position:
        """The last entry whose outcome is known."""

    @property
    def durable(self) -> Position:
        """The position up to which storage survives a power loss. The log must keep everything after it."""

    @property
    def cluster_id(self) -> bytes:
        """The cluster's id, 16 bytes; b"" until the first command is applied or a snapshot is installed."""

    @property
    def history_id(self) -> bytes:
        """The epoch's id, in the same form.

        `Consensus.set_history` passes it to an engine's own log; the core updates its own log itself.
        """

    @property
    def room(self) -> int:
        """Bytes of entries that `apply` accepts now. At 0, call `wait_for_room`. Otherwise `apply` accepts a run of
        any length, so keep runs to about 100 KiB: the buffer is then exceeded by at most one run.
        """

    async def wait_for_room(self) -> None: ...

    def apply(self, prev_index: int, entries: Sequence[Entry]) -> None:
        """Apply entries in order. Never blocks, and never raises for an invalid command.

        Entries at or below `applied` are skipped. A gap (`prev_index` above `applied`) stops the node. So does the
        first entry of an epoch that began on restored data, if this store lacks that data ("needs a stream"): only
        the members that the cluster began with can use the log from entry 1.

        After `fatal`, whether called by the engine or the core, nothing is applied and `applied` no longer moves.
        """

    def advance(self, index: int, term: int) -> None:
        """Move the position past entries that have no effect and were not passed to `apply`."""

    async def make_durable(self, index: int) -> None:
        """Return when `durable.index >= index`."""

    async def snapshot(self) -> Snapshot: ...

    async def restore(self, chunks: AsyncIterator[bytes]) -> Position:
        """Install a snapshot: verify it, activate it and move the position. Proposals that wait for an entry at or
        below the new position end with OutcomeUnknown.

        Returns the durable position of storage: the snapshot's, or a later one. The engine may apply entries
        meanwhile. Raises StorageFull, usually after the first chunk, if the disk has no room: end the transfer then,
        and wait some seconds before the next.
        """

    @property
    def engine_state(self) -> bytes:
        """Opaque bytes that belong to the engine; b"" at first, and again after a new epoch begins."""

    def set_engine_state(self, state: bytes, at: Position) -> None:
        """Change `engine_state` in the same storage transaction as the entry at `at`.
        Call this before applying that entry."""

    def on_role(self, role: Role, term: int, leader: str | None) -> None:
        """Report every change of role, term or leader, from the start to "stopped".

        A term has only one leader: after a restart, a node never leads again in a term in which it led before.
        """

    def on_alone(self, alone: bool) -> None:
        """Report whether this node decides alone.

        Optional. True: this node leads, has applied every acknowledged entry, and no other node can lead or
        acknowledge anything without it, so reads need no `read_index`. Report False before that ends.
        """

    def fatal(self, reason: str) -> None:
        """Stop the node and log the reason. Nothing is acknowledged afterwards."""


class Clock(Protocol):
    """Times in seconds. `boottime` keeps running while the machine is suspended (for leases); use `monotonic`
    elsewhere."""

    def monotonic(self) -> float: ...
    def boottime(self) -> float: ...
    async def sleep(self, seconds: float) -> None: ...


class Network(Protocol):
    """Peer traffic. Streams are `asyncio.StreamReader` and `StreamWriter`, or behave like them.

    At `stop`, the engine closes its listener and all connections, including accepted ones.
    """

    async def listen(self, address: str, accept: Callable[[Any, Any], Awaitable[None]]) -> Any:
        """Listen for peers, and return an object with `close()`. Each connection runs `accept` in its own task.
        Raises OSError."""

    async def connect(self, address: str, timeout_s: float) -> tuple[Any, Any]:
        """Connect to a peer. Raises OSError or asyncio.TimeoutError (which is not an OSError in Python 3.10)."""


class Notes(Protocol):
    """A few KiB that an engine keeps beside the log, on this node only. They are removed with the log."""

    def load(self) -> bytes:
        """Return what was saved last, b"" at first. Blocks. Raises OSError if it is damaged."""

    async def save(self, data: bytes) -> None:
        """Replace the notes durably; a crash leaves the old or the new ones. Raises OSError."""


class MemoryNotes:
    """`Notes` for tests and simulations."""

    data = b""

    def load(self) -> bytes:
        return self.data

    async def save(self, data: bytes) -> None:
        self.data = data


def _no_clients() -> Callable[[bytes, float], Awaitable[Outcome]]:
    """The default of `propose`, for older tests that create a context without it."""

    async def refuse(command: bytes, timeout_s: float) -> Outcome:  # noqa: ARG001
        raise Unavailable("this engine accepts no clients")

    return refuse


@dataclass(frozen=True)
class ConsensusContext:
    """Everything that an engine may use."""

    directory: Path
    """The engine's own folder in the data directory."""
    identity: Identity
    bind: str
    advertise: str
    members: Sequence[Member]
    """The members in the configuration, including this one: those that start the cluster, with their current
    addresses."""
    open_log: Callable[[], Log]
    """Opens this node's durable log; call it once. Raises DataDirectoryError if log and store do not belong together.
    An engine that keeps its own log never calls this; it implements `Consensus.surviving_log` instead."""
    clock: Clock
    random: random.Random
    network: Network
    spawn: Callable[[Coroutine[Any, Any, None], str], Any]
    """Start a named task. An exception in it stops the node. The task is cancelled at stop."""
    logger: Any
    """A structlog logger."""
    propose: Callable[[bytes, float], Awaitable[Outcome]] = field(default_factory=_no_clients)
    """Propose a client's encoded command, with a timeout in seconds, like `Store.propose` of a transport. For engines
    that accept clients themselves."""
    secret: bytes = field(default=b"", repr=False)
    """The cluster's secret, which peers prove to each other; b"" if none is required."""
    insecure: bool = False
    """The configuration allows peers from beyond loopback without a credential. The core has checked it."""
    describe: Callable[[], bytes] = bytes
    """Returns this node's answer to another member's `Consensus.ask_description`: a few KiB."""
    previous_secret: bytes = field(default=b"", repr=False)
    """The secret that is being replaced, or b"". Accept it too, and prove it to peers that refuse `secret`."""
    answer_member: Callable[[bytes], Awaitable[bytes]] | None = None
    """Returns this node's answer to another member's `Consensus.ask_member`: up to 2 MiB. It raises nothing."""
    notes: Notes = field(default_factory=MemoryNotes)
    syncs: bool = True
    """False with `[log] sync = false`: a power loss may take entries that `open_log` has reported as synced."""
    lists_itself: bool = True
    """Whether `cluster.members` names this node. If not, its address in `members` is only its own word."""


@dataclass(frozen=True)
class SurvivingLog:
    """The log that the node's previous run left; see `Consensus.surviving_log`."""

    begun: bool
    """Whether the log belongs to a cluster, even if it is empty. False while the store has data means a lost log."""
    first_index: int
    """Index of the first kept entry; `last.index + 1` if there is none."""
    last: Position
    """Position of the last entry. In an empty log, the position that it starts after; (0, 0) for a new one."""
    read: Callable[[int], AsyncIterator[Sequence[Entry]]]
    """Yields all entries from an index on, committed or not, in runs of about 100 KiB; `raftkv recover` applies them.
    Raises DataDirectoryError if some of them have been trimmed.
    """
    history_id: bytes = b""
    """The last value of `Consensus.set_history`; b"" if there was none, or if the engine does not store it."""
    may_lag: bool = False
    """The store may be ahead of the log, because the node ended while it installed a snapshot. Otherwise a log that
    ends before the store has lost entries."""
    base: Position | None = None
    """The lowest position of a store that this log can continue; it is committed. A repair needs it."""


class Refusal(NamedTuple):
    """Why a member refuses to start, on the word of a peer; see `Consensus.forget_witness`."""

    reason: str
    witness: str
    """The peer's node id; "" if the release that stored the refusal did not record it."""
    address: str
    """Where the witness answered; "" likewise."""


class Consensus(ABC):
    """One member's consensus engine."""

    entry_bytes_max: int = ENTRY_BYTES_MAX
    """Size of the largest entry that it accepts. A node refuses to start with less than `limits.ENTRY_BYTES_MAX`."""

    @abstractmethod
    def __init__(self, context: ConsensusContext, settings: Any) -> None: ...

    async def ask_before_bootstrap(self, members: Sequence[Member]) -> bool:  # noqa: ARG002
        """Return whether `bootstrap` is needed. Called before it, on a node that has no epoch.

        Returns once every other member has answered that it belongs to no cluster. If several members bootstrap at
        the same time, they agree on one of them. False: the cluster already exists, started by this node or another
        member, so the core only calls `start`. Raises IdentityMismatch if a member belongs to a cluster of which this
        node, in its current state, is not a member.
        """
        return True

    async def surviving_log(self) -> SurvivingLog | None:
        """Describe the engine's own log, or return None if it uses the core's. Called before each start, after
        `bootstrap`, and by `recover`.

        The core compares it with the store, as it does for its own log. It refuses to start if acknowledged entries
        are lost, or if log and store belong to different nodes.
        """
        return None

    def set_history(self, history_id: bytes) -> None:  # noqa: B027
        """Store the epoch's id (16 bytes) when an epoch begins or is joined. Called within `Machine.apply`
        or `restore`, before storage holds any of its data. An engine that keeps its own log makes the id durable
        there before it returns; the core updates its own log itself.
        """

    async def surviving_members(self, engine_state: bytes) -> Sequence[Member] | None:  # noqa: ARG002
        """Return the voters, before a start. `raftkv migrate` starts the next engine's cluster with them.

        `engine_state` is this engine's state in the store (`Machine.engine_state`), or b"". Members with equal state
        must return equal answers. None means the members in the configuration; only engines without the capability
        `membership` may return it.
        """
        return None

    async def forget_witness(self, confirm: Callable[[Refusal], None]) -> Refusal | None:  # noqa: ARG002
        """Optional. Durably drop the stored refusal and return it; None if there is none. Called instead of `start`.

        Call `confirm` before any change, and pass on what it raises. Afterwards the member must not vote until it has
        met the witness, or all members if that is unknown. Raises DataDirectoryError if the change cannot be stored,
        or if the member's own records show that it has lost data.
        """
        return None

    @abstractmethod
    async def bootstrap(self, members: Sequence[Member], base: Position) -> None:
        """Make this the first member of a new cluster. Called once, before `start`, on an empty log.

        `base` is where the log begins: (0, 0), or the sealed position after a change of engine. At (0, 0), the other
        `members` start with empty logs and without this call. Above it every member has the same data, and each of
        them is bootstrapped: a store without its log would count as having lost entries. All of them then get equal
        `members`, including directory ids, and must write identical bytes to their logs.
        """

    @abstractmethod
    async def start(self, machine: Machine) -> None:
        """Replay the entries that the machine lacks, and join the cluster. Return when the engine runs, even without
        a leader.

        Pass no entry at or below `machine.applied`. With an empty log and without `bootstrap`, wait for a leader to
        make contact, and never lead before; an engine whose clusters cannot be joined raises ConfigError.
        """

    @abstractmethod
    async def stop(self, *, transfer: bool, deadline_s: float) -> None:
        """Hand over leadership if `transfer` is set and it is possible, then stop within the deadline and close the
        log.

        Pending calls end: `submit` with OutcomeUnknown unless the outcome is known, `read_index` with Unavailable.
        After this returns, pass nothing to the machine. Called once, even if `start` failed or was never called.
        """

    @abstractmethod
    async def submit(self, entry: bytes, timeout_s: float) -> Position | None:
        """Propose one command entry. Send it at most once: no layer below may retry.

        Return its position if known, else None. Index 0 with a term means that the entry is in a log with that term,
        or will be, or in none; use it if the leader that received the entry does not answer. The core notifies
        waiters as entries are applied, and works out from them which entries can never arrive.

        End within `timeout_s`. Raise NotApplied only if the entry can never be applied, so not after it may have left
        this node, else OutcomeUnknown. Raise NotApplied for an entry that `check_entry`
        (`raftkv_core.commands.entries`) refuses, and for all entries before `start` and after `stop`.
        """

    def place(self, entry: bytes) -> Position | None:  # noqa: ARG002
        """Optional fast path of `submit` for entries that need no waiting, such as on a leader that appends to its
        own log. Return None if it did nothing, also for an entry that `submit` would refuse; the core then calls
        `submit`.
        """
        return None

    @abstractmethod
    async def read_index(self, level: Level, timeout_s: float) -> int:
        """Return an index I such that a read that has seen `applied >= I` satisfies `level`.

        This node must apply index I soon, even right after an election without writes (see `Machine.advance`). Raise
        Unavailable if no such index is available in time, or if the engine does not support the level.
        """

    @abstractmethod
    def status(self) -> ConsensusStatus: ...

    @abstractmethod
    def members(self) -> Sequence[Member]:
        """Return the voters."""

    def observers(self) -> Sequence[Member]:
        """Return the members that have no vote, without nodes that are being added. Engines with the capability
        `observers` override this.

        An observer takes every call that a follower takes. It counts for no quorum, and never leads.
        """
        return ()

    def member_statuses(self) -> Sequence[MemberStatus]:
        """Return the voters, then observers and nodes that are being added, as far as this node knows. Sends no
        messages."""
        leader = self.status().leader

        def role_of(member: Member) -> Role | None:
            if member.is_observer:
                return "observer"
            return None if leader is None else "leader" if member.node_id == leader else "follower"

        return [
            MemberStatus(member.node_id, member.address, role_of(member), reachable=None, match_index=None, lag=None)
            for member in (*self.members(), *self.observers())
        ]

    async def ask_member_statuses(self, timeout_s: float) -> Sequence[MemberStatus]:  # noqa: ARG002
        """Return the leader's view of the members, or this node's own if no leader answers in time."""
        return self.member_statuses()

    async def ask_description(self, node_id: str, timeout_s: float) -> bytes:  # noqa: ARG002
        """Optional. Return `ConsensusContext.describe()` of another member, with or without a leader; b"" if its
        release cannot answer that. Raises Unavailable if it does not answer in time."""
        return b""

    async def ask_member(self, node_id: str, request: bytes, timeout_s: float) -> bytes:  # noqa: ARG002
        """Optional. Return `ConsensusContext.answer_member(request)` of another member, with or without a leader.
        The request is never empty. Raises Unavailable if the member does not answer in time.

        With this and `ask_description`, a member repairs a damaged store. Meanwhile the engine is started with a
        machine that stands at `SurvivingLog.base`, has no ids and no `engine_state`, and never becomes more durable.
        """
        raise Unavailable(f"{type(self).__name__} cannot ask {node_id}")

    def connected_peers(self) -> Sequence[str]:
        """Optional. Return the ids of the nodes that this one has a connection to, members or not. An engine that
        keeps its members in `engine_state` loses them with a damaged store, and the repair then asks these nodes."""
        return ()

    async def try_connections(self, context: ConsensusContext, settings: Any) -> Mapping[str, str] | None:  # noqa: ARG002
        """Optional. Open and close a connection to each other member, as an engine with this context and these
        settings would after a restart; while no members are known, to those of `context.members`. Leave the
        connections in use alone. May be called before `start`.

        Return the reason of each failure by node id, within seconds; None if the engine cannot try. Raise ConfigError
        if such an engine would not start.
        """
        return None

    async def add_member(self, member: Member, timeout_s: float) -> None:  # noqa: ARG002
        """Add a member, and return when it has caught up. Engines with the capability `membership` override this
        method and the next two.

        A new member first receives a snapshot (`Machine.snapshot` here, `Machine.restore` there), then the entries
        after its label. That holds even if the log still contains entry 1: the epoch may have begun on restored
        data, which is in no log.

        With the capability `observers`, a member gets the role that `member.is_observer` asks for, also if it has the
        other one. A voter may be away when it loses its vote, and a leader hands over first.
        """
        self._no_membership()

    async def remove_member(self, node_id: str, timeout_s: float) -> None:  # noqa: ARG002
        self._no_membership()

    async def transfer_leadership(self, node_id: str | None, timeout_s: float) -> None:  # noqa: ARG002
        self._no_membership()

    def refuse_to_lead(self, reason: str) -> None:  # noqa: B027
        """Never lead again in this process, because this member's data is faulty. If it leads, hand over at once,
        even if other members ask it to lead. Keep voting and keep the log. Called after `start`, and only on engines
        that claim `replicated`.
        """

    async def step_down(self, abstain_s: float) -> None:  # noqa: ARG002
        """Optional. Give up leadership without a successor, and do not campaign for about `abstain_s` seconds.

        The node calls this on a leader that makes no progress, where a transfer would not work either. The member
        keeps voting, and may lead again afterwards. Do nothing on a follower or on the only voter. The role may
        change shortly after this returns. Raises Unavailable if the engine cannot step down.
        """
        raise Unavailable(f"{type(self).__name__} cannot step down; restart this node to replace it as the leader")

    def trim(self, index: int) -> None:  # noqa: B027
        """Drop log entries at or below `index` when convenient: the machine has stored them durably.

        The core has already left out the entries that slow followers need, according to `[log] keep_entries` and
        `keep_bytes`. It measures those bytes in its own log (`ConsensusContext.open_log`); an engine that keeps its
        own log must limit its size itself.
        """

    def set_log_budget(self, budget: LogBudget) -> None:  # noqa: B027
        """Optional. Keep entries that `trim` would drop but other members need, within `budget`, and drop them once
        nobody does. Called about once a second, between `start` and `stop`."""

    def set_watched(self, is_watched: bool) -> None:  # noqa: B027
        """Optional. Learn whether a watch, a lock or a read here waits for the writes of other nodes; at first none
        does. While none does, a follower may gather entries for some milliseconds. May be called at any time."""

    def _no_membership(self) -> None:
        raise InvalidRequest(
            f"{type(self).__name__} cannot change members; use a consensus engine with the capability membership",
            code="membership_unsupported",
        )
