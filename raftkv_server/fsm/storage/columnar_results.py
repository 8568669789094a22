"""Columnar results of range reads. Creating an object per row would dominate the cost of large reads."""

from __future__ import annotations

import sys
from array import array
from collections.abc import Iterable, Iterator, Sequence
from itertools import repeat
from operator import itemgetter
from typing import Final, overload

from raftkv_core.commands.row_encoding import HAS_ATTRIBUTES, KEY_LENGTH, RECORD_HEAD, check_head
from raftkv_core.errors import StorageDamaged
from raftkv_core.limits import FORMAT
from raftkv_core.values import Record

__all__ = ["Columns"]

_NUMBERS: Final = 4
_HEAD_BYTES: Final = 2 + 8 * _NUMBERS
"""Format, flags and the numbers of `RECORD_HEAD`."""

_Row = tuple[bytes, Record]


class Columns(Sequence[_Row]):
    """Range results stored as one array per field. Behaves like a list of (key, record) without attributes."""

    def __init__(self, keys: list[bytes], numbers: Sequence[array[int]], values: list[bytes]) -> None:
        self.keys = keys
        self.numbers = numbers
        """Create revisions, mod revisions, versions and leases, as arrays of type Q."""
        self.values = values

    @classmethod
    def from_rows(cls, rows: Sequence[_Row]) -> Columns:
        """Convert (key, record) rows to columns, unless they already are."""
        if isinstance(rows, Columns):
            return rows
        records = [record for _key, record in rows]
        numbers = [array("Q", map(itemgetter(field), records)) for field in range(_NUMBERS)]
        return cls([key for key, _record in rows], numbers, [record.value for record in records])

    @classmethod
    def from_stored(cls, rows: Iterable[tuple[bytes, bytes]], keys_only: bool, bytes_left: int) -> Columns:
        """Decode rows of the table `kv`, up to the one that uses up `bytes_left`. Raises StorageDamaged."""
        keys = []
        heads = bytearray()
        values = []
        plain_offset = RECORD_HEAD.size
        attributes_offset = RECORD_HEAD.size + KEY_LENGTH.size
        for tkey, row in rows:
            key = tkey[1:]
            keys.append(key)
            heads += row[:_HEAD_BYTES]
            bytes_left -= len(key)
            if not keys_only:
                if len(row) > attributes_offset and row[1]:  # skip the attributes and their 16-bit length
                    attributes_bytes = row[plain_offset] << 8 | row[plain_offset + 1]
                    value = row[attributes_offset + attributes_bytes :]
                else:
                    value = row[plain_offset:]
                values.append(value)
                bytes_left -= len(value)
            if bytes_left <= 0:
                break

        return cls(keys, _decode_heads(heads, len(keys)), values or [b""] * len(keys))

    def __len__(self) -> int:
        return len(self.keys)

    def __iter__(self) -> Iterator[_Row]:
        return zip(self.keys, map(Record._make, zip(*self.numbers, self.values, repeat(None))), strict=True)

    @overload
    def __getitem__(self, at: int) -> _Row: ...
    @overload
    def __getitem__(self, at: slice) -> Columns: ...
    def __getitem__(self, at: int | slice) -> _Row | Columns:
        if isinstance(at, slice):
            return Columns(self.keys[at], [each[at] for each in self.numbers], self.values[at])
        return self.keys[at], Record._make((*(each[at] for each in self.numbers), self.values[at], None))


def _decode_heads(heads: bytearray, count: int) -> list[array[int]]:
    """Check `count` concatenated record headers, and return one array for each of their numbers."""
    if len(heads) != count * _HEAD_BYTES:
        raise StorageDamaged("the store is damaged: a record is too short")
    format_versions = heads[::_HEAD_BYTES]
    flags = heads[1::_HEAD_BYTES]
    if format_versions.count(FORMAT) != count or flags.count(0) + flags.count(HAS_ATTRIBUTES) != count:
        for format_version, flag in zip(format_versions, flags, strict=True):
            check_head("record", bytes((format_version, flag & ~HAS_ATTRIBUTES)))

    del heads[::_HEAD_BYTES]  # the format bytes
    del heads[:: _HEAD_BYTES - 1]  # the flags, which leaves only the numbers
    numbers = array("Q", heads)
    if sys.byteorder == "little":
        numbers.byteswap()
    return [numbers[field::_NUMBERS] for field in range(_NUMBERS)]
