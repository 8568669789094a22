"""Columnar results of range reads. Creating an object per row would dominate the cost of large reads."""

from __future__ import annotations

import sys
from array import array
from collections.abc import Iterable, Iterator, Mapping, Sequence
from operator import itemgetter
from typing import Final, overload

import msgpack

from raftkv_core.commands.row_encoding import HAS_ATTRIBUTES, KEY_LENGTH, RECORD_HEAD, check_head
from raftkv_core.errors import StorageDamaged
from raftkv_core.limits import FORMAT
from raftkv_core.values import Record

__all__ = ["Columns"]

_FLAGS_OFFSET: Final = 1
_NUMBERS: Final = 4
_HEAD_BYTES: Final = 2 + 8 * _NUMBERS
"""Format, flags and the numbers of `RECORD_HEAD`."""

_Row = tuple[bytes, Record]
_Attributes = Mapping[str, str] | None


class Columns(Sequence[_Row]):
    """Range results stored as one array per field. Behaves like a list of (key, record)."""

    def __init__(
        self,
        keys: list[bytes],
        numbers: Sequence[array[int]],
        values: list[bytes],
        attributes: list[_Attributes] | None = None,
    ) -> None:
        self.keys = keys
        self.numbers = numbers
        """Create revisions, mod revisions, versions and leases, as arrays of type Q."""
        self.values = values
        self.attributes = attributes or [None] * len(keys)
        """Rows with equal attributes may share one mapping. A keys-only read leaves them all None."""

    @classmethod
    def from_rows(cls, rows: Sequence[_Row]) -> Columns:
        """Convert (key, record) rows to columns, unless they already are."""
        if isinstance(rows, Columns):
            return rows
        records = [record for _key, record in rows]
        numbers = [array("Q", map(itemgetter(field), records)) for field in range(_NUMBERS)]
        keys = [key for key, _record in rows]
        return cls(keys, numbers, [record.value for record in records], [record.attributes for record in records])

    @classmethod
    def from_stored(cls, rows: Iterable[tuple[bytes, bytes]], keys_only: bool, bytes_left: int) -> Columns:
        """Decode stored records into columns, up to the one that uses up `bytes_left`. Raises StorageDamaged.

        A record is a fixed header, then optional attributes behind their 16-bit length, and then the value.
        """
        keys = []
        headers = bytearray()
        values = []
        packed_attributes = []
        header_end = RECORD_HEAD.size
        attributes_start = header_end + KEY_LENGTH.size
        for prefixed_key, row in rows:
            key = prefixed_key[1:]
            keys.append(key)
            headers += row[:_HEAD_BYTES]
            bytes_left -= len(key)
            if not keys_only:
                has_attributes = len(row) > attributes_start and row[_FLAGS_OFFSET]
                if has_attributes:
                    attributes_length = row[header_end] << 8 | row[header_end + 1]
                    value_start = attributes_start + attributes_length
                    packed_attributes.append(row[attributes_start:value_start])
                    value = row[value_start:]
                else:
                    packed_attributes.append(b"")
                    value = row[header_end:]
                values.append(value)
                bytes_left -= len(value)
            if bytes_left <= 0:
                break

        if keys_only:
            values = [b""] * len(keys)
        return cls(keys, _decode_heads(headers, len(keys)), values, _decode_attributes(packed_attributes))

    def __len__(self) -> int:
        return len(self.keys)

    def __iter__(self) -> Iterator[_Row]:
        fields = zip(*self.numbers, self.values, self.attributes, strict=True)
        return zip(self.keys, map(Record._make, fields), strict=True)

    @overload
    def __getitem__(self, at: int) -> _Row: ...
    @overload
    def __getitem__(self, at: slice) -> Columns: ...
    def __getitem__(self, at: int | slice) -> _Row | Columns:
        if isinstance(at, slice):
            return Columns(self.keys[at], [each[at] for each in self.numbers], self.values[at], self.attributes[at])
        numbers = (each[at] for each in self.numbers)
        return self.keys[at], Record._make((*numbers, self.values[at], self.attributes[at]))


def _decode_attributes(packed_attributes: list[bytes]) -> list[_Attributes] | None:
    """Decode each row's attributes; None if no row has any. Most rows repeat a few, which are decoded only once."""
    decoded = {packed: msgpack.unpackb(packed) for packed in set(packed_attributes) if packed}
    return list(map(decoded.get, packed_attributes)) if decoded else None


def _decode_heads(heads: bytearray, count: int) -> list[array[int]]:
    """Check `count` concatenated record headers, and return one array for each of their numeric fields.

    A header is a format byte, a flags byte, and `_NUMBERS` big-endian 64-bit integers. This modifies `heads`.
    """
    if len(heads) != count * _HEAD_BYTES:
        raise StorageDamaged("the store is damaged: a record is too short")
    format_versions = heads[::_HEAD_BYTES]
    flags = heads[_FLAGS_OFFSET::_HEAD_BYTES]
    are_all_valid = format_versions.count(FORMAT) == count and flags.count(0) + flags.count(HAS_ATTRIBUTES) == count
    if not are_all_valid:
        # `check_head` raises the exact error for the first invalid header.
        for format_version, flag in zip(format_versions, flags, strict=True):
            check_head("record", bytes((format_version, flag & ~HAS_ATTRIBUTES)))

    # Delete the first byte of each header twice, so that only the integers remain.
    del heads[::_HEAD_BYTES]
    del heads[:: _HEAD_BYTES - 1]
    numbers = array("Q", heads)
    if sys.byteorder == "little":
        numbers.byteswap()
    return [numbers[field::_NUMBERS] for field in range(_NUMBERS)]
