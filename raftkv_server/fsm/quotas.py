"""Quotas: limits on the keys below a prefix, and on the bytes of those keys and their values.

| key in `meta` | value after format and flags |
|---|---|
| `usage/`, the prefix | msgpack [limit on keys, limit on bytes, the first key that is not counted yet or nil] |
| `usage` | keys and bytes (i64) of each quota, in the order of their prefixes |

A new quota counts its keys in order, a bounded number in each `quota_count` command. Meanwhile it follows the changes
to the keys that it has counted, and refuses nothing.
"""

from __future__ import annotations

import sys
from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from itertools import compress, count
from operator import ge
from typing import Final, NamedTuple

import msgpack

from raftkv_core.commands.row_encoding import KEY_LENGTH, KEY_PREFIX, KEYS_END, RECORD_HEAD, check_head, user_key
from raftkv_core.interfaces.storage import ReadTransaction
from raftkv_core.limits import FORMAT
from raftkv_core.values import Quota, Status, above_prefix
from raftkv_server.fsm.storage.aux_rows import AuxRows
from raftkv_server.fsm.storage.buffer import CommandRefused, WriteBuffer
from raftkv_server.fsm.storage.meta import QUOTAS_END, QUOTAS_START, USAGE_KEY

__all__ = ["WARNING_PERCENT", "Quotas", "describe_prefix", "range_of", "read_quotas", "value_start"]

NO_LIMIT: Final = -1
QUOTAS_MAX: Final = 10_000
STEP_KEYS: Final = 2_000
STEP_BYTES: Final = 4 << 20
"""Keys or bytes that one `quota_count` command scans, which takes a few milliseconds."""
WARNING_PERCENT: Final = 80

_HEAD: Final = bytes((FORMAT, 0))
_RECORD_HEAD_BYTES: Final = RECORD_HEAD.size
_SLASH: Final = ord("/")
_UNLIMITED: Final = (1 << 63) - 1
_UNITS: Final = ("keys", "bytes")


class _Definition(NamedTuple):
    keys_max: int = NO_LIMIT
    bytes_max: int = NO_LIMIT
    uncounted: bytes | None = None


