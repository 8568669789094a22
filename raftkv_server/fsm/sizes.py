"""Long keys and large values, which a store takes only after the command `raise_limits`.

Members of a released format refuse them as malformed, and a storage engine need not hold them. So `state.sizes` says
which of the two the store takes, and apply refuses a command that needs more, as those members do. The commands keep
their bytes, so a retry is recognised. `node/writes/size_gate.py` raises the limits once all members can hold the
data. They are never lowered.
"""

from __future__ import annotations

from collections.abc import Sequence
from operator import itemgetter
from typing import Any, Final, NamedTuple

from raftkv_core import limits
from raftkv_core.commands.arguments import BULK_OPERATIONS_MIN
from raftkv_core.commands.decode import BadCommand
from raftkv_core.commands.operations import WIDE, Op
from raftkv_core.errors import PluginError
from raftkv_core.interfaces.storage import ReadTransaction, Storage
from raftkv_core.limits import KEY_BYTES_MAX, VALUE_BYTES_MAX
from raftkv_server.fsm.storage.meta import read_state

__all__ = [
    "ALL_SIZES",
    "LARGE_VALUES",
    "LONG_KEYS",
    "StorageTooSmall",
    "cannot_exist",
    "check_held",
    "check_taken",
    "describe",
    "held_by",
    "largest",
    "needed_by",
    "reported",
    "to_report",
]

LONG_KEYS: Final = 1
LARGE_VALUES: Final = 2
ALL_SIZES: Final = LONG_KEYS | LARGE_VALUES
"""Sizes are a set of these two bits. The numbers are part of the format."""


class _Limit(NamedTuple):
    what: str
    usual_bytes: int
    raised_bytes: int


_LIMITS: Final = {
    LONG_KEYS: _Limit("key", KEY_BYTES_MAX, limits.LONG_KEY_BYTES_MAX),
    LARGE_VALUES: _Limit("value", VALUE_BYTES_MAX, limits.LARGE_VALUE_BYTES_MAX),
}
_PUTS: Final = frozenset((Op.PUT, Op.PUT_LEASED, Op.PUT_KEEPING))
_ON_ONE_KEY: Final = _PUTS | {Op.ADD}
_ON_KEYS: Final = _ON_ONE_KEY | {Op.DELETE}
_TRANSACTIONS: Final = WIDE | {Op.TXN, Op.TXN_LEASED}
_NESTED: Final = int(Op.TXN_WIDE)
_OP: Final = itemgetter(0)
_KEY: Final = itemgetter(1)


class StorageTooSmall(PluginError):
    """This node's storage engine cannot hold the keys or values that the store takes."""


def held_by(storage: Storage) -> int:
    """Return the sizes that a storage engine claims to hold. Only the exact numbers are a claim: an engine for an
    earlier release may state any higher ones, although its contract made it refuse such rows."""
    has_keys = storage.key_bytes_max == limits.LONG_TABLE_KEY_BYTES_MAX
    has_values = storage.value_bytes_max == limits.LARGE_ROW_BYTES_MAX
    return LONG_KEYS * has_keys | LARGE_VALUES * has_values


def check_held(sizes: int, held: int) -> None:
    """Raise StorageTooSmall unless a storage that holds `held` can hold a store that takes `sizes`."""
    if lacking := sizes & ~held:
        raise StorageTooSmall(
            f"the store takes {describe(lacking)}, which this node's storage cannot hold: upgrade its plugin, or "
            "use the storage lmdb"
        )


def describe(sizes: int) -> str:
    chosen = (limit for size, limit in _LIMITS.items() if size & sizes)
    return " and ".join(f"{limit.what}s of more than {limit.usual_bytes} bytes" for limit in chosen)


def largest(sizes: int) -> dict[str, int]:
    """Return `key_bytes` and `value_bytes`, as the status shows them."""
    return {
        f"{limit.what}_bytes": limit.raised_bytes if size & sizes else limit.usual_bytes
        for size, limit in _LIMITS.items()
    }


def to_report(sizes: int) -> tuple[int, ...]:
    """Return the numbers that a member adds to the formats in its report: the raised limits that it can hold.
    Released members store any numbers there, but would refuse a further field."""
    return tuple(limit.raised_bytes for size, limit in _LIMITS.items() if size & sizes)


def reported(numbers: Sequence[int]) -> int:
    """Return the sizes that a member holds, given the numbers in its report."""
    return sum(size for size, limit in _LIMITS.items() if limit.raised_bytes in numbers)


def cannot_exist(txn: ReadTransaction, key: bytes) -> bool:
    """Return whether the key is too long for this store. Its storage may fail if it is asked for such a key."""
    return len(key) > KEY_BYTES_MAX and not read_state(txn).sizes & LONG_KEYS


def check_taken(command: Sequence[Any], length_bytes: int, sizes: int) -> None:
    """Raise BadCommand if a checked command needs more than `sizes`."""
    if sizes != ALL_SIZES and (lacking := needed_by(command, length_bytes) & ~sizes):
        raise BadCommand(f"the store does not take {describe(lacking)}")


def needed_by(command: Sequence[Any], length_bytes: int) -> int:
    """Return the sizes that a checked command needs: 0 exactly if its keys, bounds and values are within the limits
    of the released formats. `length_bytes` is the length of its encoding."""
    if length_bytes <= KEY_BYTES_MAX:
        return 0
    op = command[0]
    if op in _TRANSACTIONS:
        return _needed_by_parts(command[2], (*command[3], *command[4]), length_bytes)
    return _needed_by_parts((), ((op, *command[2:]),), length_bytes) if op in _ON_KEYS else 0


def _needed_by_parts(compares: Sequence[Any], operations: Sequence[Any], length_bytes: int) -> int:
    """Parts with one short key, as nearly all are, cost no further call."""
    needed = 0
    for each in compares:
        if len(each[0]) > KEY_BYTES_MAX or len(each) > 4:
            needed |= LONG_KEYS * _is_long_place(each[0], each[4] if len(each) > 4 else None)
    is_bulk = len(operations) >= BULK_OPERATIONS_MIN and _ON_ONE_KEY.issuperset(map(_OP, operations))
    if is_bulk:
        needed |= LONG_KEYS * (max(map(len, map(_KEY, operations))) > KEY_BYTES_MAX)
    for each in () if is_bulk else operations:
        if each[0] == _NESTED:
            needed |= _needed_by_parts(each[1], (*each[2], *each[3]), length_bytes)
        elif len(each[1]) > KEY_BYTES_MAX or (each[2] and each[0] not in _ON_ONE_KEY):
            needed |= LONG_KEYS * _is_long(each)
    if length_bytes > VALUE_BYTES_MAX:
        values = (each[2] or b"" for each in operations if each[0] in _PUTS)
        needed |= LARGE_VALUES * (max(map(len, values), default=0) > VALUE_BYTES_MAX)
    return needed


def _is_long(operation: Sequence[Any]) -> bool:
    op, key, end = operation[:3]
    if op in _ON_ONE_KEY:
        return len(key) > KEY_BYTES_MAX
    if op in (Op.DELETE, Op.GET):
        return max(len(key), len(end or b"")) > KEY_BYTES_MAX
    return _is_long_place(key, end)


def _is_long_place(key: bytes, end: bytes | None) -> bool:
    """A bound in a wide transaction may be the longest key followed by a zero byte."""
    if end is None:
        return len(key) > KEY_BYTES_MAX
    return any(bound[KEY_BYTES_MAX:] not in (b"", b"\0") for bound in (key, end))
