"""Serializes the rows of a long range a column at a time, with no Python code for each row.

One large integer holds a column, with 64 bits for each row, so one shift or mask works on all rows. A *plane* has one
byte of each row's output, or NUL if that row needs fewer. NULs can simply be dropped afterwards: protobuf leaves a
field of 0 out, and the varint of any other number has none.
"""

from __future__ import annotations

import sys
from array import array
from collections.abc import Sequence
from typing import Final

from raftkv_server.frontend.paging import Columns
from raftkv_transport_etcd.services.range_options import Row

__all__ = ["encode_rows"]

_ROW, _KEY, _CREATED, _MODIFIED, _VERSION, _VALUE, _LEASE = b"\x12\x0a\x10\x18\x20\x2a\x30"
"""Tags of `RangeResponse.kvs`, and of the fields of `KeyValue`."""
_SEPARATOR: Final = b"\x01\x02"
"""A row separator that cannot occur in the encoded fields: the byte 1 ends a varint, and 2 is not a tag."""
_LOWEST_BYTE: Final = 0 if sys.byteorder == "little" else 7


def encode_rows(rows: Sequence[Row], *, keys_only: bool = False) -> bytes:
    """Serialize a `RangeResponse` with only these rows. Concatenating such messages merges their rows."""
    page = Columns.from_rows(rows)
    encoder = _Encoder(len(rows))
    created, modified, versions, leases = map(_as_integer, page.numbers)

    # A row consists of: its tag and size, the key's tag and length, the key, the numbers with the value's tag and
    # length (`middle`), and then the value and the lease (`last`).
    key = encoder.add_lengths(_KEY, page.keys)
    middle = encoder.add(_CREATED, created) + encoder.add(_MODIFIED, modified) + encoder.add(_VERSION, versions)
    last = []
    if not keys_only:
        middle += encoder.add_lengths(_VALUE, page.values)
        last.append(page.values)

    if leases:
        last.append(encoder.split(encoder.add(_LEASE, leases)))
    columns = [encoder.split(encoder.add(_ROW, encoder.sizes) + key), page.keys, encoder.split(middle), *last]

    # Interleave the columns, row by row.
    parts = [b""] * (len(columns) * len(rows))
    for at, column in enumerate(columns):
        parts[at :: len(columns)] = column
    return b"".join(parts)


def _as_integer(numbers: array[int]) -> int:
    return int.from_bytes(numbers, sys.byteorder)


class _Encoder:
    def __init__(self, count: int) -> None:
        self._count = count
        self._ones = _as_integer(array("Q", [1]) * count)
        self._low_7 = 0x7F * self._ones
        self._low_63 = (self._ones << 63) - self._ones
        self.sizes = 0
        """The encoded size of each row so far, packed at 64 bits per row."""

    def add(self, tag: int, numbers: int) -> list[int]:
        """Encode a protobuf varint field for all rows at once. `numbers` packs one value below 2**63 per row.

        Returns one *plane* per output byte: a large integer that holds that byte for every row.
        """
        present = self._mark_nonzero(numbers)
        planes = [tag * present]
        self.sizes += present
        while numbers:  # each pass takes the next 7 bits, and sets the high bit in the rows that have more
            self.sizes += present
            low = numbers & self._low_7
            numbers = (numbers ^ low) >> 7
            present = numbers and self._mark_nonzero(numbers)
            planes.append(low | present << 7)
        return planes

    def add_lengths(self, tag: int, strings: list[bytes]) -> list[int]:
        """Encode the tag and length prefix of a protobuf bytes field for all rows at once.

        Returns one *plane* per output byte: a large integer that holds that byte for every row.
        """
        lengths = _as_integer(array("Q", [*map(len, strings)]))
        self.sizes += lengths
        return self.add(tag, lengths)

    def split(self, planes: list[int]) -> list[bytes]:
        """Return the encoded bytes of each row, given `planes`: integers that each hold one byte of every row."""
        empty = _SEPARATOR + bytes(len(planes))
        table = bytearray(empty) * self._count
        for at, plane in enumerate(planes, len(_SEPARATOR)):
            table[at :: len(empty)] = plane.to_bytes(8 * self._count, sys.byteorder)[_LOWEST_BYTE::8]
        return bytes(table).translate(None, b"\0").split(_SEPARATOR)[1:]

    def _mark_nonzero(self, numbers: int) -> int:
        return (numbers + self._low_63) >> 63 & self._ones
