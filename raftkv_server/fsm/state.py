"""The state machine: applies log entries, returns their outcomes, and writes the resulting rows to storage.

    machine = StateMachine(storage)
    applied = machine.apply(prev_index, entries)        # outcomes at once
    layer = machine.begin_commit()                 # now and then, on the loop:
    machine.write_commit(layer, sync=False)        #   in the writer thread
    machine.end_commit(layer, synced=False)        #   on the loop again

It tracks three positions: *applied* (the outcome is known) >= *visible* (committed in storage, so that other
processes can read it) >= *durable* (survives a power loss in storage). Entries at or below *applied* are skipped, so
each entry is applied exactly once however often the log is replayed.

An entry may take long: it may hold a wide transaction, remove a lease with many keys, or have many large commands.
With `may_pause`, `apply` returns in the middle of such an entry, and `resume` continues it. Nothing is committed
until it is complete.

Use the state machine only on the event loop's thread. Only `write_commit` runs in another thread, on the layer from
`begin_commit`.
"""

from __future__ import annotations

import sys
from collections import OrderedDict, deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import count, islice
from operator import itemgetter
from typing import Any, NamedTuple, NoReturn

from raftkv_core.commands import Op, Outcome
from raftkv_core.commands.entries import DecodedEntry, ProposalId, decode_entry
from raftkv_core.commands.row_encoding import (
    CHANGE_KEY,
    CHANGE_PUT,
    KEY_PREFIX,
    KEYS_END,
    change_key,
    changed_key,
    decode_change,
)
from raftkv_core.errors import MachineFault, RaftkvError
from raftkv_core.interfaces.storage import Storage, WriteTransaction
from raftkv_core.limits import FORMAT
from raftkv_core.values import Change, Entry, EntryKind, Position, new
from raftkv_server.fsm.apply import Applier
from raftkv_server.fsm.context import Check, FormatRaise
from raftkv_server.fsm.keys.range_txn import Steps
from raftkv_server.fsm.size_limits import held_by
from raftkv_server.fsm.snapshots.new_epoch import OLD_OUTSIDE_LOG
from raftkv_server.fsm.storage.buffer import Layer, WriteBuffer
from raftkv_server.fsm.storage.compaction import (
    TRIM_ROWS_MIN,
    total_before,
    trim_rows,
    without_forgotten_preimages,
)
from raftkv_server.fsm.storage.meta import ENGINE_KEY, STATE_KEY, Meta, State, read_meta
from raftkv_server.fsm.storage.reads import change_of, range_rows

__all__ = ["AppliedEntry", "StateMachine"]

DIGEST_EVERY_INDEXES = 1_024
DIGESTS_KEPT = 64
WRITTEN_ROWS_MAX = 4_096
"""Rows that a commit sorts and writes at once. The event loop cannot run during a sort, or another long call in C."""
_GENESIS = bytes((Op.GENESIS,))
_command_signature = itemgetter(slice(1, 4, 2))
_PLAIN_PUT_SIGNATURES = frozenset(map(bytes, ((Op.PUT, 0xC4), (Op.PUT, 0xC5), (Op.IN_TURN, Op.PUT))))
"""The `_command_signature` of plain puts: the operation, then the head of the key or the inner operation.

Their entries never pause, which saves a copy of the state.
"""


class AppliedEntry(NamedTuple):
    """The command results of one applied log entry. `proposal` is None for entries without commands."""

    proposal: ProposalId | None
    outcomes: list[Outcome]


