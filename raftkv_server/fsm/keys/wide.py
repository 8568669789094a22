"""Executes wide transactions: nested ones, with compares, reads and deletes of large ranges.

Such a command may take a second, in which the node must go on sending heartbeats. So these methods are generators
that pause after every few hundred rows. Storage may commit earlier entries during a pause, so no scan is kept open
across one. Pauses never affect the result.

All compares, including nested ones, are decided before the first operation runs, as in etcd.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Sequence
from itertools import islice
from operator import eq, gt, lt, ne
from typing import Any, Final, Protocol, TypeVar

from raftkv_core.commands.operations import Op, Operator, Target
from raftkv_core.commands.records import (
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
from raftkv_core.limits import WIDE_EXAMINED_BYTES_MAX, WIDE_EXAMINED_ROWS_MAX
from raftkv_core.values import Status
from raftkv_server.fsm.storage.buffer import CommandRefused, WriteBuffer
from raftkv_server.fsm.storage.meta import State

__all__ = ["ROW_BYTES", "Steps", "WideExecutor", "holds"]

STEP_ROWS: Final = 500
"""Rows handled between two pauses, which takes a few milliseconds."""
ROW_BYTES: Final = 8 << 10
"""This many bytes take about as long as one more row."""

ResultT = TypeVar("ResultT")
Steps = Generator[None, None, ResultT]
"""Work that yields whenever it may pause, and returns its result."""

_Row = tuple[bytes, bytes]
_Plan = tuple[bool, list[Any]]
"""Whether the compares hold, and the operations of the chosen branch. A nested one is `(TXN_WIDE, plan)`."""
_OPERATORS: Final[dict[int, Any]] = {
    Operator.EQUAL: eq,
    Operator.NOT_EQUAL: ne,
    Operator.LESS: lt,
    Operator.GREATER: gt,
}
_FIELDS: Final[dict[int, int]] = {Target.CREATE: 2, Target.MOD: 3, Target.VERSION: 4, Target.LEASE: 5}
"""Places in a record's head."""


def holds(row: bytes | None, target: int, operator: int, operand: Any) -> bool:
    """Compare an encoded record. For a missing key all numbers are 0, and its value differs from every operand."""
    if target != Target.VALUE:
        return bool(
            _OPERATORS[operator](0 if row is None else RECORD_HEAD.unpack_from(row)[_FIELDS[target]], operand)
        )
    if row is None:
        return operator == Operator.NOT_EQUAL
    return bool(_OPERATORS[operator](decode_record(row).value, operand))


def _bounds(key: bytes, end: bytes | None) -> tuple[bytes, bytes]:
    """Convert a command's range to table keys."""
    at = table_key(key)
    return at, at + b"\0" if end is None else table_key(end) if end else KEYS_END


class Keys(Protocol):
    """Changes keys within the current command. Each method may raise Refusal."""

    def execute_operation(self, op: int, arguments: Sequence[Any]) -> Any:
        """Execute an operation on one key and return its payload."""

    def touch(self, size: int) -> None:
        """Count a key and `size` bytes against the limits of the command."""

    def remove(self, tkey: bytes, old: bytes) -> None:
        """Delete a key that has been counted."""


