"""Executes wide transactions: nested ones, with compares, reads and deletes of large ranges.

Such a command may take a second, in which the node must keep sending heartbeats. So these methods are generators that
pause after every few hundred rows. Storage may commit earlier entries during a pause, so no scan is kept open across
a pause. Pauses never affect the result.

All compares, including nested ones, are evaluated before the first operation runs, as in etcd.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterable
from itertools import islice
from operator import eq, gt, lt, ne
from typing import Any, Final, NamedTuple, Protocol, TypeVar

from raftkv_core.commands.opcodes import Operator, Target
from raftkv_core.commands.row_encoding import (
    KEYS_END,
    RECORD_HEAD,
    change_key,
    decode_change,
    decode_pointer,
    decode_record,
    table_key,
    user_key,
    without_value,
)
from raftkv_core.commands.typed.base import KeyOperation, TypedCompare
from raftkv_core.commands.typed.keys import Get, GetRange, KeyDelete
from raftkv_core.commands.typed.transactions import StrictTxn, Transaction
from raftkv_core.limits import WIDE_EXAMINED_BYTES_MAX, WIDE_EXAMINED_ROWS_MAX
from raftkv_core.values import Status
from raftkv_server.fsm.storage.buffer import CommandRefused, WriteBuffer
from raftkv_server.fsm.storage.meta import State

__all__ = ["ROW_BYTES", "Steps", "WideExecutor", "holds"]

STEP_ROWS: Final = 500
"""Rows to process before yielding to the event loop, which takes a few milliseconds."""
ROW_BYTES: Final = 8 << 10
"""Bytes that cost about as much processing time as one more row."""

ResultT = TypeVar("ResultT")
Steps = Generator[None, None, ResultT]
"""A generator that yields wherever the event loop may run other work, and returns its result."""

_Row = tuple[bytes, bytes]
_OPERATORS: Final[dict[int, Any]] = {
    Operator.EQUAL: eq,
    Operator.NOT_EQUAL: ne,
    Operator.LESS: lt,
    Operator.GREATER: gt,
}
_FIELDS: Final[dict[int, int]] = {Target.CREATE: 2, Target.MOD: 3, Target.VERSION: 4, Target.LEASE: 5}
"""Index of each compare target in an unpacked record header."""


class _Plan(NamedTuple):
    """A transaction after evaluating its compares: whether they hold, and the operations of the chosen branch."""

    succeeded: bool
    steps: list[KeyOperation | _Plan]


def holds(row: bytes | None, compare: TypedCompare) -> bool:
    """Evaluate a transaction compare against an encoded record.

    For a missing key, revisions, version and lease are 0, and the value differs from every operand.
    """
    if compare.target != Target.VALUE:
        number = 0 if row is None else RECORD_HEAD.unpack_from(row)[_FIELDS[compare.target]]
        return bool(_OPERATORS[compare.operator](number, compare.operand))
    if row is None:
        return compare.operator == Operator.NOT_EQUAL
    return bool(_OPERATORS[compare.operator](decode_record(row).value, compare.operand))


def _bounds(key: bytes, end: bytes | None) -> tuple[bytes, bytes]:
    """Return the [start, end) bounds in the storage table `kv` for a client's key, or for the range up to `end`."""
    at = table_key(key)
    if end is None:
        return at, at + b"\0"
    return at, table_key(end) if end else KEYS_END


ExecuteWrite = Callable[[KeyOperation], Any]
"""Executes a write of one key, and returns its payload."""


class Keys(Protocol):
    """The key operations that a transaction needs from its caller: accounting against size limits, and deletion.

    Each method may raise CommandRefused.
    """

    def count_toward_command_limit(self, size: int) -> None:
        """Count a key and `size` bytes against what one command may touch. Raises CommandRefused."""

    def remove(self, storage_key: bytes, old: bytes) -> None:
        """Delete a key, which the caller has already counted with `count_toward_command_limit`."""


