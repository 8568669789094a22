"""A state machine that records its entries, and a checker (`Referee`) that compares all members' state machines.

    referee = Referee()
    machine = RecordingMachine("node1", referee, Stored())
    await engine.start(machine)
    machine.room = 0                                  # apply must wait
    machine.store()                                   # applied entries now survive a power loss (`durable`)
    again = RecordingMachine("node1", referee, machine.stored)     # after a restart, with the stored state
    referee.check()                                   # raises AssertionError with all violations

The machine's state is the list of applied command entries, and its snapshot contains that list. The referee never
raises an exception during a call, because the engine would swallow it. It records violations of the contract, and a
trace of all events for comparing two runs.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

import msgpack

from raftkv_core.errors import DataDirectoryError, NotApplied
from raftkv_core.interfaces.consensus import Entry, EntryKind, Position, Role
from raftkv_testing.simulation.context import CLUSTER_ID, EPOCH, NOTHING, Stored

__all__ = ["NOTHING", "RecordingMachine", "Referee", "Stored", "Submission"]

_FULL_BATCH_BYTES: Final = 64 << 10


@dataclass(eq=False)
class Submission:
    """The record of one call of the engine's `submit`: the entry, the result, and where the same node applied it."""

    data: bytes
    life: int
    """The incarnation number of the state machine that will report the outcome."""
    position: Position | None = None
    error: Exception | None = None
    returned: bool = False
    applied: Position | None = None
    """The position at which that state machine applied the entry, which acknowledges it."""
    acknowledged: asyncio.Event = field(default_factory=asyncio.Event)


class Referee:
    """Checks Raft's safety properties on every entry applied by any member, across all restarts."""

    def __init__(self) -> None:
        self.complaints: list[str] = []
        self.trace: list[tuple[Any, ...]] = []
        self.commands: dict[int, Entry] = {}
        """All command entries that were ever applied, by index."""
        self.submissions: dict[bytes, Submission] = {}
        self.acknowledged = 0
        """Highest index of an acknowledged entry or a successful read. Later reads must see it."""
        self.lives = 0
        self.alone: set[RecordingMachine] = set()
        """Machines whose last `on_alone` call was True."""
        self._positions: dict[bytes, list[Position]] = {}
        self._skipped_by: dict[int, str] = {}
        self._led: dict[int, tuple[str, int]] = {}

    def complain(self, sentence: str) -> None:
        if sentence not in self.complaints:
            self.complaints.append(sentence)

    def note(self, *what: Any) -> None:
        self.trace.append((round(asyncio.get_running_loop().time(), 9), *what))

    def check(self) -> None:
        """Raise AssertionError if the contract has been violated so far."""
        for submission in self.submissions.values():
            self._check_submission(submission)
        if self.complaints:
            raise AssertionError("\n".join(self.complaints))

    def applied(self, machine: RecordingMachine, entry: Entry) -> None:
        """Record that a member's state machine applies a command entry, and check that all members agree on it."""
        first_at_index = self.commands.setdefault(entry.index, entry)
        position = Position(entry.index, entry.term)
        positions = self._positions.setdefault(entry.data, [])
        if position not in positions:
            positions.append(position)

        if first_at_index != entry:
            self.complain(
                f"{machine.name} applied another entry at index {entry.index} (term {entry.term}) than was applied "
                f"there before (term {first_at_index.term}): every node applies the same entries, and what was "
                "acknowledged is never lost"
            )
        elif entry.index in self._skipped_by:
            # Another member has moved past this index without applying a command there.
            self._disagree(entry.index, machine.name, self._skipped_by[entry.index])

        # A real node acknowledges a write when the process that submitted the entry applies it.
        submission = self.submissions.get(entry.data)
        if submission is not None and submission.life == machine.life and submission.applied is None:
            self._check_alone(machine, entry)
            submission.applied = position
            submission.acknowledged.set()
            self.acknowledged = max(self.acknowledged, entry.index)

    def passed(self, machine: RecordingMachine, index: int) -> None:
        """Record that `machine` moved past `index` without applying a command."""
        self._skipped_by.setdefault(index, machine.name)
        if index in self.commands:
            self._disagree(index, "another node", machine.name)

    def led(self, machine: RecordingMachine, term: int) -> None:
        """Record that `machine` leads `term`, and report a violation if another process has led that term."""
        name, life = self._led.setdefault(term, (machine.name, machine.life))
        if name != machine.name:
            self.complain(f"{name} and {machine.name} both led term {term}: a term has one leader")
        elif life != machine.life:
            self.complain(f"{name} leads term {term} again after a restart: a term is never used twice")

    def _check_alone(self, machine: RecordingMachine, entry: Entry) -> None:
        """Report each other machine that called `on_alone(True)`, but lacks the entry that is acknowledged now."""
        for each in self.alone - {machine}:
            if not each.dead and each.applied.index < entry.index:
                self.complain(
                    f"{machine.name} acknowledged index {entry.index}, and {each.name}, which was `on_alone(True)`, "
                    "had not applied it: reads there do not see it"
                )

    def _disagree(self, index: int, applied_by: str, passed_by: str) -> None:
        self.complain(
            f"{passed_by} skipped index {index} (`advance`, NOOP or CONFIG), where {applied_by} applied a "
            "command: every node applies the same entries, and what was acknowledged is never lost"
        )

    def _check_submission(self, submission: Submission) -> None:
        """Compare what the engine's `submit` reported with where, and whether, the entry was applied."""
        applied_at = self._positions.get(submission.data, [])
        if len(applied_at) > 1:
            self.complain(f"one entry was applied at {applied_at}: `submit` must propose an entry at most once")
        if not submission.returned:
            return

        error = submission.error
        if applied_at and isinstance(error, NotApplied):
            self.complain(
                f"submit raised {error!r}, but the entry was applied at {tuple(applied_at[0])}: NotApplied promises "
                "that it never is; raise OutcomeUnknown if the entry may have been sent"
            )
        if submission.position is not None:
            self._check_promised_position(submission.position, applied_at)

    def _check_promised_position(self, promised: Position, applied_at: list[Position]) -> None:
        """Check that an entry was applied where `submit` said, or else that an entry of another term replaced it."""
        if not applied_at:
            replacement = self.commands.get(promised.index)
            if replacement is not None and replacement.term == promised.term:
                self.complain(
                    f"submit returned {tuple(promised)}, but another entry of that term was applied there: a "
                    "position belongs to one entry"
                )
            return

        # With index 0, the engine promised only the term.
        is_kept = promised in applied_at if promised.index else promised.term == applied_at[0].term
        if not is_kept:
            self.complain(
                f"submit returned {tuple(promised)}, but the entry was applied at {tuple(applied_at[0])}: the "
                "position is the one at which it is applied, or something of another term is; index 0 stands for "
                "any of its term"
            )