class WideExecutor:
    """Executes the wide transactions of one store, one at a time."""

    def __init__(self, buffer: WriteBuffer, state: State) -> None:
        self._buffer = buffer
        self._state = state
        self.work = 0
        """Rows handled since the last pause."""
        self._examined_rows = self._examined_bytes = 0
        self._is_strict = False

    def execute(self, keys: Keys, *transaction: Sequence[Any], is_strict: bool = False) -> Steps[Any]:
        """Execute compares, then-operations and else-operations. Returns the payload, or raises Refusal."""
        self._examined_rows = self._examined_bytes = 0
        self._is_strict = is_strict
        plan = yield from self._decide(*transaction)
        return (yield from self._follow(keys, plan))

    def roll_back(self) -> Steps[None]:
        """Undo the command's rows."""
        while self._buffer.roll_back(4 * STEP_ROWS):
            yield

    def _is_due(self, size: int = 0) -> bool:
        """Count the work for a row of `size` bytes, and return whether to pause now."""
        self.work += 1 + size // ROW_BYTES
        if self.work < STEP_ROWS:
            return False
        self.work = 0
        return True

    def _examine(self, row: bytes) -> None:
        self._examined_rows += 1
        self._examined_bytes += len(row)
        if self._examined_rows > WIDE_EXAMINED_ROWS_MAX or self._examined_bytes > WIDE_EXAMINED_BYTES_MAX:
            raise CommandRefused(
                Status.TOO_LARGE,
                f"the transaction examines more than {WIDE_EXAMINED_ROWS_MAX} records or {WIDE_EXAMINED_BYTES_MAX} "
                "bytes; use smaller ranges",
            )

    # ---------------------------------------------------------------- compares

    def _decide(self, compares: Sequence[Any], then: Sequence[Any], otherwise: Sequence[Any]) -> Steps[_Plan]:
        succeeded = True
        for compare in compares:
            if not (succeeded := (yield from self._holds(*compare))):
                break
        operations = []
        for operation in then if succeeded else otherwise:
            if operation[0] == Op.TXN_WIDE:
                operations.append((Op.TXN_WIDE, (yield from self._decide(*operation[1:]))))
            else:
                operations.append(operation)
        return succeeded, operations

    def _holds(self, key: bytes, target: int, operator: int, operand: Any, end: bytes | None = None) -> Steps[bool]:
        if (
            self._is_strict
            and target == Target.MOD
            and not (yield from self._deletions_hold(key, end, operator, operand))
        ):
            return False
        result: bool | None = None

        def visit(_tkey: bytes, row: bytes) -> bool:
            nonlocal result
            result = holds(row, target, operator, operand)
            return result

        yield from self._scan(key, end, 0, visit)
        if result is None:
            return (end is None or target != Target.VALUE) and holds(None, target, operator, operand)
        return result

    def _deletions_hold(self, key: bytes, end: bytes | None, operator: int, operand: int) -> Steps[bool]:
        """Compare the revisions at which the keys of a range were deleted. Older tombstones are gone on some members,
        so the compacted revision stands for all of them."""
        compare, compacted = _OPERATORS[operator], self._state.compacted
        if not compare(compacted, operand):
            return False
        at, stop = _bounds(key, end)
        while at < stop and (rows := list(islice(self._buffer.scan("tombstones", at, stop), STEP_ROWS))):
            if not all(compare(max(compacted, decode_pointer(row)[0]), operand) for _tkey, row in rows):
                return False
            at = rows[-1][0] + b"\0"
            if self._is_due(len(rows) * ROW_BYTES):
                yield
        return True

    # ---------------------------------------------------------------- operations

    def _follow(self, keys: Keys, plan: _Plan) -> Steps[Any]:
        succeeded, operations = plan
        payloads = []
        for op, *arguments in operations:
            if op == Op.TXN_WIDE:
                payload = yield from self._follow(keys, *arguments)
            elif op in (Op.DELETE, Op.DELETE_RANGE):
                payload = yield from self._delete(keys, *arguments)
            elif op == Op.RANGE:
                payload = yield from self._range(keys, *arguments)
            elif op == Op.GET:
                key, end, limit = arguments
                payload = (yield from self._range(keys, key, end, 0, limit or None, False, False))[0]
            else:
                payload = keys.execute_operation(op, arguments)
            payloads.append(payload)
            if self._is_due():
                yield
        return [succeeded, payloads]

    def _delete(self, keys: Keys, key: bytes, end: bytes | None, want: bool) -> Steps[Any]:
        rows: list[_Row] = []

        def visit(tkey: bytes, row: bytes) -> bool:
            keys.touch(len(tkey) + len(row))
            rows.append((tkey, row))
            return True

        yield from self._scan(key, end, 0, visit)
        previous: list[list[bytes]] = []
        for tkey, row in rows:
            keys.remove(tkey, row)
            if want:
                previous.append([user_key(tkey), row])
            if self._is_due(len(row)):
                yield
        if len(rows) > 1:
            self._buffer.emptied(rows[0][0], rows[-1][0] + b"\0")
        return [len(rows), previous if want else None]

    def _range(  # noqa: PLR0917 - in the order of the encoding
        self,
        keys: Keys,
        key: bytes,
        end: bytes | None,
        revision: int,
        limit: int | None,
        keys_only: bool,
        count: bool,
    ) -> Steps[Any]:
        state = self._state
        if revision > state.revision:
            raise CommandRefused(Status.FUTURE_REVISION, f"the store is at revision {state.revision}")
        if 0 < revision < state.compacted:
            raise CommandRefused(Status.COMPACTED, f"the oldest revision that can be read is {state.compacted}")
        rows: list[list[bytes]] = []
        total = 0

        def visit(tkey: bytes, row: bytes) -> bool:
            nonlocal total
            total += 1
            if limit is not None and total > limit:
                return count
            if keys_only:
                row = without_value(row)
            keys.touch(len(tkey) + len(row))
            rows.append([user_key(tkey), row])
            return True

        yield from self._scan(key, end, revision, visit)
        return [rows, total > len(rows), total if count else None]

    # ---------------------------------------------------------------- rows

    def _scan(
        self, key: bytes, end: bytes | None, revision: int, visit: Callable[[bytes, bytes], bool]
    ) -> Steps[None]:
        """Pass the rows of a range at `revision` (0: now) to `visit`, in order, until it returns False."""
        at, stop = _bounds(key, end)
        while at < stop:
            for tkey, newest, is_live in self._buffer.keys(at, stop, with_deleted=revision > 0):
                row: bytes | None = newest
                must_pause = self._is_due(len(newest))
                if is_live:
                    self._examine(newest)
                if revision:
                    row, paused = yield from self._row_at(newest, revision, is_live=is_live)
                    must_pause = must_pause or paused
                if row is not None and not visit(tkey, row):
                    at = stop
                elif must_pause:
                    at = tkey + b"\0"
                else:
                    continue
                break
            else:
                return
            if must_pause:
                yield

    def _row_at(self, newest: bytes, revision: int, *, is_live: bool) -> Steps[tuple[bytes | None, bool]]:
        """Step back from a key's record or tombstone to its row at `revision`. Also returns whether it paused."""
        row: bytes | None = None
        if is_live:
            head = RECORD_HEAD.unpack_from(newest)
            row, at = newest, (head[3], head[6])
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
            row, at = change.preimage, change.prev
            if self._is_due(len(encoded)):
                paused = True
                yield
        return row, paused