class WideExecutor:
    """Executes nested and large-range transactions one at a time, yielding regularly to the event loop."""

    def __init__(self, buffer: WriteBuffer, state: State) -> None:
        self._buffer = buffer
        self._state = state
        self.work = 0
        """Rows processed since the last yield."""
        self._examined_rows = self._examined_bytes = 0
        self._is_strict = False

    def execute(self, keys: Keys, txn: Transaction, execute_write: ExecuteWrite) -> Steps[Any]:
        """Evaluate a transaction's compares and run the chosen branch, as a generator that pauses regularly.

        Returns the transaction's result, or raises CommandRefused.
        """
        self._examined_rows = self._examined_bytes = 0
        self._is_strict = isinstance(txn, StrictTxn)
        plan = yield from self._make_plan(txn)
        return (yield from self._execute_plan(keys, plan, execute_write))

    def roll_back(self) -> Steps[None]:
        """Undo the current command's buffered writes, yielding between batches."""
        while self._buffer.roll_back(4 * STEP_ROWS):
            yield

    def _should_yield(self, size: int = 0) -> bool:
        """Account for processing a row of `size` bytes, and return whether it is time to yield."""
        self.work += 1 + size // ROW_BYTES
        if self.work < STEP_ROWS:
            return False
        self.work = 0
        return True

    def _count_toward_scan_limit(self, row: bytes) -> None:
        """Count a row against what one transaction may examine. Raises CommandRefused."""
        self._examined_rows += 1
        self._examined_bytes += len(row)
        if self._examined_rows > WIDE_EXAMINED_ROWS_MAX or self._examined_bytes > WIDE_EXAMINED_BYTES_MAX:
            raise CommandRefused(
                Status.TOO_LARGE,
                f"the transaction examines more than {WIDE_EXAMINED_ROWS_MAX} records or {WIDE_EXAMINED_BYTES_MAX} "
                "bytes; use smaller ranges",
            )

    # ---------------------------------------------------------------- compares

    def _make_plan(self, txn: Transaction) -> Steps[_Plan]:
        """Evaluate the compares of a transaction and of its nested ones, and return the operations to execute."""
        succeeded = yield from self._all_hold(txn.compares)
        branch = txn.then if succeeded else txn.otherwise
        steps: list[KeyOperation | _Plan] = []
        for operation in branch:
            if isinstance(operation, Transaction):
                nested_plan = yield from self._make_plan(operation)
                steps.append(nested_plan)
            else:
                steps.append(operation)
        return _Plan(succeeded, steps)

    def _all_hold(self, compares: Iterable[TypedCompare]) -> Steps[bool]:
        """Return whether all compares hold, stopping at the first that fails."""
        for compare in compares:
            if not (yield from self._holds(compare)):
                return False
        return True

    def _holds(self, compare: TypedCompare) -> Steps[bool]:
        """Return whether a compare holds for every key in its range.

        A range without keys counts as one missing key, except that a compare of its values always fails.
        """
        if self._is_strict and compare.target == Target.MOD and not (yield from self._deletions_hold(compare)):
            return False
        result: bool | None = None

        def visit(_storage_key: bytes, row: bytes) -> bool:
            nonlocal result
            result = holds(row, compare)
            return result

        yield from self._scan(compare.key, compare.end, 0, visit)
        if result is None:
            compares_values_of_range = compare.end is not None and compare.target == Target.VALUE
            return not compares_values_of_range and holds(None, compare)
        return result

    def _deletions_hold(self, compare: TypedCompare) -> Steps[bool]:
        """Return whether a compare of modification revisions holds for every deleted key in its range.

        A tombstone records when a key was deleted. Members remove those up to the compacted revision at different
        times, but must all get the same result. So each such deletion counts as made at the compacted revision.
        Yields regularly to let the event loop run.
        """
        operator = _OPERATORS[compare.operator]
        operand = compare.operand
        compacted = self._state.compacted
        if not operator(compacted, operand):
            # The range may have had a deletion whose tombstone is gone, so the compare must hold for that too.
            return False

        start, stop = _bounds(compare.key, compare.end)
        while start < stop:
            tombstones = list(islice(self._buffer.scan("tombstones", start, stop), STEP_ROWS))
            if not tombstones:
                break
            deletion_revisions = (decode_pointer(row)[0] for _storage_key, row in tombstones)
            if not all(operator(max(compacted, revision), operand) for revision in deletion_revisions):
                return False
            last_key, _row = tombstones[-1]
            start = last_key + b"\0"
            if self._should_yield(len(tombstones) * ROW_BYTES):
                yield

        return True

    # ---------------------------------------------------------------- operations

    def _execute_plan(self, keys: Keys, plan: _Plan, execute_write: ExecuteWrite) -> Steps[Any]:
        """Execute the operations of a transaction's chosen branch, yielding regularly to let the event loop run.

        Returns [whether the compares held, the result of each operation].
        """
        payloads = []
        for step in plan.steps:
            if isinstance(step, _Plan):
                payload = yield from self._execute_plan(keys, step, execute_write)
            elif isinstance(step, KeyDelete):
                payload = yield from self._delete(keys, step)
            elif isinstance(step, GetRange):
                payload = yield from self._range(keys, step)
            elif isinstance(step, Get):
                # A plain get is a range read of the newest data (revision 0) that returns only the rows.
                read = GetRange(
                    step.key, step.end, revision=0, limit=step.limit or None, keys_only=False, count=False
                )
                payload, _has_more, _count = yield from self._range(keys, read)
            else:
                payload = execute_write(step)

            payloads.append(payload)
            if self._should_yield():
                yield

        return [plan.succeeded, payloads]

    def _delete(self, keys: Keys, delete: KeyDelete) -> Steps[Any]:
        """Delete a key or range, yielding regularly to let the event loop run.

        Returns [number of deleted keys, their previous records or None if not requested].
        """
        rows: list[_Row] = []

        def collect(storage_key: bytes, row: bytes) -> bool:
            keys.count_toward_command_limit(len(storage_key) + len(row))
            rows.append((storage_key, row))
            return True

        # The rows are collected first, because the buffer must not change during a scan.
        yield from self._scan(delete.key, delete.end, revision=0, visit=collect)
        previous: list[list[bytes]] = []
        for storage_key, row in rows:
            keys.remove(storage_key, row)
            if delete.want_previous:
                previous.append([user_key(storage_key), row])
            if self._should_yield(len(row)):
                yield

        if len(rows) > 1:
            # Later scans can then jump over the range, instead of visiting each deleted key.
            first_key, last_key = rows[0][0], rows[-1][0]
            self._buffer.mark_range_empty(first_key, last_key + b"\0")
        return [len(rows), previous if delete.want_previous else None]

    def _range(self, keys: Keys, read: GetRange) -> Steps[Any]:
        """Read a range at `read.revision` (0: now), yielding regularly to let the event loop run.

        Returns [rows, whether the limit left some out, the total number of keys or None if not requested].
        """
        state = self._state
        revision = read.revision
        limit = read.limit
        if revision > state.revision:
            raise CommandRefused(Status.FUTURE_REVISION, f"future revision: the store is at {state.revision}")
        if 0 < revision < state.compacted:
            raise CommandRefused(Status.COMPACTED, f"the oldest revision that can be read is {state.compacted}")

        rows: list[list[bytes]] = []
        total = 0

        def visit(storage_key: bytes, row: bytes) -> bool:
            nonlocal total
            total += 1
            if limit is not None and total > limit:
                # Beyond the limit, the scan continues only if the total was requested.
                return read.count
            if read.keys_only:
                row = without_value(row)
            keys.count_toward_command_limit(len(storage_key) + len(row))
            rows.append([user_key(storage_key), row])
            return True

        yield from self._scan(read.key, read.end, revision, visit)
        return [rows, total > len(rows), total if read.count else None]

    # ---------------------------------------------------------------- rows

    def _scan(
        self, key: bytes, end: bytes | None, revision: int, visit: Callable[[bytes, bytes], bool]
    ) -> Steps[None]:
        """Pass the rows of a range at `revision` (0: now) to `visit`, in order, until it returns False.

        Yields regularly to let the event loop run. A storage scan must not continue after such a pause, so the outer
        loop then opens a new one. `newest` is a key's current record if it `is_live`, and otherwise its tombstone.
        """
        start, stop = _bounds(key, end)
        is_past_read = revision > 0
        while start < stop:
            for storage_key, newest, is_live in self._buffer.keys(start, stop, with_deleted=is_past_read):
                row: bytes | None = newest
                must_pause = self._should_yield(len(newest))
                if is_live:
                    self._count_toward_scan_limit(newest)

                if is_past_read:
                    # The row becomes None if the key did not exist at `revision`.
                    row, has_paused = yield from self._row_at(newest, revision, is_live=is_live)
                    must_pause = must_pause or has_paused

                if row is not None and not visit(storage_key, row):
                    # This ends the outer loop too, after a pause that may be due.
                    start = stop
                    break
                if must_pause:
                    # After the pause, a new scan starts just behind this key.
                    start = storage_key + b"\0"
                    break
            else:
                # The scan has reached the end of the range.
                return

            if must_pause:
                yield

    def _row_at(self, newest: bytes, revision: int, *, is_live: bool) -> Steps[tuple[bytes | None, bool]]:
        """Walk back through a key's history to find its record at `revision`; None if it did not exist then.

        `newest` is the key's current record if `is_live`, else its tombstone. Also returns whether this generator
        yielded to the event loop on the way.
        """
        record: bytes | None = None
        if is_live:
            record = newest
            _form, _flags, _create, change_revision, _version, _lease, sub_revision = RECORD_HEAD.unpack_from(newest)
        else:
            change_revision, sub_revision = decode_pointer(newest)
            if change_revision > self._state.compacted:
                # Only newer tombstones count. Some members have removed the others, and all must hit the limit alike.
                self._count_toward_scan_limit(newest)

        # Each change holds the record that it replaced (preimage), and the position of the key's previous change.
        has_paused = False
        while change_revision > revision:
            encoded = self._buffer.get("changes", change_key(change_revision, sub_revision))
            assert encoded is not None, "changes above the compacted revision are kept"
            self._count_toward_scan_limit(encoded)
            change = decode_change(encoded)
            record = change.preimage
            change_revision, sub_revision = change.prev
            if self._should_yield(len(encoded)):
                has_paused = True
                yield

        return record, has_paused
