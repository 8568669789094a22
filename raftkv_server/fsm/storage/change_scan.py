"""Scans the history and proves that no change is missing.

Row checksums cannot prove this, because corruption may make a scan skip whole rows.

Above the compacted revision, each revision has changes, and each change records the total size of all earlier
changes. A restore or an import that skips revisions also compacts them, so an intact store has no gap above the
compacted revision.
"""

from __future__ import annotations

from collections.abc import Iterator

from raftkv_core.commands.row_encoding import CHANGE_KEY, CHANGE_OVERHEAD, ChangeRow, change_key, decode_change
from raftkv_core.errors import StorageDamaged
from raftkv_core.interfaces.storage import ReadTransaction
from raftkv_server.fsm.storage.meta import State

__all__ = ["history_gap", "scan_changes"]


def scan_changes(
    txn: ReadTransaction, state: State, revision: int, sub: int = 0
) -> Iterator[tuple[int, int, ChangeRow]]:
    """Yield (revision, sub-revision, change) from the given position to the end of the history.

    `revision` must be above the compacted revision. Raises StorageDamaged on reaching a gap. So the caller knows that
    it has all changes of a revision only once the next revision begins or the iteration ends.
    """
    if revision > state.revision:
        return
    # Each change records the total size of all earlier ones, so a missing change makes the totals disagree.
    total_bytes = None
    for key, row in txn.scan("changes", change_key(revision, sub)):
        position = CHANGE_KEY.unpack(key)
        change = decode_change(row)
        is_first = total_bytes is None
        if is_first:
            is_contiguous = position == (revision, sub)
        else:
            is_next_position = position in ((revision + 1, 0), (revision, sub + 1))
            is_contiguous = is_next_position and change.total_before == total_bytes

        if not is_contiguous:
            raise history_gap(revision)
        revision, sub = position
        total_bytes = change.total_before + CHANGE_OVERHEAD + len(row)
        yield revision, sub, change

    has_reached_newest_change = revision == state.revision and total_bytes == state.history_total
    if not has_reached_newest_change:
        raise history_gap(revision)


def history_gap(revision: int) -> StorageDamaged:
    return StorageDamaged(f"the store is inconsistent: its history has a gap at revision {revision}")