class Quotas:
    """Tracks and enforces prefix quotas. Each quota has two adjacent *slots* in the counter arrays: keys, bytes."""

    def __init__(self, buffer: WriteBuffer, aux: AuxRows) -> None:
        self._buffer = buffer
        self._aux = aux
        self._definitions, self._used = _read(buffer.txn)
        self._written = self._used[:]
        self._pending_usage: dict[int, int] = {}
        """The current command's usage changes, by slot."""
        self._rebuild_index()

    def _rebuild_index(self) -> None:
        """Rebuild the index that finds all quotas covering a key in one search, however they nest."""
        self.prefixes = sorted(self._definitions)
        self.uncounted: dict[int, bytes] = {}
        """The first key that each new quota has yet to count, by its first slot."""
        self._limits = array("q", (_UNLIMITED,)) * len(self._used)
        self._warning = self._limits[:]
        self._bounds: list[bytes] = []
        self._slots: list[tuple[int, ...]] = [()]
        """The first slots of the quotas between two bounds, outermost first."""
        self._slots_by_innermost_prefix: dict[bytes, tuple[int, ...]] = {}
        """Like `_slots`, but keyed by prefix, for each quota that has no other quota below it."""

        enclosing_ends: list[bytes | None] = []
        for number, prefix in enumerate(self.prefixes):
            self._close_ranges(enclosing_ends, before=prefix)
            first_slot = 2 * number
            enclosing_slots = self._slots[-1]
            enclosing_ends.append(above_prefix(prefix))
            self._bounds.append(prefix)
            self._slots.append((*enclosing_slots, first_slot))
            self._enforce(first_slot, self._definitions[prefix])
            if enclosing_slots:
                parent_prefix = self.prefixes[enclosing_slots[-1] // 2]
                self._slots_by_innermost_prefix.pop(parent_prefix, None)
            self._slots_by_innermost_prefix[prefix] = self._slots[-1]
        self._close_ranges(enclosing_ends, before=None)

        self._first_slash_offset = min(map(len, self._slots_by_innermost_prefix), default=1) - 1
        """Most quotas are on prefixes of the same path depth.

        Then a key's first slash from here on ends the prefix of its quota, and one lookup replaces the search.
        """

    def _close_ranges(self, open_ends: list[bytes | None], before: bytes | None) -> None:
        """Add to the index the ends of the open quota ranges that do not cover the key `before`; None means all.

        `open_ends` is a stack with the innermost range on top. An end of None is unbounded, and needs no entry.
        """
        while open_ends:
            end = open_ends[-1]
            if end is None or (before is not None and before < end):
                return
            open_ends.pop()
            self._bounds.append(end)
            self._slots.append(self._slots[-1][:-1])

    def _enforce(self, first: int, definition: _Definition) -> None:
        """Set the limits and warning levels of the quota at slot `first`, unless it is still being counted."""
        if definition.uncounted is not None:
            self.uncounted[first] = definition.uncounted
            return
        self.uncounted.pop(first, None)
        for slot, limit in enumerate(definition[:2], first):
            most = _UNLIMITED if limit == NO_LIMIT else limit
            self._limits[slot] = most
            rounded_up = -(-most * WARNING_PERCENT // 100)
            self._warning[slot] = max(1, rounded_up)

    # ---------------------------------------------------------------- changes of keys

    def admit_put(self, key: bytes, old: bytes | None, value_bytes: int) -> bool:
        """Charge a put to all quotas that cover `key`; return False, and charge nothing, if one would be exceeded.

        `old` is the encoded record that the put replaces, if any. A quota counts its keys at index `slot` and its
        bytes at `slot + 1`. This runs for each plain put, so it inlines `add_pending_usage` and `commit_usage`.
        """
        is_new_key = old is None
        if old is None:
            added_bytes = len(key) + value_bytes
        else:
            # Only the value's size changes. The value follows a header, and attributes if the header's byte 1 is set.
            has_attributes = old[1]
            old_value_start = value_start(old) if has_attributes else _RECORD_HEAD_BYTES
            added_bytes = value_bytes - (len(old) - old_value_start)
            if not added_bytes:
                return True

        slots: Sequence[int] | None
        if self.uncounted:
            # A new quota is still counting existing keys, so it may not apply to this key yet.
            slots = self._slots_for_key(key)
        else:
            # Most quotas are on a prefix such as b"team/". So first look up the key up to a slash, and do the binary
            # search over all quotas' key ranges only if that fails.
            likely_prefix = key[: key.find(_SLASH, self._first_slash_offset) + 1]
            slots = self._slots_by_innermost_prefix.get(likely_prefix)
            if slots is None:
                slots = self._slots[bisect_right(self._bounds, key)]

        used = self._used
        # A put that frees space is always allowed. All limits are checked before any counter changes.
        if added_bytes > 0:
            limits = self._limits
            for slot in slots:
                if used[slot + 1] + added_bytes > limits[slot + 1] or (is_new_key and used[slot] >= limits[slot]):
                    return False

        for slot in slots:
            used[slot + 1] += added_bytes
            if is_new_key:
                used[slot] += 1
        return True

    def add_pending_usage(self, key: bytes, old: bytes | None, value: bytes | None) -> None:
        """Record how a write changes the usage of the quotas that cover `key`, for `commit_usage` to check later.

        `old` is the encoded record, or None for a new key. `value` is the new value, or None for a delete.
        """
        added_keys = 0
        added_bytes = 0
        if value is not None:
            added_keys += 1
            added_bytes += len(key) + len(value)
        if old is not None:
            added_keys -= 1
            added_bytes -= len(key) + len(old) - value_start(old)
        if not added_keys and not added_bytes:
            return

        pending = self._pending_usage
        for keys_slot in self._slots_for_key(key):
            bytes_slot = keys_slot + 1
            pending[keys_slot] = pending.get(keys_slot, 0) + added_keys
            pending[bytes_slot] = pending.get(bytes_slot, 0) + added_bytes

    def _slots_for_key(self, key: bytes) -> Sequence[int]:
        """Return the quotas to charge for a write to `key`, as the indexes of their first counters.

        A new quota that is still counting its existing keys is included only once that count has passed `key`.
        """
        slots = self._slots[bisect_right(self._bounds, key)]
        uncounted = self.uncounted
        if not uncounted:
            return slots
        return [slot for slot in slots if slot not in uncounted or key < uncounted[slot]]

    def commit_usage(self) -> None:
        """Commit the current command's usage changes. Raises CommandRefused if they exceed a quota.

        Each quota has two consecutive counters (slots): its keys, then its bytes.
        """
        if not self._pending_usage:
            return
        # The reverse order makes the error name the innermost of nested quotas.
        for slot, added in reversed(self._pending_usage.items()):
            if added > 0 and self._used[slot] + added > self._limits[slot]:
                raise CommandRefused(
                    Status.QUOTA_EXCEEDED,
                    f"the quota on {describe_prefix(self.prefixes[slot // 2])} is full: {self._used[slot]} of "
                    f"{self._limits[slot]} {_UNITS[slot % 2]} are used, and this write adds {added}. Delete keys "
                    "there, or ask an admin to raise it (raftkv quota set)",
                )

        for slot, added in self._pending_usage.items():
            self._used[slot] += added
        self.discard_pending_usage()

    def discard_pending_usage(self) -> None:
        """Discard the changes of quota usage that the current command has recorded but not committed."""
        self._pending_usage.clear()

    def write_usage(self) -> None:
        """Flush the usage counters to the `usage` row.

        Call this between entries, before a commit or before reading `digest_local`. The row is written lazily because
        nearly every put would replace it.
        """
        if self._used != self._written:
            self._aux.put("meta", USAGE_KEY, _HEAD + _big_endian(self._used).tobytes() if self._used else None)
            self._written = self._used[:]

    # ---------------------------------------------------------------- commands

    def set(self, prefix: bytes, keys_max: int | None, bytes_max: int | None) -> int:
        """Create a quota or change its limits; None keeps a limit. Returns the work done, in rows.

        The first batch of existing keys is counted at once, so a quota on few keys is enforced immediately.
        """
        definition = self._definitions.get(prefix)
        if definition is None:
            if len(self.prefixes) >= QUOTAS_MAX:
                raise CommandRefused(Status.TOO_LARGE, f"a store may have at most {QUOTAS_MAX} quotas; remove some")
            # `uncounted` is the key from which existing keys have yet to be counted: at first, all under the prefix.
            definition = _Definition(uncounted=prefix)
            # Insert the new quota's two usage counters, for keys and bytes, in the order of the prefixes.
            first_slot = self._first_slot(prefix)
            self._used[first_slot:first_slot] = array("q", (0, 0))

        if keys_max is not None:
            definition = definition._replace(keys_max=keys_max)
        if bytes_max is not None:
            definition = definition._replace(bytes_max=bytes_max)
        self._define(prefix, definition)
        self._rebuild_index()
        # Rebuilding the index costs about one row per quota.
        rebuild_rows = len(self.prefixes)
        counted_rows = self.count(prefix)
        return rebuild_rows + counted_rows

    def remove(self, prefix: bytes) -> int:
        """Remove a quota. Raises CommandRefused if there is none. Returns the rows handled."""
        if self._definitions.pop(prefix, None) is None:
            raise CommandRefused(
                Status.NO_SUCH_QUOTA,
                f"there is no quota on {describe_prefix(prefix)}; `raftkv quota list` shows the quotas",
            )
        first = self._first_slot(prefix)
        del self._used[first : first + 2]
        self._aux.put("meta", QUOTAS_START + prefix, None)
        self._rebuild_index()
        return len(self.prefixes)

    def count(self, prefix: bytes) -> int:
        """Add the next batch of existing keys to a new quota's usage; return the rows processed.

        Does nothing for any other prefix.
        """
        definition = self._definitions.get(prefix)
        if definition is None or definition.uncounted is None:
            return 0

        keys = 0
        size = 0
        uncounted = None
        for storage_key, row in self._buffer.scan("kv", KEY_PREFIX + definition.uncounted, range_of(prefix)[1]):
            if keys == STEP_KEYS or size >= STEP_BYTES:
                uncounted = user_key(storage_key)
                break
            keys += 1
            size += len(storage_key) - len(KEY_PREFIX) + len(row) - value_start(row)

        first = self._first_slot(prefix)
        self._used[first] += keys
        self._used[first + 1] += size
        self._define(prefix, definition._replace(uncounted=uncounted))
        self._enforce(first, self._definitions[prefix])
        return keys + STEP_KEYS * size // STEP_BYTES

    def _first_slot(self, prefix: bytes) -> int:
        return 2 * bisect_left(self.prefixes, prefix)

    def _define(self, prefix: bytes, definition: _Definition) -> None:
        self._definitions[prefix] = definition
        self._aux.put("meta", QUOTAS_START + prefix, _HEAD + msgpack.packb(definition))

    # ---------------------------------------------------------------- for the node

    def uncounted_prefixes(self) -> list[bytes]:
        return [self.prefixes[first // 2] for first in self.uncounted]

    def nearly_full(self) -> list[bytes]:
        """Return the prefixes whose quota on keys or bytes is at least `WARNING_PERCENT` percent used."""
        slots = compress(count(), map(ge, self._used, self._warning))
        return sorted({self.prefixes[slot // 2] for slot in slots})


def read_quotas(txn: ReadTransaction) -> list[Quota]:
    """Return all quotas with their usage, sorted by prefix."""
    definitions, used = _read(txn)
    found = []
    for (prefix, definition), keys, size in zip(definitions.items(), used[::2], used[1::2], strict=True):
        keys_max, bytes_max = (None if limit == NO_LIMIT else limit for limit in definition[:2])
        found.append(Quota(prefix, keys, size, keys_max, bytes_max, definition.uncounted is not None))
    return found


def value_start(record: bytes) -> int:
    """Return where the value begins in an encoded record. The first 40 bytes are enough."""
    if not record[1]:
        return _RECORD_HEAD_BYTES
    attributes_bytes: int = KEY_LENGTH.unpack_from(record, _RECORD_HEAD_BYTES)[0]
    return _RECORD_HEAD_BYTES + KEY_LENGTH.size + attributes_bytes


def range_of(prefix: bytes) -> tuple[bytes, bytes]:
    """Return the range of table keys below a prefix."""
    return KEY_PREFIX + prefix, above_prefix(KEY_PREFIX + prefix) or KEYS_END


def describe_prefix(prefix: bytes) -> str:
    return repr(prefix.decode(errors="backslashreplace")) if prefix else "the whole store"


def _read(txn: ReadTransaction) -> tuple[dict[bytes, _Definition], array[int]]:
    definitions = {}
    for key, row in txn.scan("meta", QUOTAS_START, QUOTAS_END):
        check_head("quota", row)
        definitions[key[len(QUOTAS_START) :]] = _Definition(*msgpack.unpackb(row[2:]))
    row = txn.get("meta", USAGE_KEY) or _HEAD
    check_head("use of quotas", row)
    return definitions, _big_endian(array("q", row[2:]))


def _big_endian(numbers: array[int]) -> array[int]:
    """Return a copy converted between native and big-endian byte order."""
    copy = numbers[:]
    if sys.byteorder == "little":
        copy.byteswap()
    return copy
