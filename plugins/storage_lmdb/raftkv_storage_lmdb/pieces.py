"""Stores long rows in a file that cannot grow.

LMDB stores a row larger than a page in adjacent pages. A file that can grow always has some, but in one that cannot,
the pages freed by deletes may all be scattered. There, such a row is split into pieces of one page each, so that any
free page can be used. The pieces are in LMDB's unnamed table, next to the names of the others. In place of the row is
a note that tells where they are.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from lmdb import Transaction

__all__ = ["NOTE_BYTES", "cut", "has_pieces", "is_note", "pieces", "whole"]

_MARK: Final = bytes.fromhex("3153f754d7d40a36d5ebb05191f20717")
"""Random bytes that mark a note. A row that happens to look like a note is split, too, so there is no ambiguity."""
_PLACE_BYTES: Final = 13
NOTE_BYTES: Final = len(_MARK) + _PLACE_BYTES


def is_note(value: bytes) -> bool:
    return len(value) == NOTE_BYTES and value.startswith(_MARK)


def cut(value: bytes, commit: int, number: int, piece_bytes: int) -> tuple[bytes, list[tuple[bytes, bytes]]]:
    """Split a row. Returns the note and the rows of the pieces, whose keys begin with 0, as no table's name does.

    commit, number: this is the `number`th row that the transaction `commit` splits.
    """
    place = b"\x00" + commit.to_bytes(8, "big") + number.to_bytes(4, "big")
    starts = range(0, len(value), piece_bytes)
    return _MARK + place, [(place + start.to_bytes(4, "big"), value[start : start + piece_bytes]) for start in starts]


def pieces(txn: Transaction[bytes], note: bytes) -> Iterator[tuple[bytes, bytes]]:
    """Yield the rows that `cut` made."""
    place = note[len(_MARK) :]
    with txn.cursor() as cursor:
        if cursor.set_range(place):
            for row in cursor.iternext():
                if not row[0].startswith(place):
                    return
                yield row


def has_pieces(txn: Transaction[bytes]) -> bool:
    with txn.cursor() as cursor:
        return cursor.first() and cursor.key()[0] == 0


def whole(txn: Transaction[bytes], value: bytes) -> bytes:
    """Return `value`, or the row that it is a note for."""
    return b"".join(piece for _key, piece in pieces(txn, value)) if is_note(value) else value
