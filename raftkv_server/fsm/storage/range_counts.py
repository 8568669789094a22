"""Counts the keys of ranges, and caches large counts so that the next one costs little.

    counter = RangeCounter()
    counter.count(txn, b"k/pods/", b"k/pods0")      # scans the keys
    counter.count(txn, b"k/pods/m", b"k/pods0")     # scans up to "m", and the changes since the first count

A cached count is a fact about one revision, so no write invalidates it: the history says which keys were created and
deleted since. Counts are found by the end of their range, which the pages of a list have in common. All bounds here
are table keys.
"""

from __future__ import annotations

from math import inf
from typing import Final, NamedTuple

from raftkv_core.commands.row_encoding import CHANGE_DELETE, KEY_PREFIX, KEYS_END
from raftkv_core.interfaces.storage import ReadTransaction
from raftkv_server.fsm.storage.change_scan import scan_changes
from raftkv_server.fsm.storage.compaction import total_before
from raftkv_server.fsm.storage.meta import State, read_state

__all__ = ["RangeCounter", "keys_added"]

CACHED_KEYS_MIN: Final = 1_000
CACHED_RANGES_MAX: Final = 256
CHANGE_COST_KEYS: Final = 8
"""Examining a change takes about as long as counting this many keys."""
CHANGE_COST_BYTES: Final = 8 << 10
"""Reading this many bytes of the history takes about as long as examining a change."""


class _Count(NamedTuple):
    start: bytes
    revision: int
    keys: int


class RangeCounter:
    """Counts keys in ranges, caching large counts. Threads may share it, with snapshots of any age."""

    def __init__(self) -> None:
        self._cache_by_end: dict[bytes, _Count] = {}

    def count(self, txn: ReadTransaction, start: bytes, end: bytes) -> int:
        """Return the number of keys with start <= key < end at the revision of `txn`, and cache it if it is large."""
        state = read_state(txn)
        is_whole_store = (start, end) == (KEY_PREFIX, KEYS_END)
        if is_whole_store:
            return state.keys
        if start >= end:
            return 0

        keys = self._count_from_cache(txn, state, start, end)
        if keys is None:
            keys = _scan_count(txn, start, end)

        if keys < CACHED_KEYS_MIN:
            # A small range is quick to scan. Drop any count cached for its end, which would only slow it down.
            self._cache_by_end.pop(end, None)
        else:
            if len(self._cache_by_end) >= CACHED_RANGES_MAX:
                self._cache_by_end.clear()
            self._cache_by_end[end] = _Count(start, state.revision, keys)

        return keys

    def _count_from_cache(self, txn: ReadTransaction, state: State, start: bytes, end: bytes) -> int | None:
        """Compute a range's key count from the cached count of a range with the same end, and the changes since.

        Returns None if no usable count is cached, or if a scan is likely quicker.
        """
        cached = self._cache_by_end.get(end)
        if cached is None or not state.compacted <= cached.revision <= state.revision:
            return None
        changes_as_costly_as_scan = cached.keys // CHANGE_COST_KEYS
        added = keys_added(txn, cached.revision, cached.start, end, changes_max=changes_as_costly_as_scan)
        if added is None:
            return None
        keys_in_cached_range = cached.keys + added
        if start <= cached.start:
            # The wanted range begins earlier than the cached one, so add the keys in between.
            return keys_in_cached_range + _scan_count(txn, start, cached.start)

        # The wanted range begins later, so subtract the keys in between. Give up if they are half of the cached
        # range or more, because scanning the wanted range is then quicker.
        half = cached.keys / 2
        keys_before_start = _scan_count(txn, cached.start, start, enough=half)
        return keys_in_cached_range - keys_before_start if keys_before_start < half else None


def keys_added(txn: ReadTransaction, after: int, start: bytes, end: bytes, *, changes_max: int) -> int | None:
    """Return the net number of keys added to the range since revision `after`.

    `after` must not be below the compacted revision. Returns None if the store has had more than `changes_max`
    changes since then, or if the changes are so large that reading them would take as long.
    """
    state = read_state(txn)
    if state.revision - after > changes_max:
        return None
    history_bytes_to_read = state.history_total - total_before(txn.get, state, after + 1)
    if history_bytes_to_read > changes_max * CHANGE_COST_BYTES:
        return None

    added = 0
    for examined, (_revision, _sub, change) in enumerate(scan_changes(txn, state, after + 1)):
        if examined == changes_max:
            return None
        if start <= KEY_PREFIX + change.key < end:
            if change.op == CHANGE_DELETE:
                added -= 1
            elif change.preimage is None:
                # A put that replaces no record creates its key.
                added += 1

    return added


def _scan_count(txn: ReadTransaction, start: bytes, end: bytes, enough: float = inf) -> int:
    """Count the keys of a range, but stop once there are `enough`."""
    total = 0
    for keys in txn.count_keys("kv", start, end):
        total = total + keys
        if total >= enough:
            break
    return total
