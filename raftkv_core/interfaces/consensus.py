"""Consensus engines order entries, make them durable on a majority, and pass them to the state machine in order.

The node creates an engine with `factory(context, settings)` and runs it on its event loop. It works the same
on every member: followers forward requests to the leader. An engine takes time, randomness, files, sockets and tasks
only from its context, so that tests can simulate it; one that runs Raft in another process does not declare the
capability `simulatable`.

An engine implements `Consensus`, and calls `Machine`. The methods of both are grouped by who needs them, so start
with the first group of each.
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
    """A cluster member. `address` is where its peers connect, as `host:port`."""

    node_id: str
    address: str
    directory_id: str = ""
    """See `Identity.directory_id`. Only `surviving_members` and `bootstrap` set it, when the engine changes."""
    is_observer: bool = False
    """Whether the member replicates all data without voting. Only for engines with the capability `observers`."""


@dataclass(frozen=True, slots=True)
class MemberStatus:
    """One member, or a node that is being added ("learner"), as seen by another node. None means unknown to that
    node."""

    node_id: str
    address: str
    role: Role | None
    """"leader", "follower", "learner" or "observer"; None for a voter when no leader is known."""
    reachable: bool | None
    """Whether the reporting node can reach this member."""
    match_index: int | None
    """The last index at which the member's durable log matches the leader's; only the leader knows."""
    lag: int | None
    """Number of entries in the leader's log that the member does not have yet."""


@dataclass(frozen=True, slots=True)
class ConsensusStatus:
    """This node's local view of the Raft state. Reading it sends no messages."""

    role: Role
    term: int
    leader: str | None
    """Node id of the leader, None if unknown."""
    commit_index: int
    last_index: int
    figures: dict[str, int | float] = field(default_factory=dict)
    """The engine's metrics, by snake_case name. The node's health check uses these, if present:

    - `log_syncs`, `log_sync_seconds`: number and total duration of the log's fsyncs. `Log.figures` will do instead.
    - `waiting_s`: the age of an fsync that is still running.
    - `peer_probes`: a counter of requests that every peer sends each second, on a connection that the peer opened.
    - `bulk_bytes_received`: a counter that grows while large entries or a snapshot arrive.
    - `unrequested_term`: the term of the last election that this member took part in, leadership transfers aside.
    - `transfer_term`: the last term in which this member asked another to take over its leadership.

    The etcd API listener exports the counters `peer_sent_bytes` and `peer_received_bytes`, and a histogram from the
    number `peer_round_trips` and their total duration `peer_round_trip_seconds`.
    """
    reason: str = ""
    """A human-readable reason why no leader is known, if the engine has one."""
    findings: Sequence[Finding] = ()
    """Problems that need an operator's attention, for `raftkv doctor` and its alert."""


class LogBudget(NamedTuple):
    """Limits on the extra log retained for lagging members. The defaults apply until `Consensus.set_log_budget`."""

    away_entries: int = 0
    away_bytes: int = 0
    """Log retained so that a down or lagging member needs no snapshot; the limit that is reached first applies."""
    copy_bytes: int = 1 << 30
    """Log retained for a member that is receiving a snapshot, until it has caught up."""


class Snapshot(Protocol):
    """A state machine snapshot as a byte stream, with its log position (`label`) and exact length.

    Close it when done.
    """

    label: Position
    length_bytes: int

    def chunks(self) -> AsyncIterator[bytes]: ...
    async def close(self) -> None: ...


