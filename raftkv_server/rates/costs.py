"""Computes the cost of a request for rate limiting, in writes and reads."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any, Final, NamedTuple

from raftkv_core.commands.decode import MALFORMED, WRONG_TYPE, BadCommand
from raftkv_core.commands.typed.base import Bounds, KeyOperation, TypedCompare, TypedOperation
from raftkv_core.commands.typed.keys import CLAIM_BYTES_MAX, Delete, KeyDelete, KeyRead, PutLeased, is_claim
from raftkv_core.commands.typed.leases import LeaseOperation
from raftkv_core.commands.typed.transactions import PlainPuts, Transaction, WideTxn
from raftkv_core.interfaces.transport import Range, Record
from raftkv_server.fsm.parsed_command import Command
from raftkv_server.fsm.storage.columnar_results import Columns

__all__ = [
    "BYTES_PER_READ",
    "COUNTED_PER_READ",
    "STATUS_READS",
    "Cost",
    "cost_of",
    "reads_of_page",
    "reads_of_values",
    "release_of",
    "rows_examined",
]

BYTES_PER_READ: Final = 16 << 10
COUNTED_PER_READ: Final = 100
"""How many value bytes, or counted rows, cost as much as one get."""
STATUS_READS: Final = 20

_RELEASE_COMPARES_MAX: Final = 2


class Cost(NamedTuple):
    """A command's rate limit cost, as far as it is known before the command is applied."""

    command: Command
    key: bytes = b""
    """The command's first key."""
    writes: int = 1
    """Number of write operations in all branches; at least 1, because every command takes log space."""
    reads: int = 0
    """Number of compares and gets."""
    compared: Sequence[Bounds] = ()
    """The key ranges that the command compares."""
    has_ranges: bool = False
    wide_ranges: Sequence[Bounds] = ()
    """The ranges that the operations of a wide transaction read or delete."""
    is_scan: bool = False
    """Whether the command covers key ranges, other than the queue of a lock that it acquires."""


def cost_of(command: Command) -> Cost:
    """Estimate a command's rate limit cost before it is applied. Raises InvalidRequest."""
    operation = command.operation
    try:
        if isinstance(operation, LeaseOperation):
            return Cost(command, writes=len(operation.named_leases()) or 1)
        return _cost_of_keys(command, operation.all_compares(), operation.key_operations())
    except MALFORMED as error:
        raise BadCommand(WRONG_TYPE) from error


def _cost_of_keys(command: Command, compares: Sequence[TypedCompare], operations: Sequence[KeyOperation]) -> Cost:
    """Return the rate limit cost of a command that reads or writes keys. Every command costs at least one write.

    A command counts as a scan if it covers key ranges, except for the queue of a lock that it acquires.
    """
    compared_ranges = [compare.bounds() for compare in compares if compare.end is not None] if compares else []
    ranges = []
    reads = 0
    # A batch of plain puts has no reads and no ranges, so it need not be iterated.
    if not isinstance(operations, PlainPuts):
        for operation in operations:
            if not operation.writes:
                reads += 1
            if operation.is_range():
                ranges.append(operation.bounds())

    first_key = operations[0].key if operations else b""
    return Cost(
        command,
        # The command has not been validated yet, so its key may have any type.
        key=first_key if type(first_key) is bytes else b"",
        writes=max(1, len(operations) - reads),
        reads=len(compares) + reads,
        compared=compared_ranges,
        has_ranges=bool(compared_ranges or ranges),
        # These are charged if the transaction is rejected for covering too many rows.
        wide_ranges=ranges if ranges and isinstance(command.operation, WideTxn) else (),
        is_scan=bool(compared_ranges or (ranges and {*ranges} - _queues_of_acquired_locks(operations))),
    )


def _queues_of_acquired_locks(operations: Sequence[KeyOperation]) -> set[tuple[bytes, bytes]]:
    keys = (
        each.key for each in operations if isinstance(each, PutLeased) and is_claim(each.key, each.value, each.lease)
    )
    names = (key.rpartition(b"/")[0] for key in keys)
    return {(name + b"/", name + b"0") for name in names if name}


def reads_of_values(records: Iterable[Record | None]) -> int:
    return sum(len(record.value) for record in records if record) // BYTES_PER_READ


def reads_of_page(page: Range) -> int:
    rows: Sequence[tuple[bytes, Record]] = page.rows
    values = rows.values if isinstance(rows, Columns) else [record.value for _key, record in rows]
    return len(rows) + sum(map(len, values)) // BYTES_PER_READ + (page.count or 0) // COUNTED_PER_READ


def rows_examined(operation: TypedOperation, result: Any) -> int:
    """Return the extra rate limit cost, in reads, that only a command's result reveals: ranges and large values."""
    if result is None:
        # The command was a retry, and the first attempt's result was too large to be kept.
        return 0
    if isinstance(operation, Transaction):
        succeeded, results = result
        executed_branch = operation.then if succeeded else operation.otherwise
        return sum(map(rows_examined, executed_branch, results))

    if isinstance(operation, KeyDelete) and operation.is_range():
        deleted_count, _records = result
        return int(deleted_count)

    if not isinstance(operation, KeyRead):
        return 0
    returned_rows, counted_rows = operation.rows_in(result)
    reads = sum(len(row) for _key, row in returned_rows) // BYTES_PER_READ
    if operation.is_range():
        # A transaction counts keys one by one, so a counted row costs as much as a returned one.
        reads += counted_rows or len(returned_rows)
    return reads


def release_of(operation: TypedOperation) -> tuple[bytes, Sequence[TypedCompare]] | None:
    """Return (key, compares) if the command looks like a lock release; otherwise None.

    A release deletes exactly one key, optionally under small compares on that key.
    """
    match operation:
        case Delete(key=key, end=None):
            return key, ()
        case Transaction(compares=compares, then=[Delete(key=key, end=None)], otherwise=[]):
            is_plain = len(compares) <= _RELEASE_COMPARES_MAX and all(
                each.key == key
                and each.end is None
                and (type(each.operand) is not bytes or len(each.operand) <= CLAIM_BYTES_MAX)
                for each in compares
            )
            return (key, compares) if is_plain else None
    return None
