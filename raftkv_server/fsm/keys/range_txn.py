"""Executes wide transactions: nested ones, with compares, reads and deletes of large ranges.

Such a command may take a second, in which the node must keep sending heartbeats. So these methods are generators that
pause after every few hundred rows. Storage may commit earlier entries during a pause, so no scan is kept open across
a pause. Pauses never affect the result.

All compares, including nested ones, are evaluated before the first operation runs, as in etcd.
"""

from __future__ import annotations

from collections.abc import Callable, Generator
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

    def touch(self, size: int) -> None:
        """Count a key and `size` bytes against what one command may touch. Raises CommandRefused."""

    def remove(self, tkey: bytes, old: bytes) -> None:
        """Delete a key, which the caller has already counted with `touch`."""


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
        plan = yield from self._decide(txn)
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

    def _examine(self, row: bytes) -> None:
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

    def _decide(self, txn: Transaction) -> Steps[_Plan]:
        """Evaluate the compares of a transaction and of its nested ones, and return the operations to execute."""
        succeeded = True
        for compare in txn.compares:
            succeeded = yield from self._holds(compare)
            if not succeeded:
                break
        steps: list[KeyOperation | _Plan] = []
        for part in txn.then if succeeded else txn.otherwise:
            steps.append((yield from self._decide(part)) if isinstance(part, Transaction) else part)
        return _Plan(succeeded, steps)

    def _holds(self, compare: TypedCompare) -> Steps[bool]:
        """Return whether a compare holds for every key in its range.

        A range without keys counts as one missing key, except that a compare of its values always fails.
        """
        if self._is_strict and compare.target == Target.MOD and not (yield from self._deletions_hold(compare)):
            return False
        result: bool | None = None

        def visit(_tkey: bytes, row: bytes) -> bool:
            nonlocal result
            result = holds(row, compare)
            return result

        yield from self._scan(compare.key, compare.end, 0, visit)
        if result is None:
            compares_values_of_range = compare.end is not None and compare.target == Target.VALUE
            return not compares_values_of_range and holds(None, compare)
        return result

    def _deletions_hold(self, compare: TypedCompare) -> Steps[bool]:
        """Evaluate a mod-revision compare against the tombstones in its range.

        Some members have already removed the tombstones at or below the compacted revision. So the compare is
        evaluated against the compacted revision in place of those tombstones.
        """
        fits = _OPERATORS[compare.operator]
        operand = compare.operand
        compacted = self._state.compacted
        if not fits(compacted, operand):
            return False

        at, stop = _bounds(compare.key, compare.end)
        while at < stop:
            rows = list(islice(self._buffer.scan("tombstones", at, stop), STEP_ROWS))
            if not rows:
                break
            if not all(fits(max(compacted, decode_pointer(row)[0]), operand) for _tkey, row in rows):
                return False
            at = rows[-1][0] + b"\0"
            if self._should_yield(len(rows) * ROW_BYTES):
                yield

        return True

    # ---------------------------------------------------------------- operations

    def _execute_plan(self, keys: Keys, plan: _Plan, execute_write: ExecuteWrite) -> Steps[Any]:
        """Execute the operations of the chosen branch, and return whether it succeeded, with their results."""
        payloads = []
        for step in plan.steps:
            if isinstance(step, _Plan):
                payload = yield from self._execute_plan(keys, step, execute_write)
            elif isinstance(step, KeyDelete):
                payload = yield from self._delete(keys, step)
            elif isinstance(step, GetRange):
                payload = yield from self._range(keys, step)
            elif isinstance(step, Get):
                whole = GetRange(step.key, step.end, 0, step.limit or None, False, False)
                payload, _more, _count = yield from self._range(keys, whole)
            else:
                payload = execute_write(step)

            payloads.append(payload)
            if self._should_yield():
                yield

        return [plan.succeeded, payloads]

    def _delete(self, keys: Keys, delete: KeyDelete) -> Steps[Any]:
        """Delete a key or range. Returns the count, and the previous rows if they are wanted."""
        rows: list[_Row] = []

        def visit(tkey: bytes, row: bytes) -> bool:
            keys.touch(len(tkey) + len(row))
            rows.append((tkey, row))
            return True

        yield from self._scan(delete.key, delete.end, 0, visit)
        previous: list[list[bytes]] = []
        for tkey, row in rows:
            keys.remove(tkey, row)
            if delete.want_previous:
                previous.append([user_key(tkey), row])
            if self._should_yield(len(row)):
                yield

        if len(rows) > 1:
            self._buffer.emptied(rows[0][0], rows[-1][0] + b"\0")
        return [len(rows), previous if delete.want_previous else None]

    def _range(self, keys: Keys, read: GetRange) -> Steps[Any]:
        """Read a range. Returns its rows, whether there are more, and their total if it is wanted."""
        state = self._state
        revision = read.revision
        limit = read.limit
        if revision > state.revision:
            raise CommandRefused(Status.FUTURE_REVISION, f"future revision: the store is at {state.revision}")
        if 0 < revision < state.compacted:
            raise CommandRefused(Status.COMPACTED, f"the oldest revision that can be read is {state.compacted}")

        rows: list[list[bytes]] = []
        total = 0

        def visit(tkey: bytes, row: bytes) -> bool:
            nonlocal total
            total += 1
            if limit is not None and total > limit:
                return read.count  # beyond the limit, continue only to count
            if read.keys_only:
                row = without_value(row)
            keys.touch(len(tkey) + len(row))
            rows.append([user_key(tkey), row])
            return True

        yield from self._scan(read.key, read.end, revision, visit)
        return [rows, total > len(rows), total if read.count else None]

    # ---------------------------------------------------------------- rows

    def _scan(
        self, key: bytes, end: bytes | None, revision: int, visit: Callable[[bytes, bytes], bool]
    ) -> Steps[None]:
        """Pass the rows of a range at `revision` (0: now) to `visit`, in order, until it returns False.

        A storage scan must not be continued after a pause. So the inner loop is left to pause, and the outer loop
        opens a new scan after the last key.
        """
        at, stop = _bounds(key, end)
        while at < stop:
            for tkey, newest, is_live in self._buffer.keys(at, stop, with_deleted=revision > 0):
                row: bytes | None = newest
                must_pause = self._should_yield(len(newest))
                if is_live:
                    self._examine(newest)

                if revision:
                    row, paused = yield from self._row_at(newest, revision, is_live=is_live)
                    must_pause = must_pause or paused

                if row is not None and not visit(tkey, row):
                    at = stop
                    break
                if must_pause:
                    at = tkey + b"\0"
                    break
            else:
                return

            if must_pause:
                yield

    def _row_at(self, newest: bytes, revision: int, *, is_live: bool) -> Steps[tuple[bytes | None, bool]]:
        """Walk a key's history back from its record or tombstone to `revision`.

        Returns the row at that revision, and whether the generator yielded on the way.
        """
        row: bytes | None = None
        if is_live:
            head = RECORD_HEAD.unpack_from(newest)
            row = newest
            at = (head[3], head[6])  # the revision and sub-revision of the change that wrote it
        else:
            at = decode_pointer(newest)
            if at[0] > self._state.compacted:  # older tombstones are gone on some members, so they must not count
                self._examine(newest)

        paused = False
        while at[0] > revision:
            encoded = self._buffer.get("changes", change_key(*at))
            assert encoded is not None, "changes above the compacted revision are kept"
            self._examine(encoded)
            change = decode_change(encoded)
            row = change.preimage
            at = change.prev
            if self._should_yield(len(encoded)):
                paused = True
                yield

        return row, paused
