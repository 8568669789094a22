"""What a request costs, in writes and reads."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any, Final, NamedTuple

from raftkv_core.commands.operations import WIDE, Op, transactions
from raftkv_core.interfaces.transport import Range, Record
from raftkv_server.fsm.parts import CLAIM_BYTES_MAX, DELETES, MALFORMED, Command, is_claim
from raftkv_server.fsm.storage.columns import Columns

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
"""The bytes of values, and the rows that are only counted, which take about as long as one get."""
STATUS_READS: Final = 20

_TRANSACTIONS: Final = WIDE | {Op.TXN, Op.TXN_LEASED}
_READS: Final = frozenset((Op.GET, Op.RANGE))
_RANGES: Final = _READS | DELETES
_NO_WRITES: Final = _READS | {Op.TXN_WIDE}
_RELEASE_COMPARES_MAX: Final = 2


class Cost(NamedTuple):
    """What is known of a command before it is applied."""

    decoded: Sequence[Any]
    key: bytes = b""
    """The first key that it names."""
    writes: int = 1
    """Its operations that write, in all branches; at least 1, as every command takes room in the log."""
    reads: int = 0
    """Its compares and gets."""
    compared: Sequence[tuple[bytes, bytes | None]] = ()
    """The ranges of its compares."""
    has_ranges: bool = False
    wide_ranges: Sequence[tuple[bytes, bytes | None]] = ()
    """The ranges that the operations of a wide transaction read or delete."""
    is_scan: bool = False
    """It has ranges, other than the claims of the lock that it claims."""


def cost_of(command: Command) -> Cost:
    """A malformed command costs one write; the node refuses it."""
    decoded = command.decoded
    try:
        if decoded[0] in _TRANSACTIONS:
            return _cost_of_transaction(decoded)
        if decoded[0] == Op.LEASE_KEEPALIVE:
            return Cost(decoded, writes=len(decoded[2]) or 1)
        key = decoded[2] if len(decoded) > 2 and type(decoded[2]) is bytes else b""
        has_ranges = decoded[0] == Op.DELETE and decoded[3] is not None
        return Cost(decoded, key, has_ranges=has_ranges, is_scan=has_ranges)
    except MALFORMED:
        return Cost((0, None))


def _cost_of_transaction(decoded: Sequence[Any]) -> Cost:
    parts = [*transactions(*decoded[2:])] if decoded[0] in WIDE else [(decoded[2], decoded[3] + decoded[4])]
    compares = [compare for some, _operations in parts for compare in some]
    operations = [operation for _compares, some in parts for operation in some]
    others = [operation for operation in operations if operation[0] != Op.PUT]
    key = next((each[1] for each in operations if type(each[1]) is bytes), b"")
    compared = [(compare[0], compare[4] or None) for compare in compares if len(compare) > 4]
    ranges = [(each[1], each[2] or None) for each in others if each[0] in _RANGES and each[2] is not None]
    return Cost(
        decoded,
        key,
        max(1, len(operations) - sum(each[0] in _NO_WRITES for each in others)),
        len(compares) + sum(each[0] in _READS for each in others),
        compared,
        bool(compared or ranges),
        ranges if decoded[0] in WIDE else (),
        bool(compared or (ranges and {*ranges} - _claimed_locks(others))),
    )


def _claimed_locks(operations: Sequence[Any]) -> set[tuple[bytes, bytes]]:
    keys = (each[1] for each in operations if each[0] == Op.PUT_LEASED and is_claim(*each[1:4]))
    return {(name + b"/", name + b"0") for key in keys if (name := key.rpartition(b"/")[0])}


def reads_of_values(records: Iterable[Record | None]) -> int:
    return sum(len(record.value) for record in records if record) // BYTES_PER_READ


def reads_of_page(page: Range) -> int:
    rows: Sequence[tuple[bytes, Record]] = page.rows
    values = rows.values if isinstance(rows, Columns) else [record.value for _key, record in rows]
    return len(rows) + sum(map(len, values)) // BYTES_PER_READ + (page.count or 0) // COUNTED_PER_READ


def rows_examined(decoded: Sequence[Any], payload: Any) -> int:
    """Return the reads that show only in the result of a successful command: rows of ranges, and large values."""
    if payload is None:  # a retry, whose result was too large to be remembered
        return 0
    return _rows(decoded[0], decoded[2:], payload)


def _rows(op: int, arguments: Sequence[Any], result: Any) -> int:
    if op in _TRANSACTIONS:
        succeeded, results = result
        branch = arguments[1] if succeeded else arguments[2]
        return sum(_rows(each[0], each[1:], its) for each, its in zip(branch, results, strict=True))
    if op not in _READS:
        return int(result[0]) if op in DELETES and arguments[1] is not None else 0
    rows = result[0] if op == Op.RANGE else result
    reads = sum(len(row) for _key, row in rows) // BYTES_PER_READ
    if arguments[1] is None:
        return reads
    return reads + int((op == Op.RANGE and result[2]) or len(rows))  # apply counts slowly, row by row


def release_of(decoded: Sequence[Any]) -> tuple[bytes, Sequence[Any]] | None:
    """Return key and compares of a command that only deletes one key, perhaps under small conditions on it, as the
    release of a claim does; otherwise None."""
    match decoded:
        case (Op.DELETE, _, bytes(key), None, _):
            return key, ()
        case (op, _, tuple(compares), ((Op.DELETE, bytes(key), None, _),), ()) if op in _TRANSACTIONS:
            is_plain = len(compares) <= _RELEASE_COMPARES_MAX and all(
                len(each) == 4 and each[0] == key and (type(each[3]) is not bytes or len(each[3]) <= CLAIM_BYTES_MAX)
                for each in compares
            )
            return (key, compares) if is_plain else None
    return None