class StateMachine(Applier):
    """The Raft state machine: applies log entries and commits them to storage; see the module docstring.

    Set `storage_durable` to False if the storage's `sync` does not make data durable; then only `mark_durable`
    advances the durable position. Set `settled` to False to call `settle` later; nothing is written before that.
    """

    def __init__(self, storage: Storage, *, storage_durable: bool = True, settled: bool = True) -> None:
        self._storage = storage
        self._storage_durable = storage_durable
        self._unsynced_commits: deque[Position] = deque()
        self._digests: OrderedDict[int, tuple[int, int]] = OrderedDict()
        self._engine_pending: deque[tuple[bytes, Position]] = deque()
        self.trim_pending = False
        """Whether compacted history may remain to be deleted after the last commit."""
        self.buffer_bytes_max = sys.maxsize
        """An entry that fills the write buffer beyond this pauses at its end, so that the next can await a commit."""
        self.trims_first = False
        """Space is so short that entries must wait until compacted history is trimmed."""
        self._is_aborted = False
        """Whether an error left an entry partly applied."""
        self._before_completion: Callable[[], Steps[None]] | None = None
        self.on_executed: Callable[[int, DecodedEntry, Sequence[Outcome], int], Steps[None]] | None = None
        """Called after the commands of an entry, with its index, their outcomes and the revision before them. Its
        steps are part of the entry."""
        self.is_reported: Callable[[Sequence[bytes]], bool] = lambda _commands: True
        """Whether `on_executed` needs an entry with these commands.

        Entries that upgrade the store format are always reported.
        """
        self.on_format_raised: Callable[[FormatRaise, str], None] = lambda _raised, _via: None
        """Called with each upgrade of the store format, and the id of the node that proposed it, if that is known."""
        self.buffer = WriteBuffer(storage)
        self._load()
        self.durable = Position(0, 0)
        if settled:
            self.settle()

    def settle(self) -> None:
        """Make the stored data durable before the first commit. A killed process may have committed it without a
        sync."""
        if self._storage_durable:
            self._storage.sync()
            # The engine may sync by committing, which can invalidate older read transactions.
            self.buffer.renew()
            self.durable = self.visible

    def _load(self) -> None:
        """Read the state from storage, and reset all positions to it."""
        meta = read_meta(self.buffer.txn)
        super().__init__(self.buffer, meta, held_by(self._storage))
        self._engine_state = meta.engine_state
        self.steps: Steps[AppliedEntry] | None = None
        """The generator that finishes a partly applied entry, for `resume`; otherwise None."""
        self._completed_state: State = self.state
        """The state after the last complete entry."""
        self.visible_compacted = meta.state.compacted
        self.visible: Position = meta.state.position
        self.visible_revision = meta.state.revision
        self.applied: Position = meta.state.position
        """A copy of the state's position, because it is read very often."""
        self._commit_position = self.visible
        """The position up to which storage commits have begun."""
        self._unsynced_commits.clear()
        self._digests.clear()
        self.digest_index = 0
        """The newest index in `digests`; 0 if there is none."""

    # ---------------------------------------------------------------- state

    @property
    def revision(self) -> int:
        return self._completed_state.revision

    @property
    def compacted(self) -> int:
        return self._completed_state.compacted

    @property
    def is_between_entries(self) -> bool:
        """Whether the write buffer holds only whole entries: none is paused, or was interrupted by a fault."""
        return not (self.steps or self._is_aborted)

    def remembers(self, idempotency_key: bytes, sequence: int) -> bool:
        """Return whether the command with this idempotency key was applied, so a retry only replays it."""
        self.idempotency.flush_sequence_numbers()
        return self.idempotency.was_applied(idempotency_key, sequence)

    @property
    def cluster_id(self) -> bytes:
        return self.identity.cluster_id

    @property
    def engine_state(self) -> bytes:
        return self._engine_pending[-1][0] if self._engine_pending else self._engine_state

    @property
    def engine_pending(self) -> Sequence[tuple[bytes, Position]]:
        """Updates of the consensus engine's stored state that wait for their log entry to be applied.

        They come from `set_engine_state`.
        """
        return tuple(self._engine_pending)

    @property
    def pending_bytes(self) -> int:
        """Memory used by applied writes that storage has not committed yet, including those of a running commit."""
        return self.buffer.pending_bytes

    @property
    def commit_pending(self) -> bool:
        """Whether there are applied entries whose storage commit has not begun."""
        return self._commit_position != self.applied

    @property
    def digest(self) -> int:
        return self._meta().digest

    @property
    def digest_local(self) -> int:
        if self.steps is None:
            self.quotas.write_usage()
        return self._meta().digest_local

    @property
    def is_trimming(self) -> bool:
        """Whether storage may still hold compacted history."""
        return self.trim_pending or self.visible_compacted < self.state.compacted

    @property
    def history_bytes(self) -> int:
        """Size of the retained history (the changes above the compacted revision), as encoded in a snapshot."""
        state = self.state
        return state.history_total - total_before(self.buffer.get, state, state.compacted + 1)

    def has_folder(self, prefix: bytes) -> bool:
        """Whether a committed key begins with `prefix`, which ends with a slash."""
        return bool(range_rows(self.buffer.txn, prefix, prefix[:-1] + b"0", limit=1, keys_only=True)[0])

    def scan_sizes(self, start: bytes, end: bytes | None) -> Iterator[tuple[bytes, bytes, int]]:
        """Iterate over (storage key, truncated record, full record size) for a key range in storage.

        Writes that storage has not committed yet are not included. See `ReadTransaction.scan_sizes`.
        """
        return self.buffer.txn.scan_sizes("kv", KEY_PREFIX + start, KEYS_END if end is None else KEY_PREFIX + end, 0)

    def changed_since(self, revision: int, limit: int | None = None) -> list[tuple[int, bytes]]:
        """Return (revision, key) for each buffered change above `revision`, oldest first.

        With `limit`, only that many of the newest changes are returned. Call this before a storage commit begins,
        because the commit takes the changes out of the active write buffer.
        """
        return [*islice(self.newest_changes(revision), limit)][::-1]

    def newest_changes(self, revision: int) -> Iterator[tuple[int, bytes]]:
        """Iterate over the changes that `changed_since` returns, newest first. Do not apply commands meanwhile."""
        for at, row in self.buffer.newest("changes"):
            changed_at, _sub = CHANGE_KEY.unpack(at)
            if changed_at <= revision:
                return
            assert row is not None
            yield changed_at, changed_key(row)

    def changes_at(self, revision: int) -> Iterator[tuple[bytes, bool]]:
        """Iterate over the keys that a revision of the current entry changed, with True for a put."""
        for sub in count():
            row = self.buffer.get("changes", change_key(revision, sub))
            if row is None:
                return
            change = decode_change(row)
            yield change.key, change.op == CHANGE_PUT

    def change(self, revision: int, sub: int) -> Change:
        """Return the watch event at (`revision`, `sub`), with its new and previous records."""
        row = self.buffer.get("changes", change_key(revision, sub))
        assert row is not None
        return change_of(self.buffer.get, revision, sub, decode_change(row))

    def digests(self) -> Mapping[int, tuple[int, int]]:
        """Return recent state hashes by log index: the last 64 that this process took, one every 1,024 entries."""
        return self._digests

    def digests_at(self, history_id: bytes, position: Position) -> tuple[int, int] | None:
        """Return the two state hashes if the store is exactly at `position` of the log `history_id`, or None."""
        if not self.is_between_entries or (history_id, position) != (self.history_id, self.applied):
            return None
        # Before the cluster is bootstrapped, some members may still await a restore, so their hashes may differ.
        return (self.digest, self.digest_local) if history_id else None

    def take_digest_reports(self) -> Sequence[Check]:
        """Return and clear the state hashes that members have reported in applied entries."""
        checks = self.checks
        if checks:
            self.checks = []
        return checks

    def metrics(self) -> dict[str, int | float]:
        """Return metrics about the store's contents."""
        state = self.state
        return {
            "keys": state.keys,
            "live_bytes": state.live_bytes,
            "history_bytes": self.history_bytes,
            "idempotency_keys": state.dedupe_keys,
            "idempotency_bytes": state.dedupe_bytes,
            "leases": state.leases,
            "clock_ms": state.clock_ms,
        }

    def _meta(self) -> Meta:
        self.idempotency.flush_sequence_numbers()
        return Meta(self._completed_state, self.identity, self.settings, self._engine_state, self.next_history_id)

    # ---------------------------------------------------------------- apply

    def apply(self, prev_index: int, entries: Sequence[Entry], *, may_pause: bool = False) -> list[AppliedEntry]:
        """Apply the Raft log entries after `prev_index`, and return the outcomes of those not applied before.

        Raises MachineFault for a gap, or for an entry that is corrupt, from another Raft log, or of an unknown
        format; nothing of that entry is applied. After a fault within an entry, nothing more is written to storage.

        With `may_pause`, this may return in the middle of a long entry, and `self.steps` is then not None. Call
        `resume` until that entry is complete, and pass the remaining entries again.
        """
        assert self.steps is None, "an entry is paused"
        # These count the work since the event loop last ran, and so decide when a pause is due.
        self.work = self.wide.work = 0
        applied_index = self.applied.index
        if prev_index > applied_index:
            raise self._gap_fault(f"got entries after index {prev_index}, but the applied index is {applied_index}")

        results: list[AppliedEntry] = []
        for entry in entries:
            if entry.index <= applied_index:
                continue
            if entry.index != applied_index + 1:
                raise self._gap_fault(f"got entry {entry.index} after entry {applied_index}")

            position = new(Position, (entry.index, entry.term))
            proposal = None
            outcomes: list[Outcome] = []
            if entry.kind == EntryKind.COMMAND:
                format_version, history_id, proposal, commands = decoded = decode_entry(entry.data)
                if history_id != self.history_id:
                    # Only an entry that bootstraps the cluster may carry the id of another Raft log.
                    self._check_epoch(history_id, commands)

                # The `on_executed` hook must see an entry that may upgrade the data format, or that it has asked for.
                needs_hook = format_version > self.state.format_version or (
                    self.on_executed is not None and self.is_reported(commands)
                )
                if needs_hook or not _PLAIN_PUT_SIGNATURES.issuperset(map(_command_signature, commands)):
                    # The general path runs the entry as a generator. `resume` advances it, and returns None at each
                    # pause and the entry's result at the end.
                    self.steps = self._apply_in_steps(decoded, position, needs_hook)
                    while (applied := self.resume()) is None:
                        if may_pause:
                            return results
                    results.append(applied)
                    applied_index = position.index
                    continue

                # The fast path, for entries of only plain puts, never pauses. If `execute_all` returns a command's
                # generator because a pause is due, that is run to its end at once.
                try:
                    while (steps := self.execute_all(commands, position, format_version, outcomes)) is not None:
                        outcomes.append(_run_to_completion(steps))
                except Exception as error:  # noqa: BLE001 - raised again
                    self._abort_entry(position, error)
            elif entry.kind not in (EntryKind.CONFIG, EntryKind.NOOP):
                raise MachineFault(f"log entry {entry.index} has the unknown type {entry.kind}; upgrade raftkv")

            self._set_applied(position)
            results.append(new(AppliedEntry, (proposal, outcomes)))
            applied_index = position.index

        return results

    def resume(self, before_completion: Callable[[], Steps[None]] | None = None) -> AppliedEntry | None:
        """Continue applying a long-running entry for a few milliseconds.

        Returns its outcomes once it is complete. Raises like `apply`. The steps of `before_completion` run after the
        entry's last command, while its changes are final but can be neither read nor committed yet.
        """
        assert self.steps is not None
        self._before_completion = before_completion
        try:
            next(self.steps)
        except StopIteration as ended:
            self.steps = None
            applied: AppliedEntry = ended.value
            return applied
        return None

    def _apply_in_steps(self, entry: DecodedEntry, at: Position, needs_hook: bool) -> Steps[AppliedEntry]:
        """Apply one log entry, yielding wherever it may pause for the event loop.

        `needs_hook` says whether to call the `on_executed` hook afterwards. A format upgrade calls it in any case.
        """
        format_version, _history_id, proposal, commands = entry
        # During pauses, readers must see the state from before this entry, with all buffered counters in it.
        self.idempotency.flush_sequence_numbers()
        self._completed_state = self.state.copy()
        outcomes: list[Outcome] = []
        try:
            # `execute_all` stops at each long-running command, and returns that command's generator.
            while (command_steps := self.execute_all(commands, at, format_version, outcomes)) is not None:
                outcome = yield from command_steps
                outcomes.append(outcome)
            has_upgraded_format = self.state.format_version > self._completed_state.format_version
            if has_upgraded_format:
                self._report_format_upgrades(at, proposal)
            if (needs_hook or has_upgraded_format) and self.on_executed is not None:
                yield from self.on_executed(at.index, entry, outcomes, self._completed_state.revision)
        except Exception as error:  # noqa: BLE001 - raised again
            self._abort_entry(at, error)

        if self._before_completion is not None:
            yield from self._before_completion()
        if self._is_storage_commit_urgent():
            # Pausing here makes the next entry wait for the storage commit, instead of buffering still more rows.
            yield

        self._completed_state = self.state
        self._set_applied(at)
        return AppliedEntry(proposal, outcomes)

    def _is_storage_commit_urgent(self) -> bool:
        """Return whether the write buffer is full, or space is so short that compacted history must go first."""
        return self.buffer.pending_bytes > self.buffer_bytes_max or (self.trims_first and self.is_trimming)

    def _report_format_upgrades(self, at: Position, proposal: ProposalId) -> None:
        for raised in self.format_raises:
            if raised.at == at:
                self.on_format_raised(raised, proposal.node_id)

    def _abort_entry(self, at: Position, error: Exception) -> NoReturn:
        """Block all further storage commits after an entry failed midway, and raise.

        The write buffer holds half of the entry, while the applied position is still before the entry. If the buffer
        were committed, a log replay would apply that half twice.
        """
        self._is_aborted = True
        if isinstance(error, RaftkvError):
            raise error
        raise MachineFault(f"entry {at.index} could not be applied, which is a bug: {error!r}") from error

    @property
    def is_newly_restored(self) -> bool:
        """Whether the store has data from a backup or a recovery, and has applied no entry since."""
        return self.revision > 0 and self.applied.index == 0

    def _gap_fault(self, gap: str) -> MachineFault:
        cause = f". {OLD_OUTSIDE_LOG}" if self.is_newly_restored else ""
        return MachineFault(f"log gap: {gap}{cause}")

    def _check_epoch(self, history_id: bytes, commands: Sequence[bytes]) -> None:
        """Raise MachineFault for an entry from a different Raft log (epoch), unless it is a genesis command.

        Genesis is the command that starts an epoch. A leader that missed the outcome of its first genesis proposes
        another, with a new epoch id. So if the store already has an epoch, an entry that holds only a genesis is no
        fault: the command is merely refused.
        """
        mine = self.history_id
        if commands[0][1:2] == _GENESIS and (not mine or len(commands) == 1):
            return
        raise MachineFault(
            f"log entry is from another cluster or restore (epoch {history_id.hex()}) than the store "
            f"({mine.hex() or 'none'}); replace this node"
        )

    def advance(self, index: int, term: int) -> None:
        """Advance the applied position past no-op entries. Does nothing if `index` is already applied."""
        if index > self.applied.index:
            self._set_applied(Position(index, term))

    def _set_applied(self, at: Position) -> None:
        """Record that the entry at `at` is complete, with the engine's state and a digest if either is due."""
        state = self.state
        index = at.index
        is_digest_due = index % DIGEST_EVERY_INDEXES == 0 and index > state.index
        state.index, state.term = at
        self.applied = at
        while self._engine_pending and self._engine_pending[0][1].index <= index:
            self._engine_state, _at = self._engine_pending.popleft()
            self.buffer.put("meta", ENGINE_KEY, bytes((FORMAT, 0)) + self._engine_state)

        if is_digest_due:
            self.quotas.write_usage()
            meta = self._meta()
            self._digests[index] = (meta.digest, meta.digest_local)
            self.digest_index = index
            if len(self._digests) > DIGESTS_KEPT:
                self._digests.popitem(last=False)

    def set_engine_state(self, state: bytes, at: Position) -> None:
        """Change the engine's opaque state, in the storage transaction of the entry at `at`.

        A replayed change is skipped, like its entry. Pending changes at or above `at` are dropped, because their
        entries were replaced.
        """
        if at.index < self.applied.index:
            return
        while self._engine_pending and self._engine_pending[-1][1].index >= at.index:
            self._engine_pending.pop()
        self._engine_pending.append((state, at))

    # ---------------------------------------------------------------- storage commits

    def begin_commit(self) -> Layer | None:
        """Freeze the buffered writes as a layer for `write_commit`.

        Returns None if there is nothing to commit, a commit is running, or an entry is paused or was interrupted by a
        fault.
        """
        if self.buffer.committing or not self.is_between_entries or not (self.commit_pending or self.trim_pending):
            return None
        self.idempotency.flush_sequence_numbers()
        self.quotas.write_usage()
        layer = self.buffer.begin_commit(self.state.copy())
        self._commit_position = self.applied
        self._unsynced_commits.append(self._commit_position)
        return layer

    def write_commit(self, layer: Layer, *, sync: bool, trim_rows_max: int | None = None) -> None:
        """Commit a layer of buffered rows to storage, and delete up to `trim_rows_max` rows of compacted history.

        Runs in the writer thread. Raises StorageError; the state machine must then be stopped, and the log replayed.
        """
        state = layer.state
        assert state is not None
        written_rows = 0
        with self._storage.write() as txn:
            # The state row comes first, because its format version decides whether the other rows get checksums.
            txn.put("meta", STATE_KEY, state.encode())
            for table, rows in layer.tables.items():
                if not rows:
                    continue
                # The old values in history that is already compacted are never read, so they need not be written.
                needed_rows = without_forgotten_preimages(rows, state.compacted) if table == "changes" else rows
                written_rows += len(needed_rows)
                _write_rows(txn, table, needed_rows)

            # By default, history is deleted faster than it is written, so that compaction keeps up.
            trim_limit = trim_rows_max or max(TRIM_ROWS_MIN, 2 * written_rows)
            has_more_to_trim = trim_rows(txn, state.compacted, trim_limit)
            txn.commit()

        self.trim_pending = has_more_to_trim
        if sync:
            self._storage.sync()

    def end_commit(self, layer: Layer, *, synced: bool) -> None:
        """Finish a storage commit: advance the position that readers see, and the one that survives a power loss."""
        assert layer.state is not None
        self.buffer.end_commit()
        self.visible = layer.state.position
        self.visible_revision = layer.state.revision
        self.visible_compacted = layer.state.compacted
        # These are the log positions of the commits that a power loss could still undo, oldest first.
        unsynced_commits = self._unsynced_commits
        if not self._storage_durable:
            # This engine does not keep its commits safe on disk, so only a snapshot file advances `durable`.
            unsynced_commits.clear()
            return

        commits_at_risk = self._storage.commits_at_risk
        if synced:
            self.durable = self.visible
            unsynced_commits.clear()
        elif commits_at_risk is None:
            # This engine may lose any commit since its last sync, so tracking them is useless.
            unsynced_commits.clear()
        else:
            # This engine loses at most its newest `commits_at_risk` commits.
            while len(unsynced_commits) > commits_at_risk:
                self.durable = max(self.durable, unsynced_commits.popleft())

    def mark_durable(self, position: Position) -> None:
        """Record that the state up to `position` survives a power loss, because a snapshot file holds it."""
        self.durable = max(self.durable, position)

    # ---------------------------------------------------------------- reloading and closing

    def reload(self) -> None:
        """Read the state again, after storage was switched to another store (a snapshot was installed).

        No commit may be running. Pending changes belonged to the old store and are dropped.
        """
        assert not self.buffer.committing
        old = self.state.format_version
        had_data = bool(self.history_id)
        self.buffer.reload()
        self._engine_pending.clear()
        self._load()
        self.durable = self.visible if self._storage_durable else Position(0, 0)
        if had_data and self.state.format_version > old:
            self.on_format_raised(FormatRaise(self.applied, old, self.state.format_version, None, ""), "")

    def close(self) -> None:
        """Close the state machine's read transaction. The caller closes the storage."""
        self.buffer.close()


def _write_rows(txn: WriteTransaction, table: str, rows: Mapping[bytes, bytes | None]) -> None:
    """Write and delete buffered rows of a table, in sorted batches. A row of None is a deletion."""
    pending: Iterator[Any] = iter(rows.items())
    has_deletes = None in rows.values()
    while part := [*islice(pending, WRITTEN_ROWS_MAX)]:
        deleted = [key for key, row in part if row is None] if has_deletes else []
        kept = [each for each in part if each[1] is not None] if deleted else part
        # Sorting by the key alone is faster than sorting the pairs.
        txn.put_many(table, sorted(kept, key=itemgetter(0)))
        txn.delete_many(table, deleted)


def _run_to_completion(steps: Steps[Outcome]) -> Outcome:
    """Run a command's generator to completion, and return its result."""
    while True:
        try:
            next(steps)
        except StopIteration as ended:
            outcome: Outcome = ended.value
            return outcome