@dataclass
class _Pending:
    state: bytes
    at: Position


class RecordingMachine:
    """A fake state machine for one node process, which records all calls and reports contract violations.

    `synced`, if given, returns the last index that the node's log has synced. `on_epoch` is called before anything
    is stored, when an epoch begins with the first command or is joined through a snapshot.
    """

    def __init__(
        self,
        name: str,
        referee: Referee,
        stored: Stored,
        *,
        synced: Callable[[], int | None] = lambda: None,
        on_epoch: Callable[[bytes], None] = lambda _history_id: None,
    ) -> None:
        self.name = name
        self.stored = stored
        self.applied = stored.position
        self.commands = list(stored.commands)
        self.handed: list[Entry] = []
        """All entries that this state machine received, of every kind."""
        self.runs: list[int] = []
        """Number of entries in each call of `apply`."""
        self.roles: list[tuple[Role, int, str | None]] = []
        self.faults: list[str] = []
        self.referee = referee
        referee.lives += 1
        self.life = referee.lives
        self.history_id = stored.history_id
        self._engine_state = stored.engine_state
        self._pending: list[_Pending] = []
        self._started_at = stored.position.index
        self._synced = synced
        self._on_epoch = on_epoch
        self.snapshot_s = 0.0
        """How long its snapshots take to read, like those of a large store."""
        self.stopped = False
        """Whether the engine's `stop` has returned."""
        self._ended = False
        self._holds_one_batch = False
        self._room = 1 << 30
        self._has_room = asyncio.Event()
        self._has_room.set()
        self._durable_moved = asyncio.Event()

    # ---------------------------------------------------------------- called by tests

    def store(self) -> None:
        """Make everything applied so far survive a power loss."""
        self.stored = Stored(self.applied, tuple(self.commands), self._engine_state, self.history_id)
        self._durable_moved.set()
        self._durable_moved = asyncio.Event()

    def limit_to_one_batch(self) -> None:
        """Empty the buffer, and shrink it so that each large batch fills it for a moment."""
        self._holds_one_batch = True
        self.room = _FULL_BATCH_BYTES

    def die(self) -> None:
        """End the process: later calls change nothing."""
        self._ended = True

    @property
    def dead(self) -> bool:
        """Whether the node's process has exited, or is about to because of a fatal error."""
        return self._ended or bool(self.faults)

    @property
    def room(self) -> int:
        return self._room

    @room.setter
    def room(self, room: int) -> None:
        self._room = room
        if room:
            self._has_room.set()
        else:
            self._has_room.clear()

    # ---------------------------------------------------------------- called by engines

    @property
    def durable(self) -> Position:
        return self.stored.position

    @property
    def cluster_id(self) -> bytes:
        return bytes.fromhex(CLUSTER_ID) if self.history_id else b""

    async def wait_for_room(self) -> None:
        await self._has_room.wait()

    def apply(self, prev_index: int, entries: Sequence[Entry]) -> None:
        """Check the call against the contract, record it, and apply the entries that are new."""
        if self.stopped:
            self.referee.complain(f"{self.name} received entries after `stop` had returned: it ends the engine")
        if self._ended:
            # The simulated process has died, so nothing that it does counts.
            return

        self.referee.note(self.name, "apply", prev_index, [tuple(entry) for entry in entries])
        # Like a real state machine, this one applies nothing more after a fatal error.
        if not self._may_apply(prev_index, entries) or self.faults:
            return
        if any(entry.kind == EntryKind.COMMAND for entry in entries) and not self._has_epoch():
            return

        self.runs.append(len(entries))
        for entry in entries:
            self.handed.append(entry)
            if entry.index > self.applied.index:
                self._take(entry)

        # A test may have asked that each large batch fill the buffer for a moment, so that the engine must wait.
        if self._holds_one_batch and sum(len(entry.data) for entry in entries) >= _FULL_BATCH_BYTES:
            self.room = 0
            asyncio.get_running_loop().call_later(0.001, self.limit_to_one_batch)

    def _may_apply(self, prev_index: int, entries: Sequence[Entry]) -> bool:
        """Report each rule that an engine breaks by applying `entries` after `prev_index`. Return False for a gap."""
        name = self.name
        complain = self.referee.complain
        if not self._room:
            complain(f"apply was called on {name} while `room` is 0: wait with `wait_for_room`")

        if prev_index > self.applied.index:
            complain(
                f"{name} received entries after {prev_index}, but has applied {self.applied.index}: entries come "
                "in order and without a gap; `advance` skips those that are not passed to `apply`"
            )
            return False

        indexes = [entry.index for entry in entries]
        if indexes != list(range(prev_index + 1, prev_index + 1 + len(entries))):
            complain(f"{name} received entries {indexes} after {prev_index}: entries come in order, without a gap")
            return False

        if indexes and indexes[0] <= self._started_at:
            complain(
                f"{name} received entry {indexes[0]}, though its storage has everything up to {self._started_at}: "
                "start replays what the machine lacks, from `applied` on"
            )

        # This is None for an engine that keeps its own log.
        synced = self._synced()
        if synced is not None and indexes and indexes[-1] > synced:
            complain(
                f"{name} received entry {indexes[-1]} when its log had synced up to {synced}: only entries that "
                "this node's own log has synced may be applied"
            )

        return True

    def _take(self, entry: Entry) -> None:
        if entry.kind == EntryKind.COMMAND:
            self.commands.append(entry)
            self.referee.applied(self, entry)
        else:
            self.referee.passed(self, entry.index)
        self._move(Position(entry.index, entry.term))

    def _has_epoch(self) -> bool:
        """Assign the id of the Raft log (epoch) if there is none yet.

        Return False if `on_epoch` fails, which is fatal.
        """
        if not self.history_id:
            history_id = bytes.fromhex(EPOCH)
            try:
                self._on_epoch(history_id)
            except Exception as error:  # noqa: BLE001 - whatever it is
                self.fatal(f"the log was not told its history: {error!r}")
                return False
            self.history_id = history_id
        return True

    def advance(self, index: int, term: int) -> None:
        if self.dead or index <= self.applied.index:
            return
        self.referee.note(self.name, "advance", index, term)
        for passed in range(self.applied.index + 1, index + 1):
            self.referee.passed(self, passed)
        self._move(Position(index, term))

    def _move(self, to: Position) -> None:
        """Advance the applied position, and adopt the engine states that were set for positions up to it."""
        if to.term < self.applied.term:
            self.referee.complain(
                f"{self.name} was moved from {tuple(self.applied)} to {tuple(to)}: terms must never decrease"
            )
        self.applied = to
        while self._pending and self._pending[0].at.index <= to.index:
            self._engine_state = self._pending.pop(0).state

    async def make_durable(self, index: int) -> None:
        """Wait until `index` is applied, then persist the state at once, so that it survives a power loss."""
        while self.durable.index < index:
            if self.applied.index >= index:
                self.store()
            else:
                await asyncio.sleep(0.001)

    async def snapshot(self) -> _Snapshot:
        """Persist the state and return it as a snapshot, which is sent in small chunks if `snapshot_s` is set."""
        await self.make_durable(self.applied.index)
        stored = self.stored
        rows = [list(entry) for entry in stored.commands]
        data = msgpack.packb([list(stored.position), rows, stored.engine_state])
        if self.snapshot_s:
            return _Snapshot(stored.position, data, max(1, len(data) // 1_000), self.snapshot_s)
        return _Snapshot(stored.position, data)

    async def restore(self, chunks: AsyncIterator[bytes]) -> Position:
        """Replace the state by a snapshot's, unless that is not newer, and return the applied position."""
        data = b"".join([chunk async for chunk in chunks])
        position, rows, state = msgpack.unpackb(data)
        if self.dead or position[0] <= self.applied.index:
            return self.applied
        if not self._has_epoch():
            raise DataDirectoryError(self.faults[-1])

        self.commands = [Entry(*row) for row in rows]
        for entry in self.commands:
            self.referee.applied(self, entry)

        self._engine_state = state
        self._pending.clear()
        self.applied = Position(*position)
        self.referee.note(self.name, "restore", *position)
        self.store()
        return self.applied

    @property
    def engine_state(self) -> bytes:
        return self._engine_state

    def set_engine_state(self, state: bytes, at: Position) -> None:
        if at.index <= self.applied.index:
            return
        self._pending = [pending for pending in self._pending if pending.at.index < at.index]
        self._pending.append(_Pending(state, at))

    def on_role(self, role: Role, term: int, leader: str | None) -> None:
        if self.dead:
            return
        if self.roles and term < self.roles[-1][1]:
            self.referee.complain(f"{self.name} reported term {term} after {self.roles[-1][1]}: terms only rise")
        self.referee.note(self.name, "role", role, term, leader)
        self.roles.append((role, term, leader))
        if role == "leader":
            self.referee.led(self, term)

    def on_alone(self, alone: bool) -> None:
        """Record whether this node forms a quorum by itself, in which case it must have every acknowledged entry."""
        if self.dead:
            return
        self.referee.note(self.name, "alone", alone)
        if not alone:
            self.referee.alone.discard(self)
            return

        if self.applied.index < self.referee.acknowledged:
            self.referee.complain(
                f"{self.name} called `on_alone(True)` at index {self.applied.index}, but "
                f"{self.referee.acknowledged} is acknowledged: apply all acknowledged entries first"
            )
        self.referee.alone.add(self)

    def fatal(self, reason: str) -> None:
        if not self._ended:
            self.referee.note(self.name, "fatal", reason)
            self.faults.append(reason)


@dataclass
class _Snapshot:
    """An in-memory `raftkv_core.interfaces.consensus.Snapshot`, whose transfer can be stretched to take `seconds`."""

    label: Position
    data: bytes
    chunk_bytes: int = 1 << 16
    seconds: float = 0.0
    length_bytes: int = field(init=False)

    def __post_init__(self) -> None:
        self.length_bytes = len(self.data)

    async def chunks(self) -> AsyncIterator[bytes]:
        for start in range(0, len(self.data), self.chunk_bytes):
            yield self.data[start : start + self.chunk_bytes]
            if self.seconds:
                await asyncio.sleep(self.seconds * self.chunk_bytes / len(self.data))

    async def close(self) -> None:
        pass
