"""Compaction: decides how many old revisions of the keys are kept, and deletes the older history from storage.

The state machine advances the compacted revision while it applies commands, so that revision depends only on the log
and the replicated settings. Later storage commits delete the history rows at or below it, a limited number each time.
No command's result depends on whether those rows still exist.

Changes made exactly at the compacted revision are reduced to stubs (the key without the value), until the next
compaction. A watch that starts at that revision needs the stubs to report its deletes. Stubs are local to a node:
digests, snapshots and the history's byte count exclude them.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Iterable
from itertools import islice
from typing import Final

from raftkv_core.commands.row_encoding import (
    CHANGE_DELETE,
    CHANGE_KEY,
    NO_CHANGE,
    change_key,
    decode_change,
    decode_pointer,
    encode_change,
    table_key,
)
from raftkv_core.errors import StorageDamaged
from raftkv_core.interfaces.storage import WriteTransaction
from raftkv_core.limits import LONG_KEY_BYTES_MAX
from raftkv_server.fsm.storage.meta import State

__all__ = ["Get", "HistoryBound", "total_before", "trim_rows", "without_forgotten_preimages"]

Get = Callable[[str, bytes], bytes | None]

TRIM_ROWS_MIN: Final = 2_500
"""How many compacted history rows each storage commit may delete, at least.