class Machine(Protocol):
    """The replicated state machine, which the node passes to the engine.

    Only pass it entries that this node's own log has synced. Make all calls on the node's event loop.
    """

    # ---------------------------------------------------------------- every engine

    @property
    def applied(self) -> Position:
        """The position of the last applied log entry."""

    @property
    def room(self) -> int:
        """Free capacity of the apply buffer, in bytes of entries.

        At 0, call `wait_for_room`. Otherwise `apply` accepts a batch of any length, so keep batches to about 100 KiB:
        the buffer is then exceeded by at most one batch.
        """

    async def wait_for_room(self) -> None: ...

    def apply(self, prev_index: int, entries: Sequence[Entry]) -> None:
        """Apply entries in order. Never blocks, and never raises for an invalid command.

        `prev_index` is the log index just before the first of `entries`. Entries at or below `applied` are skipped. A
        gap (`prev_index` above `applied`) stops the node.

        If a cluster was started from restored data, its log does not contain that data. Only the initial members,
        which have the data, can apply such a log from entry 1. Any other node needs a snapshot first; given entry 1,
        it stops with an error that says "needs a snapshot".

        Once the engine or the node has reported an unrecoverable error through `fatal`, no more entries are applied
        and `applied` no longer advances.
        """

    def advance(self, index: int, term: int) -> None:
        """Advance the applied position past no-op entries that were not passed to `apply`."""

    def on_role(self, role: Role, term: int, leader: str | None) -> None:
        """Notify the node of a change of role, term or leader. Call this for every change, including "stopped".

        A term has only one leader: after a restart, a node never leads again in a term in which it led before.

        A leader that is cut off from its quorum, or from the server that holds its log, must give up its role by
        itself, at about the time when another member can take over. Services with `leader_only` stop only then, so
        they would otherwise run on two nodes for as long as the leader is cut off.
        """

    def fatal(self, reason: str) -> None:
        """Stop the node and log the reason. Nothing is acknowledged afterwards."""

    # ---------------------------------------------------------------- engines with their own log

    @property
    def durable(self) -> Position:
        """The position up to which storage survives a power loss. The log must keep everything after it."""

    async def make_durable(self, index: int) -> None:
        """Wait until storage has durably committed all entries up to `index`."""

    @property
    def cluster_id(self) -> bytes:
        """The cluster's id, 16 bytes; b"" until the first command is applied or a snapshot is installed."""

    @property
    def history_id(self) -> bytes:
        """The 16-byte id of the epoch, which identifies the cluster's current Raft log; b"" while unknown.

        `Consensus.set_history` passes it to an engine's own log; the node updates its own log itself.
        """

    # ---------------------------------------------------------------- membership, and members that lag

    async def snapshot(self) -> Snapshot: ...

    async def restore(self, chunks: AsyncIterator[bytes]) -> Position:
        """Install a snapshot: verify it, activate it and advance the applied position.

        Proposals that wait for an entry at or below the new position fail with OutcomeUnknown.

        Returns the durable position of storage: the snapshot's, or a later one. The engine may apply entries
        meanwhile. Raises StorageFull, usually after the first chunk, if the disk is too full: abort the transfer
        then, and wait some seconds before the next transfer.
        """

    @property
    def engine_state(self) -> bytes:
        """Opaque bytes that the consensus engine keeps in the store.

        They are b"" initially, and again when a restore, a recovery or a change of engine begins a new Raft log.
        """

    def set_engine_state(self, state: bytes, at: Position) -> None:
        """Change `engine_state` in the same storage transaction as the entry at `at`.
        Call this before applying that entry."""

    # ---------------------------------------------------------------- tuning

    def on_alone(self, alone: bool) -> None:
        """Notify the node whether it forms a quorum by itself, as in a single-voter cluster.

        Optional. `alone=True` promises that this node leads, has applied every acknowledged entry, and that no other
        node can lead or acknowledge anything without it. Reads then need no `read_index`. Call this with False before
        any of these conditions stops holding.
        """


class Clock(Protocol):
    """The engine's time source, in seconds.

    `boottime` keeps running while the host is suspended (for leases); use `monotonic` elsewhere.
    """

    def monotonic(self) -> float: ...
    def boottime(self) -> float: ...
    async def sleep(self, seconds: float) -> None: ...


class Network(Protocol):
    """The engine's connections to its peers.

    Streams are `asyncio.StreamReader` and `StreamWriter`, or behave like them.

    At `stop`, the engine closes its listener and all connections, including accepted ones.
    """

    async def listen(self, address: str, accept: Callable[[Any, Any], Awaitable[None]]) -> Any:
        """Listen for peers, and return an object with `close()`. Each connection runs `accept` in its own task.
        Raises OSError."""

    async def connect(self, address: str, timeout_s: float) -> tuple[Any, Any]:
        """Connect to a peer. Raises OSError or asyncio.TimeoutError (which is not an OSError in Python 3.10)."""


