"""Finds the rows at which a search ends, and notices if a corrupt key has misled that search.

LMDB has no checksums, and trusts the order of its keys. If a search takes a wrong turn at a corrupt key in a leaf, it
ends right beside that key, so the nearest keys are out of order. After a wrong turn in a branch page, it ends
at the edge of the wrong leaf, with the same result.
"""

from __future__ import annotations

from itertools import islice
from typing import TYPE_CHECKING

from raftkv_storage_lmdb.btree_reader import keys_out_of_order
from raftkv_storage_lmdb.long_keys import BRANCH_BYTES, walk
from raftkv_storage_lmdb.value_chunks import POINTER_BYTES

if TYPE_CHECKING:
    from lmdb import Transaction, _Database

__all__ = ["find_neighbors"]


def find_neighbors(txn: Transaction[bytes], db: _Database, key: bytes) -> list[tuple[bytes, bytes]]:
    """Return the last row below `key` and the first one at or above it, as far as they exist.

    Raises StorageDamaged unless `key` and the two nearest keys on each side of it are in order.
    """
    stored_key = key[:BRANCH_BYTES]
    rows = []
    with txn.cursor(db) as cursor:
        # Only a cursor's first search takes the same path as a get or a scan, so all further moves are steps.
        has_row_above = cursor.set_range(stored_key)
        if has_row_above:
            above = cursor.item()
            has_next_row = cursor.next()
            if above[0] < stored_key or (has_next_row and cursor.key() <= above[0]):
                raise keys_out_of_order()
            rows.append(above)
            if has_next_row:
                cursor.prev()
            else:
                cursor.last()

        has_row_below = cursor.prev() if has_row_above else cursor.last()
        if has_row_below:
            below = cursor.item()
            if below[0] >= stored_key or (cursor.prev() and cursor.key() >= below[0]):
                raise keys_out_of_order()
            rows.insert(0, below)

    for _key, value in rows:
        if len(value) == POINTER_BYTES:
            # This row may only point to chunks or to long keys, which `walk` reassembles.
            rows_below = walk(txn, db, b"", key, reverse=True)
            rows_above = walk(txn, db, key, None, reverse=False)
            return [*islice(rows_below, 1), *islice(rows_above, 1)]
    return rows