The limit rises to twice the number of rows that the commit wrote, so that deletion keeps up with writing.
"""

_HEAD_BYTES: Final = 2 * LONG_KEY_BYTES_MAX
"""Upper bound on the size of a change row without its previous record."""

_OP_OFFSET: Final = 2
"""Offset of the operation in `CHANGE_HEAD`."""

_STUB: Final = (1 << 64) - 1
"""Sentinel value of `total_before` that marks a stub."""


def total_before(get: Get, state: State, revision: int) -> int:
    """Return the cumulative size of all changes before `revision`.

    `revision` must be above the compacted revision, and at most one above the newest revision.
    """
    if revision > state.revision:
        return state.history_total
    row = get("changes", change_key(revision, 0))
    if row is None:
        raise StorageDamaged(f"the store is inconsistent: change {revision}.0 is missing")
    return decode_change(row).total_before


class HistoryBound:
    """Computes how far to compact so that the history stays within its revision and size limits.

    `floor` caches the total bytes of history written before some revision at or below the compacted revision + 1.
    That gives an upper bound on the size of the retained history, so most commands need not read any row. The result
    never depends on the cached value.
    """

    def __init__(self, get: Get, state: State) -> None:
        self._get = get
        self.floor = total_before(get, state, state.compacted + 1)

    def compacted(self, state: State, settings: dict[str, int]) -> int:
        """Return the revision up to which the history must be compacted to fit its limits in revisions and bytes."""
        lowest = max(state.compacted, state.revision - settings["history_revisions"])
        bytes_max = settings["history_bytes"]
        # `floor` is a cached count of the compacted bytes. It may be too low, so it is refreshed if the check fails.
        if state.history_total - self.floor <= bytes_max:
            return lowest
        self.floor = total_before(self._get, state, lowest + 1)
        if state.history_total - self.floor <= bytes_max:
            return lowest

        compacted = self._first_fitting_revision(state, lowest, bytes_max)
        self.floor = total_before(self._get, state, compacted + 1)
        return compacted

    def _first_fitting_revision(self, state: State, too_low: int, bytes_max: int) -> int:
        """Return the lowest revision above `too_low` that, if compacted, leaves at most `bytes_max` of history."""
        # The result is usually near `too_low`, so search in doubling steps first, and then bisect the last step.
        step = 1
        while too_low + step < state.revision and self._retained_bytes(state, too_low + step) > bytes_max:
            too_low += step
            step *= 2

        fitting = min(too_low + step, state.revision)
        while fitting - too_low > 1:
            middle = (too_low + fitting) // 2
            if self._retained_bytes(state, middle) > bytes_max:
                too_low = middle
            else:
                fitting = middle
        return fitting

    def _retained_bytes(self, state: State, compacted: int) -> int:
        return state.history_total - total_before(self._get, state, compacted + 1)


def without_forgotten_preimages(rows: dict[bytes, bytes | None], compacted: int) -> dict[bytes, bytes | None]:
    """Return the pending history `rows`, without the previous records of changes at or below `compacted`.

    Clients can no longer read those records, and a full store may have no space to hold them even temporarily. `rows`
    must be ordered by revision.
    """
    end = change_key(compacted + 1, 0)
    if next(iter(rows)) >= end:
        return rows
    return {key: row if row is None or key >= end else _without_preimage(row) for key, row in rows.items()}


def _without_preimage(row: bytes) -> bytes:
    change = decode_change(row)
    return encode_change(change.op, change.key, change.prev, change.total_before, None)


def trim_rows(txn: WriteTransaction, compacted: int, rows_max: int) -> bool:
    """Delete up to `rows_max` compacted changes with their index rows; return whether more may be left.

    The changes of revision `compacted` itself are kept as *stubs*, with the key but no value, because a watch from
    that revision must still report them.
    """
    rows, stubs_start = _select_rows_to_trim(txn, compacted, rows_max)
    stubs = [(position, _stub_of(row)) for position, row in rows if position >= stubs_start]
    tombstones = _tombstones_of(txn, rows)

    txn.delete_many("changes", [position for position, _row in rows if position < stubs_start])
    txn.put_many("changes", stubs)
    txn.delete_many("next", [position for position, _row in rows])
    txn.delete_many("tombstones", tombstones)
    return len(rows) == rows_max


def _select_rows_to_trim(
    txn: WriteTransaction, compacted: int, rows_max: int
) -> tuple[list[tuple[bytes, bytes]], bytes]:
    """Return up to `rows_max` compacted history rows, and the position from which they must become stubs."""
    stubs_start = change_key(compacted, 0)
    rows = _heads_below(txn, stubs_start, rows_max)
    if len(rows) >= rows_max:
        return rows, stubs_start

    stub_rows = _heads_for_stubs(txn, compacted, rows_max - len(rows))
    if stub_rows is not None:
        return rows + stub_rows, stubs_start
    # One of these changes is corrupt, or an older release has removed the first. That makes all of them useless.
    stubs_start = change_key(compacted + 1, 0)
    return _heads_below(txn, stubs_start, rows_max), stubs_start


def _stub_of(row: bytes) -> bytes:
    change = decode_change(row)
    return encode_change(change.op, change.key, NO_CHANGE, _STUB, None)


def _tombstones_of(txn: WriteTransaction, rows: list[tuple[bytes, bytes]]) -> list[bytes]:
    """Return the table keys of the tombstones that point to one of these history rows."""
    keys = []
    for position, row in rows:
        if row[_OP_OFFSET] == CHANGE_DELETE:
            key = table_key(decode_change(row).key)
            tombstone = txn.get("tombstones", key)
            if tombstone is not None and decode_pointer(tombstone) == CHANGE_KEY.unpack(position):
                keys.append(key)
    return keys


def _heads_below(txn: WriteTransaction, end: bytes, limit: int) -> list[tuple[bytes, bytes]]:
    """Return truncated change rows below `end`, unverified: a corrupt row being deleted must not stop a commit."""
    return _heads(islice(txn.scan_heads("changes", b"", end, _HEAD_BYTES), limit))


def _heads_for_stubs(txn: WriteTransaction, revision: int, limit: int) -> list[tuple[bytes, bytes]] | None:
    """Return up to `limit` history rows of `revision` whose values compaction has yet to remove.

    Returns None if the first change is missing or any is corrupt.
    """
    try:
        if txn.get("changes", change_key(revision, 0)) is None:
            return None
        first = change_key(revision, _count_stubs(txn, revision))
        return _heads(txn.scan("changes", first, change_key(revision + 1, 0), limit=limit))
    except StorageDamaged:
        # Storage has already reported the corruption to the integrity check.
        return None


def _heads(rows: Iterable[tuple[bytes, bytes]]) -> list[tuple[bytes, bytes]]:
    """Return history rows truncated to their leading bytes, to save memory during compaction.

    Each row ends with the key's previous record, and thousands of those could take gigabytes.
    """
    return [(key, row[:_HEAD_BYTES]) for key, row in rows]


def _count_stubs(txn: WriteTransaction, revision: int) -> int:
    """Return how many leading history rows of `revision` compaction has already stripped of their values."""

    def is_no_stub(sub: int) -> bool:
        row = txn.get("changes", change_key(revision, sub))
        return row is None or decode_change(row).total_before != _STUB

    # Stubs come first, so find their end by doubling and then bisecting.
    above = 1
    while not is_no_stub(above - 1):
        above *= 2
    return bisect_left(range(above), True, above // 2, key=is_no_stub)