class Notes(Protocol):
    """A few KiB of durable engine metadata, local to this node. Stored next to the log and removed with it."""

    def load(self) -> bytes:
        """Return the last saved metadata, or b"" if there is none. Blocks. Raises OSError if it is corrupt."""

    async def save(self, data: bytes) -> None:
        """Replace the metadata atomically and durably. Raises OSError."""


class MemoryNotes:
    """In-memory store of engine metadata (`Notes`), for tests and simulations."""

    data = b""

    def load(self) -> bytes:
        return self.data

    async def save(self, data: bytes) -> None:
        self.data = data


def _no_clients() -> Callable[[bytes, float], Awaitable[Outcome]]:
    """Return a default `ConsensusContext.propose` that rejects every command, for inspecting an engine."""

    async def refuse(command: bytes, timeout_s: float) -> Outcome:  # noqa: ARG001
        raise Unavailable("cannot propose: this ConsensusContext was created without `propose`")

    return refuse


@dataclass(frozen=True)
class ConsensusContext:
    """The dependencies that the node injects into a consensus engine: identity, log, clock, network and so on."""

    directory: Path
    """The engine's own subdirectory of the data directory."""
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
    """The shared secret with which peers authenticate each other; b"" if none is required."""
    insecure: bool = False
    """The configuration allows peers from beyond loopback without a credential. The node has checked it."""
    describe: Callable[[], bytes] = bytes
    """Returns this node's response to another member's `Consensus.ask_description`: a few KiB."""
    previous_secret: bytes = field(default=b"", repr=False)
    """The secret that is being replaced, or b"".

    Accept it too, and authenticate with it to peers that refuse `secret`.
    """
    answer_member: Callable[[bytes], Awaitable[bytes]] | None = None
    """Returns this node's response to another member's `Consensus.ask_member`: up to 2 MiB. It raises nothing."""
    notes: Notes = field(default_factory=MemoryNotes)
    syncs: bool = True
    """False with `[log] sync = false`: a power loss may lose entries that `open_log` has reported as synced."""
    lists_itself: bool = True
    """Whether `cluster.members` names this node. If not, its address in `members` is only self-reported."""


@dataclass(frozen=True)
class SurvivingLog:
    """Describes the log that a consensus engine found on disk at startup; see `Consensus.surviving_log`."""

    begun: bool
    """Whether the log belongs to a cluster, even if it is empty. False while the store has data means a lost log."""
    first_index: int
    """Index of the first kept entry; `last.index + 1` if there is none."""
    last: Position
    """Position of the last entry. In an empty log, the position that it starts after; (0, 0) for a new one."""
    read: Callable[[int], AsyncIterator[Sequence[Entry]]]
    """Yields all entries from an index on, committed or not, in batches of about 100 KiB, for `raftkv recover`.

    Raises DataDirectoryError if some of them have been trimmed.
    """
    history_id: bytes = b""
    """The last value of `Consensus.set_history`; b"" if there was none, or if the engine does not store it."""
    may_lag: bool = False
    """Whether the store may be ahead of the log, because the node stopped while it installed a snapshot.

    Otherwise a log that ends before the store has lost entries.
    """
    base: Position | None = None
    """The oldest (committed) position from which this log can be replayed. Needed to repair a corrupt store."""


class Refusal(NamedTuple):
    """A persisted reason why this member refuses to start, based on the report of a peer (the witness).

    See `Consensus.forget_witness`.
    """

    reason: str
    witness: str
    """The peer's node id; "" if the release that stored the refusal did not record it."""
    address: str
    """The witness's address; "" if it was not recorded."""


