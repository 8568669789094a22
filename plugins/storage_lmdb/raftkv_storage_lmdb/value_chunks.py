"""Splits large values into page-sized chunks when the data file cannot grow.

LMDB stores a row larger than a page in adjacent pages. A file that can grow always has adjacent free pages, but in a
file that cannot, the pages freed by deletes may all be scattered. In that case, such a row is split into chunks of
one page each, so that any free page can be used. The chunks are in LMDB's unnamed table, next to the names of the
other tables. The row itself then holds a pointer to its chunks.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from lmdb import Transaction

__all__ = ["POINTER_BYTES", "has_chunks", "is_pointer", "read_chunks", "reassemble", "split_value"]

_MAGIC: Final = bytes.fromhex("3153f754d7d40a36d5ebb05191f20717")
"""Magic prefix of a chunk pointer. A value that happens to look like a pointer is chunked too, to avoid ambiguity."""
_CHUNK_PREFIX_BYTES: Final = 13
POINTER_BYTES: Final = len(_MAGIC) + _CHUNK_PREFIX_BYTES


def is_pointer(value: bytes) -> bool:
    return len(value) == POINTER_BYTES and value.startswith(_MAGIC)


def split_value(value: bytes, commit: int, number: int, chunk_bytes: int) -> tuple[bytes, list[tuple[bytes, bytes]]]:
    """Split a large value into chunks; return the pointer to store in its place, and the chunk rows.

    Chunk keys start with a zero byte, which no table name does.

    commit, number: this is the `number`th row that the transaction `commit` splits.
    """
    prefix = b"\x00" + commit.to_bytes(8, "big") + number.to_bytes(4, "big")
    starts = range(0, len(value), chunk_bytes)
    return _MAGIC + prefix, [(prefix + at.to_bytes(4, "big"), value[at : at + chunk_bytes]) for at in starts]


def read_chunks(txn: Transaction[bytes], pointer: bytes) -> Iterator[tuple[bytes, bytes]]:
    """Yield the chunk rows of a large value in order, given its `pointer`."""
    prefix = pointer[len(_MAGIC) :]
    with txn.cursor() as cursor:
        if cursor.set_range(prefix):
            for row in cursor.iternext():
                if not row[0].startswith(prefix):
                    return
                yield row


def has_chunks(txn: Transaction[bytes]) -> bool:
    with txn.cursor() as cursor:
        return cursor.first() and cursor.key()[0] == 0


def reassemble(txn: Transaction[bytes], value: bytes) -> bytes:
    """Reassemble the value if `value` is a chunk pointer; otherwise return it unchanged."""
    return b"".join(chunk for _key, chunk in read_chunks(txn, value)) if is_pointer(value) else value
