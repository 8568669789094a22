"""Stores keys that exceed LMDB's length limit as a trie of key segments, preserving their order.

A key shorter than `BRANCH_BYTES` is stored as it is. Of a longer one, the table holds a *branch*: the key's first
`BRANCH_BYTES` bytes, with a hash, the *head*, as its value. The rest of the key follows that head in a row of LMDB's
unnamed table, and is split in the same way if it is still too long. So LMDB itself sorts each level, and a scan finds
its start in a few steps, however many keys share a branch.

A head is a hash of all that precedes it, so reading one key needs no walk through the branches. It is as long as a
chunk pointer (`value_chunks.py`), so a scan of short keys needs no further test to tell that a row is plain.
"""

from __future__ import annotations

from collections.abc import Iterator
from hashlib import blake2b
from typing import TYPE_CHECKING, Final

from raftkv_storage_lmdb.btree_reader import BTreeReader
from raftkv_storage_lmdb.value_chunks import POINTER_BYTES, reassemble

if TYPE_CHECKING:
    from lmdb import Cursor, Transaction, _Database

__all__ = ["BRANCH_BYTES", "has_long_keys", "prune", "split", "walk"]

BRANCH_BYTES: Final = 511
"""The longest key that every version of LMDB accepts. Exactly the stored keys of this length are branches."""
_TRIE_PREFIX: Final = b"\x01"
"""Prefix of the long-key rows in LMDB's unnamed table. No chunk key or table name starts with it."""
_ABOVE_ALL_KEYS: Final = b"\xff" * (BRANCH_BYTES + 1)

_Row = tuple[bytes, bytes]


def split(table: str, key: bytes) -> tuple[list[_Row], bytes]:
    """Split a long key into its trie branch rows and the key of its leaf row.

    The first branch is stored in `table`, and all other rows in LMDB's unnamed table.
    """
    branches = []
    table_prefix = table.encode() + b"\0"
    while len(key) >= BRANCH_BYTES:
        branch = key[:BRANCH_BYTES]
        head = _TRIE_PREFIX + blake2b(table_prefix + branch, digest_size=POINTER_BYTES - len(_TRIE_PREFIX)).digest()
        branches.append((branch, head))
        table_prefix = b""  # deeper branches begin with the previous head, which already depends on the table
        key = head + key[BRANCH_BYTES:]
    return branches, key


def has_long_keys(txn: Transaction[bytes], head: bytes = _TRIE_PREFIX) -> bool:
    """Return whether any long key is stored under the trie node `head`; by default, in any table."""
    with txn.cursor() as cursor:
        return cursor.set_range(head) and cursor.key().startswith(head)


def prune(txn: Transaction[bytes], db: _Database, branches: list[_Row]) -> None:
    """Remove the trie branches of a deleted long key that no other key uses."""
    for depth, (branch, head) in reversed([*enumerate(branches)]):
        if has_long_keys(txn, head):
            return
        txn.delete(branch, b"", None if depth else db)


def walk(
    txn: Transaction[bytes],
    db: _Database | None,
    start: bytes,
    end: bytes | None,
    reverse: bool,
    *,
    btree: BTreeReader | None = None,
) -> Iterator[_Row]:
    """Iterate over the rows in [start, end), reassembling long keys and chunked values.

    With `btree`, that reader replaces the cursor, and large values are truncated.
    """
    first = start[:BRANCH_BYTES]
    stop = _ABOVE_ALL_KEYS if end is None else end
    with txn.cursor(db) as cursor:
        rows = btree.rows(stop if reverse else first, reverse) if btree else _seek(cursor, first, stop, reverse)
        for row in rows:
            if not first <= row[0] < stop:
                return
            if len(row[1]) != POINTER_BYTES:  # an ordinary row
                yield row
            elif len(row[0]) < BRANCH_BYTES:  # the value points to chunks
                yield row[0], reassemble(txn, row[1])
            else:  # a branch: the rest of its keys follow `head` in the unnamed table
                branch, head = row
                low = start[BRANCH_BYTES:] if branch == first else b""
                high = end[BRANCH_BYTES:] if end is not None and end.startswith(branch) else None
                above_head = head.rstrip(b"\xff")
                above_head = above_head[:-1] + bytes((above_head[-1] + 1,))
                for key, value in walk(txn, None, head + low, above_head if high is None else head + high, reverse):
                    yield branch + key[POINTER_BYTES:], value


def _seek(cursor: Cursor[bytes], start: bytes, end: bytes, reverse: bool) -> Iterator[_Row]:
    """Position the cursor and iterate forward from `start`, or backward from `end`, ignoring the other bound."""
    if not reverse:
        return cursor.iternext() if cursor.set_range(start) else iter(())
    is_found = cursor.set_range(end[:BRANCH_BYTES])
    if not is_found:
        is_found = cursor.last()
    elif cursor.key() >= end:  # otherwise it is the branch that `end` is in
        is_found = cursor.prev()
    return cursor.iterprev() if is_found else iter(())