class Consensus(ABC):
    """Base class of consensus plugins. Each cluster member runs one instance.

    The methods are grouped by who needs them:

    - Every engine implements the abstract methods and `trim`, and a replicated one also `refuse_to_lead`.
    - An engine with its own log, which never calls `ConsensusContext.open_log`, adds `surviving_log`,
      `set_history` and `log_space_bytes`.
    - Membership is for engines whose members can change, or must agree on who starts the cluster.
    - Diagnostics and repair serve `raftkv status`, `raftkv doctor` and the repair of a corrupt store.
    - Tuning makes a cluster faster, or lets it recover sooner.

    The last three groups have working defaults, which a first engine can keep.

    An engine that deletes entries which a member still lacks must send that member a `Machine.snapshot`, and pass it
    to `Machine.restore` there.
    """

    entry_bytes_max: int = ENTRY_BYTES_MAX
    """Size of the largest entry that the engine accepts.

    A node refuses to start with less than `limits.ENTRY_BYTES_MAX`.
    """

    log_space_bytes: int | None = None
    """The free space that the engine's own log needs to continue. Set it to 0 for a log on another server.

    While `ConsensusContext.directory` has this much, the node accepts writes that fit into the space of deleted keys.
    It also holds this much back for a full disk, in the file `reserve` there. An engine that uses the node's log
    leaves it at None. With None and a log of its own, deleting keys may not end a full disk.
    """

    # ---------------------------------------------------------------- every engine

    @abstractmethod
    def __init__(self, context: ConsensusContext, settings: Any) -> None: ...

    @abstractmethod
    async def bootstrap(self, members: Sequence[Member], base: Position) -> None:
        """Make this the first member of a new cluster. Called once, before `start`, on an empty log.

        After a crash, the call is repeated only if the node's log has no entry, and no term above 1. The node cannot
        see an engine's own log at this point, and repeats the call as long as the store is empty. Such an engine must
        leave a log that is in use unchanged, or return False from `ask_before_bootstrap`.

        `base` is where the log begins: (0, 0), or, after a change of engine, the position at which `raftkv seal`
        ended the old log. At (0, 0), the other `members` start with empty logs and without this call. If `base` is
        above (0, 0), every member has the same data, and each of them is bootstrapped: a store without its log would
        count as having lost entries. All of them then get equal `members`, including directory ids, and must write
        identical bytes to their logs.
        """

    @abstractmethod
    async def start(self, machine: Machine) -> None:
        """Replay the entries that the state machine lacks, and join the cluster.

        Return when the engine runs, even without a leader.

        Pass no entry at or below `machine.applied`. With an empty log and without `bootstrap`, wait for a leader to
        make contact, and never lead before; an engine whose clusters cannot be joined raises ConfigError.
        """

    @abstractmethod
    async def stop(self, *, transfer: bool, deadline_s: float) -> None:
        """Stop within the deadline and close the log; with `transfer`, first try to transfer leadership.

        Pending calls fail: `submit` with OutcomeUnknown unless the outcome is known, `read_index` with Unavailable.
        After this returns, pass nothing to the state machine. Called once, even if `start` failed or was never
        called.
        """

    @abstractmethod
    async def submit(self, entry: bytes, timeout_s: float) -> Position | None:
        """Propose one command entry. Send it at most once: no layer below may retry.

        Return the entry's log position if known, else None. If the leader that received the entry does not respond,
        return index 0 with that leader's term. This means that the entry may or may not reach a log, but only ever
        with that term. The node notifies waiters as entries are applied, and works out from the applied entries which
        proposals can never arrive.

        Finish within `timeout_s`. Raise NotApplied only if the entry can never be applied. If the entry may have left
        this node, raise OutcomeUnknown instead. Raise NotApplied for an entry that `check_entry`
        (`raftkv_core.commands.entries`) refuses, and for all entries before `start` and after `stop`.
        """

    @abstractmethod
    async def read_index(self, level: Level, timeout_s: float) -> int:
        """Return an index I such that a read that has seen `applied >= I` satisfies `level`.

        This node must apply index I soon, even right after an election without writes (see `Machine.advance`). Raise
        Unavailable if no such index is available in time, or if the engine does not support the level.

        Calls overlap. A call must not share a request that was sent before it began: the response may miss a write
        that was acknowledged in between.
        """

    @abstractmethod
    def status(self) -> ConsensusStatus: ...

    @abstractmethod
    def members(self) -> Sequence[Member]:
        """Return the voting members."""

    def refuse_to_lead(self, reason: str) -> None:  # noqa: B027
        """Stop this member from leading until the process restarts, because its data is corrupt or diverged.

        If it is the leader, transfer leadership at once, and ignore transfers back. Keep voting and keep the log.
        Called after `start`, and only on engines that declare the capability `replicated`.
        """

    def trim(self, index: int) -> None:  # noqa: B027
        """Drop log entries at or below `index` when convenient: the state machine has stored them durably.

        The node has already left out the entries that slow followers need, according to `[log] keep_entries` and
        `keep_bytes`. It measures those bytes in its own log (`ConsensusContext.open_log`); an engine that keeps its
        own log must limit its size itself.

        `index` holds for this member only. If members share one log, drop an entry only when all have passed it.
        """

    # ---------------------------------------------------------------- engines with their own log

    async def surviving_log(self) -> SurvivingLog | None:
        """Describe the log that the engine has on disk, or return None if it uses the node's.

        Called before each start, after `bootstrap`, and by `recover`.

        The node compares the described log with the store, as it does for its own log. It refuses to start if
        acknowledged entries are lost, or if log and store belong to different nodes.

        If the log is outside the data directory, keep a marker file in `ConsensusContext.directory` that identifies
        the log. Without a matching marker, report a log that has not begun. The contract suite deletes that
        directory and expects the node to refuse to start, even though an outside log has lost nothing.

        The marker file holds two ids: the log's own, a random value that `bootstrap` saves on the log's server, and
        the last one passed to `set_history`. Report the latter as `SurvivingLog.history_id`.

        After a restore, an outside log is still the old one. The node refuses it, unless the log is complete and
        began with the same backup. In that case the node replays it, so users must empty the log before a restore.
        """
        return None

    def set_history(self, history_id: bytes) -> None:  # noqa: B027
        """Persist the 16-byte id of the epoch (the cluster's current Raft log) when it is created or joined.

        Called within `Machine.apply` or `restore`, before storage holds any of that epoch's data. An engine that
        keeps its own log makes the id durable in that log before it returns; the node updates its own log itself.
        If the log is outside the data directory, store the id in the marker file; see `surviving_log`. That file
        must be local, because this method cannot await a server. Sync the file and its directory.

        A cluster that switches from another engine already has data, and needs its marker file at once. So if
        `bootstrap` gets a `base.index` above 0, write the file in `bootstrap`, with `context.identity.history_id`.
        """

    # ---------------------------------------------------------------- membership

    async def ask_before_bootstrap(self, members: Sequence[Member]) -> bool:  # noqa: ARG002
        """Query the other members, and return whether this uninitialized node should call `bootstrap`.

        Returns once every other member has replied that it belongs to no cluster. If several members bootstrap at the
        same time, they agree on one of them. False: the cluster already exists, started by this node or another
        member, so the node only calls `start`. Raises IdentityMismatch if a member belongs to a cluster of which this
        node, in its current state, is not a member.
        """
        return True

    async def add_member(self, member: Member, timeout_s: float) -> None:  # noqa: ARG002
        """Add a member, and return when it has caught up.

        Engines with the capability `membership` override this method, `remove_member` and `transfer_leadership`.

        A new member first receives a snapshot (`Machine.snapshot` on the sender, `Machine.restore` on the new
        member), then the entries after the snapshot's position. The snapshot is needed even if the log still contains
        entry 1: the cluster may have been started from restored data, which is in no log.

        With the capability `observers`, a member gets the role that `member.is_observer` asks for, also if it has the
        other role. A voter may be down when it loses its vote, and a leader transfers leadership first.
        """
        self._no_membership()

    async def remove_member(self, node_id: str, timeout_s: float) -> None:  # noqa: ARG002
        self._no_membership()

    async def transfer_leadership(self, node_id: str | None, timeout_s: float) -> None:  # noqa: ARG002
        self._no_membership()

    def observers(self) -> Sequence[Member]:
        """Return the non-voting members, excluding learners that are being added.

        Engines with the capability `observers` override this.

        An observer supports the same calls as a follower. It counts for no quorum, and never leads.
        """
        return ()

    async def surviving_members(self, engine_state: bytes) -> Sequence[Member] | None:  # noqa: ARG002
        """Return the persisted voters, without starting the engine.

        `raftkv migrate` starts the next engine's cluster with them.

        `engine_state` is this engine's state in the store (`Machine.engine_state`), or b"". Members with equal state
        must return equal results. None means the members in the configuration; only engines without the capability
        `membership` may return it.
        """
        return None

    def _no_membership(self) -> None:
        raise InvalidRequest(
            f"{type(self).__name__} cannot change members; use a consensus engine with the capability membership",
            code="membership_unsupported",
        )

    # ---------------------------------------------------------------- diagnostics and repair

    def member_statuses(self) -> Sequence[MemberStatus]:
        """Return the local view of the voters, then the observers and learners. Sends no messages."""
        leader = self.status().leader

        def role_of(member: Member) -> Role | None:
            if member.is_observer:
                return "observer"
            if leader is None:
                return None
            return "leader" if member.node_id == leader else "follower"

        return [
            MemberStatus(member.node_id, member.address, role_of(member), reachable=None, match_index=None, lag=None)
            for member in (*self.members(), *self.observers())
        ]

    async def ask_member_statuses(self, timeout_s: float) -> Sequence[MemberStatus]:  # noqa: ARG002
        """Return the leader's view of the members, or this node's own if no leader responds in time."""
        return self.member_statuses()

    async def ask_description(self, node_id: str, timeout_s: float) -> bytes:  # noqa: ARG002
        """Fetch another member's status, the result of its `ConsensusContext.describe()`.

        Optional. Needs no leader. Raises Unavailable on timeout.

        Without this method, users must give `raftkv doctor` the URL of every member.
        """
        return b""

    async def try_connections(self, context: ConsensusContext, settings: Any) -> Mapping[str, str] | None:  # noqa: ARG002
        """Test whether this node could connect to its peers after a restart with this context and these settings.

        Optional. Open and close a connection to each other member, or to `context.members` while no members are
        known. Leave existing connections alone. May be called before `start`.

        Return the reason of each failure by node id, within seconds; None if the engine cannot try. Raise ConfigError
        if such an engine would not start.
        """
        return None

    async def ask_member(self, node_id: str, request: bytes, timeout_s: float) -> bytes:  # noqa: ARG002
        """Send an opaque request to another member, and return the result of its `ConsensusContext.answer_member`.

        Optional. Needs no leader. The request is never empty. Raises Unavailable on timeout.

        With this and `ask_description`, a member repairs a corrupt store. Meanwhile the engine is started with a
        state machine that is positioned at `SurvivingLog.base`, has no ids and no `engine_state`, and never becomes
        more durable.
        """
        raise Unavailable(f"{type(self).__name__} cannot send requests to member {node_id}")

    def connected_peers(self) -> Sequence[str]:
        """Return the ids of all connected nodes, whether members or not.

        Optional. An engine that keeps its members in `engine_state` loses them if the store is corrupt, and the
        repair then queries these nodes.
        """
        return ()

    async def forget_witness(self, confirm: Callable[[Refusal], None]) -> Refusal | None:  # noqa: ARG002
        """Let this member start again after a peer (the *witness*) reported that the member has lost data.

        Clears the persisted refusal to start and returns it, or returns None if there is none.

        Optional. Called instead of `start`.

        Call `confirm` before any change, and propagate its exceptions. Afterwards the member must not vote until it
        has contacted the witness, or all members if the witness is unknown. Raises DataDirectoryError if the change
        cannot be stored, or if the member's own records show that it has lost data.
        """
        return None

    # ---------------------------------------------------------------- tuning

    def place(self, entry: bytes) -> Position | None:  # noqa: ARG002
        """Optional fast path of `submit` for entries that need no waiting, such as on a leader that appends to its
        own log. Return None if it did nothing, also for an entry that `submit` would refuse; the node then calls
        `submit`.
        """
        return None

    async def step_down(self, abstain_s: float) -> None:  # noqa: ARG002
        """Optional. Give up leadership without a successor, and do not campaign for about `abstain_s` seconds.

        The node calls this on a leader that makes no progress, where a transfer would not work either. The member
        keeps voting, and may lead again afterwards. Do nothing on a follower or on the only voter. The role may
        change shortly after this returns. Raises Unavailable if the engine cannot step down.
        """
        raise Unavailable(f"{type(self).__name__} cannot step down; restart this node to replace it as the leader")

    def set_log_budget(self, budget: LogBudget) -> None:  # noqa: B027
        """Set how much extra log to retain for lagging members.

        Optional. Within `budget`, keep entries that `trim` would drop until no member needs them. Called about once a
        second, between `start` and `stop`.
        """

    def set_watched(self, is_watched: bool) -> None:  # noqa: B027
        """Notify the engine whether a local watch, lock or read is waiting for writes made through other nodes.

        Optional; initially False. While False, a follower may batch entries for a few milliseconds. May be called at
        any time.
        """
