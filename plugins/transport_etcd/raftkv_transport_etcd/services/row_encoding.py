"""Serializes the rows of a long range directly, which is quicker than filling a `KeyValue` message for each."""

from __future__ import annotations

from collections.abc import Iterable
from functools import cache

from raftkv_transport_etcd.connections.heads import varint
from raftkv_transport_etcd.services.rows import Row

__all__ = ["encode_rows"]


@cache
def _tables() -> tuple[list[bytes], list[bytes]]:
    """Return the varints of all numbers of 14 bits, and the same bits as the beginning of a longer varint."""
    numbers = range(0x4000)
    return [*map(varint, numbers)], [bytes((number & 0x7F | 0x80, number >> 7 | 0x80)) for number in numbers]


def encode_rows(rows: Iterable[Row], *, keys_only: bool = False) -> bytes:
    """Return a serialized `RangeResponse` that has only these rows. Joined, such messages are one with all rows."""
    (short, low), long, join = _tables(), cache(varint), b"".join
    parts: list[bytes] = []
    for key, (created, modified, version, lease, value, _attributes) in rows:
        row = join((
            b"\x0a", short[len(key)], key,
            b"\x10", short[created] if created < 0x4000 else low[created & 0x3FFF] + long(created >> 14),
            b"\x18", short[modified] if modified < 0x4000 else low[modified & 0x3FFF] + long(modified >> 14),
            b"\x20", short[version] if version < 0x4000 else long(version),
        ))  # fmt: skip
        if value and not keys_only:
            row = join((row, b"\x2a", short[size] if (size := len(value)) < 0x4000 else long(size), value))
        if lease:
            row += b"\x30" + long(lease)
        parts += b"\x12", short[size] if (size := len(row)) < 0x4000 else long(size), row
    return join(parts)
