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
    total = None
    for key, row in txn.scan("changes", change_key(revision, sub)):
        at = CHANGE_KEY.unpack(key)
        change = decode_change(row)
        if total is None:
            follows = at == (revision, sub)
        else:
            follows = change.total_before == total and at in ((revision + 1, 0), (revision, sub + 1))

        if not follows:
            raise history_gap(revision)
        revision, sub = at
        total = change.total_before + CHANGE_OVERHEAD + len(row)
        yield revision, sub, change

    if (revision, total) != (state.revision, state.history_total):
        raise history_gap(revision)


def history_gap(revision: int) -> StorageDamaged:
    return StorageDamaged(f"the store is inconsistent: its history has a gap at revision {revision}")
