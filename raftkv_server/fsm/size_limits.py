"""Optional higher size limits for keys and values, which the `raise_limits` command enables.

Members that run older releases reject long keys and large values as malformed, and a storage engine need not support
them. So `state.sizes` records which of the two limits have been raised, and the state machine refuses a command that
exceeds the current limits, as the older members do. The encoding of commands is unchanged, so a retry is recognised.
`node/writes/size_limit_upgrade.py` raises the limits once all members can hold the data. They are never lowered.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple

from raftkv_core import limits
from raftkv_core.commands.decode import BadCommand, DecodedCommand
from raftkv_core.commands.typed.base import TypedOperation
from raftkv_core.commands.typed.keys import KeyWrite
from raftkv_core.errors import PluginError
from raftkv_core.interfaces.storage import ReadTransaction, Storage
from raftkv_core.limits import KEY_BYTES_MAX, VALUE_BYTES_MAX
from raftkv_server.fsm.storage.meta import read_state

__all__ = [
    "ALL_SIZES",
    "LARGE_VALUES",
    "LONG_KEYS",
    "StorageTooSmall",
    "check_size_limits",
    "check_storage_limits",
    "describe",
    "encode_for_report",
    "held_by",
    "is_key_too_long",
    "largest",
    "largest_value",
    "reported",
    "required_sizes",
]

LONG_KEYS: Final = 1
LARGE_VALUES: Final = 2
ALL_SIZES: Final = LONG_KEYS | LARGE_VALUES
"""A `sizes` value is a bit mask of these two flags. The numbers are part of the format."""


class _Limit(NamedTuple):
    what: str
    usual_bytes: int
    raised_bytes: int


_LIMITS: Final = {
    LONG_KEYS: _Limit("key", KEY_BYTES_MAX, limits.LONG_KEY_BYTES_MAX),
    LARGE_VALUES: _Limit("value", VALUE_BYTES_MAX, limits.LARGE_VALUE_BYTES_MAX),
}


class StorageTooSmall(PluginError):
    """This node's storage engine cannot hold the keys or values that the cluster allows."""


def held_by(storage: Storage) -> int:
    """Return the bit mask of raised size limits that a storage engine supports.

    The engine must declare exactly the raised limits. An engine written for an earlier release may declare even
    higher limits, although that release's contract made it reject such rows.
    """
    has_keys = storage.key_bytes_max == limits.LONG_TABLE_KEY_BYTES_MAX
    has_values = storage.value_bytes_max == limits.LARGE_ROW_BYTES_MAX
    return LONG_KEYS * has_keys | LARGE_VALUES * has_values


def check_storage_limits(sizes: int, held: int) -> None:
    """Raise StorageTooSmall if the cluster allows longer keys or larger values than the storage engine supports.

    Both arguments are bit masks of `LONG_KEYS` and `LARGE_VALUES`: `sizes` for the cluster, `held` for the engine.
    """
    lacking = sizes & ~held
    if lacking:
        raise StorageTooSmall(
            f"the cluster allows {describe(lacking)}, which this node's storage cannot hold: upgrade its plugin, or "
            "use the storage lmdb"
        )


def describe(sizes: int) -> str:
    chosen = (limit for size, limit in _LIMITS.items() if size & sizes)
    return " and ".join(f"{limit.what}s of more than {limit.usual_bytes} bytes" for limit in chosen)


def largest(sizes: int) -> dict[str, int]:
    """Return the store's maximum `key_bytes` and `value_bytes`, as shown in the status.

    `sizes` is a bit mask that says which of the two limits have been raised above their defaults.
    """
    return {
        f"{limit.what}_bytes": limit.raised_bytes if size & sizes else limit.usual_bytes
        for size, limit in _LIMITS.items()
    }


def encode_for_report(sizes: int) -> tuple[int, ...]:
    """Encode the supported size limits as numbers to append to the format list in a member's report.

    Each member reports through the log which data format versions it reads. Older releases accept any numbers in that
    list, but would reject a report with an extra field.
    """
    return tuple(limit.raised_bytes for size, limit in _LIMITS.items() if size & sizes)


def reported(numbers: Sequence[int]) -> int:
    """Decode a member's supported size limits from its report. The inverse of `encode_for_report`."""
    return sum(size for size, limit in _LIMITS.items() if limit.raised_bytes in numbers)


def is_key_too_long(txn: ReadTransaction, key: bytes) -> bool:
    """Return whether the key is too long for this store. Its storage may fail if it is asked for such a key."""
    return len(key) > KEY_BYTES_MAX and not read_state(txn).sizes & LONG_KEYS


def check_size_limits(command: DecodedCommand, sizes: int) -> None:
    """Raise BadCommand if a key or value of the command is larger than the store currently allows.

    `sizes` is the bit mask of the size limits that have been raised.
    """
    if sizes == ALL_SIZES:
        return
    lacking = required_sizes(command) & ~sizes
    if lacking:
        raise BadCommand(f"the store does not accept {describe(lacking)}")


def required_sizes(command: DecodedCommand) -> int:
    """Return the bit mask of raised size limits that a command needs; 0 if it fits the base limits."""
    if len(command.data) <= KEY_BYTES_MAX:
        return 0
    operation = command.operation
    needed = LONG_KEYS if operation.key_length() > KEY_BYTES_MAX else 0
    if len(command.data) > VALUE_BYTES_MAX and largest_value(operation) > VALUE_BYTES_MAX:
        needed |= LARGE_VALUES
    return needed


def largest_value(operation: TypedOperation) -> int:
    """Return the length of the largest value that an operation carries."""
    return max(
        (len(each.sent_value()) for each in operation.key_operations() if isinstance(each, KeyWrite)), default=0
    )
