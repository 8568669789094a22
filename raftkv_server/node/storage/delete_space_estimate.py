"""Estimates the disk space needed to delete keys, and encodes each member's budget for deletes.

A removal copies its records into the history, and a copy-on-write storage reuses their old pages only after the
commit. The estimates assume a B+tree, and the page size of the store of the member that estimates.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from itertools import islice
from typing import Final

from raftkv_core.commands.row_encoding import KEYS_END, table_key
from raftkv_core.commands.typed.base import Bounds, TypedOperation
from raftkv_core.commands.typed.keys import KeyDelete
from raftkv_core.commands.typed.leases import LeaseEnd
from raftkv_core.limits import WIDE_BYTES_MAX, WIDE_KEYS_MAX
from raftkv_server.fsm.state import StateMachine

__all__ = [
    "ONE_KEY_BYTES_MAX",
    "budget_of",
    "deletes_of",
    "encode_budget",
    "needed_bytes",
    "reported_budget",
    "without_budget",
]

ONE_KEY_BYTES_MAX: Final = 2 << 20
"""The disk space needed to delete the largest record. No budget is lower, as the storage's reserve covers this."""
AMPLE_BYTES: Final = 1 << 30
"""With this much free space, the removals of any entry fit, if pages have at most `_USUAL_PAGE_BYTES`."""
_USUAL_PAGE_BYTES: Final = 4_096
_PAGE_OVERHEAD_BYTES: Final = 96
_HEADERS_BYTES: Final = 100
"""The headers of a change and of its tombstone."""
_SCANNED_ROWS_MAX: Final = 16
_BUDGET_OFFSET: Final = 1 << 40
"""Marks a number as a budget within the list of data format versions that a member reports.

Older releases would reject a separate field.
"""
_BUDGET_BITS: Final = 4
"""The precision of a budget. Each change costs a report in the log."""


def budget_of(free_bytes: int, page_bytes: int) -> int | None:
    """Return how much of `free_bytes` of disk space the deletes in one log entry may use; None if space is ample.

    Deletes need space because they copy records into the history. A quarter of the free space is left for the write
    buffer, which shares their commit.
    """
    ample_bytes = AMPLE_BYTES * max(1, page_bytes // _USUAL_PAGE_BYTES)
    if free_bytes >= ample_bytes:
        return None
    budget = max(ONE_KEY_BYTES_MAX, free_bytes * 3 // 4)
    step = 1 << (budget.bit_length() - _BUDGET_BITS)
    return budget - budget % step


def encode_budget(budget: int | None) -> tuple[int, ...]:
    """Encode a member's disk space budget for deletes, for the report that it sends through the log.

    Returns one number to append to the report's list of data format versions, or no number if `budget` is None.
    """
    return () if budget is None else (_BUDGET_OFFSET + budget,)


def reported_budget(numbers: Sequence[int]) -> int | None:
    return numbers[-1] - _BUDGET_OFFSET if numbers[-1] > _BUDGET_OFFSET else None


def without_budget(numbers: Sequence[int]) -> Sequence[int]:
    return numbers if reported_budget(numbers) is None else numbers[:-1]


def deletes_of(operation: TypedOperation) -> list[KeyDelete]:
    """Return the deletes in all branches of an operation."""
    return [each for each in operation.key_operations() if isinstance(each, KeyDelete)]


def needed_bytes(machine: StateMachine, operation: TypedOperation, page_bytes: int) -> Iterator[int]:
    """Yield the disk space needed to delete each key that the operation may remove, up to the limits of a command.

    A delete needs space because the record moves into the history, and storage copies the page that held it.
    The store may change between two keys. Raises StorageError.
    """
    ranges = _deleted_ranges(machine, operation)
    records_bytes = 0
    # The copies cannot exceed the whole store, whose pages are at least half full.
    uncopied_bytes = 2 * machine.state.live_bytes
    for key, record_bytes, is_adjacent in islice(_scan_record_sizes(machine, ranges), WIDE_KEYS_MAX):
        # A run of adjacent keys copies only one page.
        copied_bytes = 0 if is_adjacent else min(page_bytes, uncopied_bytes)
        uncopied_bytes -= copied_bytes
        # The history row and the tombstone both hold the key.
        history_bytes = _HEADERS_BYTES + 2 * len(key) + record_bytes
        yield copied_bytes + _stored_bytes(history_bytes, page_bytes)

        records_bytes += record_bytes
        if records_bytes > WIDE_BYTES_MAX:
            return


def _deleted_ranges(machine: StateMachine, operation: TypedOperation) -> Iterator[Bounds]:
    """Return the distinct key ranges that an operation may delete."""
    if isinstance(operation, LeaseEnd):
        return _ranges_of_lease(machine, operation.lease)
    return iter(dict.fromkeys(each.bounds() for each in deletes_of(operation)))


def _stored_bytes(size: int, page_bytes: int) -> int:
    """Return the space of a row. Small rows share pages that are partly empty; a large row has pages of its own."""
    payload_bytes = page_bytes - _PAGE_OVERHEAD_BYTES
    if size < payload_bytes // 2:
        return size * 3 // 2
    return math.ceil(size / payload_bytes) * page_bytes


def _ranges_of_lease(machine: StateMachine, lease: int) -> Iterator[Bounds]:
    start = b""
    while keys := [*islice(machine.leases.keys(lease, start), _SCANNED_ROWS_MAX)]:
        yield from ((key, key + b"\0") for key in keys)
        start = keys[-1] + b"\0"


def _scan_record_sizes(machine: StateMachine, ranges: Iterator[Bounds]) -> Iterator[tuple[bytes, int, bool]]:
    """Yield (storage key, record size, whether adjacent to the previous key in storage) for each key in `ranges`.

    Rows are read in small batches, so that no storage scan stays open while the caller pauses.
    """
    previous_key = None
    for start, end in ranges:
        cursor = table_key(start)
        stop = KEYS_END if end is None else table_key(end)
        is_adjacent = previous_key is not None and _are_adjacent(machine, previous_key, cursor)
        while cursor < stop:
            rows = islice(machine.buffer.keys(cursor, stop, with_deleted=False), _SCANNED_ROWS_MAX)
            batch = [(key, len(row)) for key, row, _is_live in rows]
            for key, size in batch:
                yield key, size, is_adjacent
                previous_key = key
                is_adjacent = True
            if len(batch) < _SCANNED_ROWS_MAX:
                break
            last_key, _size = batch[-1]
            cursor = last_key + b"\0"


def _are_adjacent(machine: StateMachine, first: bytes, second: bytes) -> bool:
    return first < second and not any(machine.buffer.txn.scan_sizes("kv", first + b"\0", second, 0))
