"""Encodes and decodes table rows.

Every value begins with a format byte and a flags byte. Unknown ones are refused, because misreading a newer release's
bytes would corrupt data silently. Numbers are big-endian, so that keys sort by number.

| table | key | value after format and flags |
|---|---|---|
| kv | `k` + key | create, mod, version, lease (u64), sub (u32), [attributes: u16 length, msgpack], value |
| changes | revision (u64), sub (u32) | op (u8), key length (u16), prev, total before, key, [writer], [pre-image] |
| next | as changes | revision, sub of the key's next change |
| tombstones | `k` + key | revision, sub of the deletion |
| members | node id | msgpack [formats, low space], and client URLs by transport if there are any |
| dedupe | idempotency key | request hash, expiry (u64), msgpack [status, revision, payload] |
| dedupe_expiry | expiry (u64), idempotency key | - |

Only deletes from format 5 on have a writer in their change: its length (u8), then the user's name.

From format 7 on, storage holds each value behind a checksum (`raftkv_server/fsm/storage/checksums.py`).
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from struct import Struct
from typing import Any, Final, NamedTuple

import msgpack
import xxhash

from raftkv_core.errors import StorageDamaged, StorageError
from raftkv_core.limits import FORMAT
from raftkv_core.values import Record, new

__all__ = [
    "CHANGE_DELETE",
    "CHANGE_PUT",
    "NO_CHANGE",
    "ChangeRow",
    "change_bytes",
    "change_key",
    "changed_key",
    "check_head",
    "decode_change",
    "decode_pointer",
    "decode_record",
    "encode_attributes",
    "encode_change",
    "encode_pointer",
    "encode_record",
    "row_hash",
    "rows_hash",
    "table_key",
    "user_key",
    "without_value",
]

KEY_PREFIX: Final = b"k"
"""Precedes each user key in `kv` and `tombstones`, so that a range can start at the empty key."""

KEYS_END: Final = b"l"
"""Exclusive upper bound of all table keys that start with `KEY_PREFIX`."""

RECORD_HEAD: Final = Struct(">BBQQQQI")
CHANGE_HEAD: Final = Struct(">BBBHQIQ")
CHANGE_KEY: Final = Struct(">QI")
POINTER: Final = Struct(">BBQI")
KEY_LENGTH: Final = Struct(">H")
_HEAD: Final = bytes((FORMAT, 0))

CHECKSUM_MARK: Final = 0xFF
CHECKSUM_BYTES: Final = 9
"""Size of the marker byte and checksum that precede a stored row."""

HAS_ATTRIBUTES: Final = 1
HAS_PREIMAGE: Final = 1
HAS_WRITER: Final = 2

CHANGE_PUT: Final = 1
CHANGE_DELETE: Final = 2

ROW_OVERHEAD: Final = 7
"""Bytes that a row takes in a snapshot besides its key and value: table (u8), key length (u16), value length
(u32)."""

CHANGE_OVERHEAD: Final = ROW_OVERHEAD + CHANGE_KEY.size

NO_CHANGE: Final = (0, 0)
"""Null pointer to a change; real revisions start at 1."""


class ChangeRow(NamedTuple):
    op: int
    key: bytes
    prev: tuple[int, int]
    total_before: int
    """Cumulative size in bytes of all earlier changes in the same Raft log (epoch)."""
    preimage: bytes | None
    writer: str = ""
    """The user who deleted the key. The writer of a put is in its record."""


def table_key(key: bytes) -> bytes:
    return KEY_PREFIX + key


def user_key(table_key: bytes) -> bytes:
    return table_key[1:]


def change_key(revision: int, sub: int) -> bytes:
    return CHANGE_KEY.pack(revision, sub)


def encode_record(  # noqa: PLR0917 - the hot path: keyword arguments would cost a tenth of its time
    create: int, mod: int, version: int, lease: int, sub: int, value: bytes, attributes: Mapping[str, str] | None
) -> bytes:
    if not attributes:
        return RECORD_HEAD.pack(FORMAT, 0, create, mod, version, lease, sub) + value
    head = RECORD_HEAD.pack(FORMAT, HAS_ATTRIBUTES, create, mod, version, lease, sub)
    return head + encode_attributes(attributes) + value


def encode_attributes(attributes: Mapping[str, str]) -> bytes:
    packed: bytes = msgpack.packb(dict(sorted(attributes.items())))
    return KEY_LENGTH.pack(len(packed)) + packed


def decode_record(row: bytes) -> Record:
    """Decode a row of the `kv` table: a fixed header, optional attributes, then the value."""
    format_version, flags, create, mod, version, lease, _sub = RECORD_HEAD.unpack_from(row)
    if format_version != FORMAT or flags & ~HAS_ATTRIBUTES:
        if format_version == CHECKSUM_MARK:  # a storage plugin decodes a row that it holds
            return decode_record(row[CHECKSUM_BYTES:])
        raise _unknown("record", format_version, flags)

    start = RECORD_HEAD.size
    attributes = None
    if flags:
        (length,) = KEY_LENGTH.unpack_from(row, start)
        start += KEY_LENGTH.size
        attributes = msgpack.unpackb(row[start : start + length])
        start += length

    return new(Record, (create, mod, version, lease, row[start:], attributes))


def without_value(row: bytes) -> bytes:
    """Return a copy of the encoded record `row` with the value removed and the metadata unchanged."""
    return row[: len(row) - len(decode_record(row).value)]


def encode_change(  # noqa: PLR0917 - in the order of `ChangeRow`
    op: int, key: bytes, prev: tuple[int, int], total_before: int, preimage: bytes | None, writer: str = ""
) -> bytes:
    """Encode a row of the `changes` table. `preimage` is the replaced record; only such rows name a writer."""
    if preimage is None:
        return CHANGE_HEAD.pack(FORMAT, 0, op, len(key), *prev, total_before) + key
    if not writer:
        return CHANGE_HEAD.pack(FORMAT, HAS_PREIMAGE, op, len(key), *prev, total_before) + key + preimage
    head = CHANGE_HEAD.pack(FORMAT, HAS_PREIMAGE | HAS_WRITER, op, len(key), *prev, total_before)
    name = writer.encode()
    return head + key + bytes((len(name),)) + name + preimage


def decode_change(row: bytes) -> ChangeRow:
    """Decode a row of the `changes` table: a fixed header, the key, then any writer and replaced record."""
    format_version, flags, op, length, prev_revision, prev_sub, total = CHANGE_HEAD.unpack_from(row)
    if format_version != FORMAT or flags not in (0, HAS_PREIMAGE, HAS_PREIMAGE | HAS_WRITER):
        raise _unknown("change", format_version, flags)

    end = CHANGE_HEAD.size + length
    key = row[CHANGE_HEAD.size : end]
    writer = ""
    if flags & HAS_WRITER:
        start = end + 1  # one byte holds the length of the writer's name
        end = start + row[end]
        writer = row[start:end].decode()

    preimage = row[end:] if flags else None
    return new(ChangeRow, (op, key, (prev_revision, prev_sub), total, preimage, writer))


def changed_key(row: bytes) -> bytes:
    """Return the key of an encoded change."""
    return row[CHANGE_HEAD.size : CHANGE_HEAD.size + CHANGE_HEAD.unpack_from(row)[3]]


def change_bytes(row: bytes) -> int:
    """Return a change's size for the history limit: its length in a snapshot, the same with every storage engine."""
    return CHANGE_OVERHEAD + len(row)


def encode_pointer(revision: int, sub: int) -> bytes:
    return POINTER.pack(FORMAT, 0, revision, sub)


def decode_pointer(row: bytes) -> tuple[int, int]:
    format_version, flags, revision, sub = POINTER.unpack(row)
    if format_version != FORMAT or flags:
        raise _unknown("pointer", format_version, flags)
    return revision, sub


def row_hash(key: bytes, row: bytes) -> int:
    """Hash the length-prefixed key and the row with xxh3-64.

    It is much faster than BLAKE2b, and each put needs two hashes. It detects corruption and divergence, but not
    forgery: a forger could change the digest too.
    """
    return xxhash.xxh3_64_intdigest(KEY_LENGTH.pack(len(key)) + key + row)


def rows_hash(rows: Iterable[tuple[bytes, bytes]], skipped: int = 0) -> int:
    """Return the sum of `row_hash` over rows, ignoring the first `skipped` bytes of each key.

    Twice as fast as a loop of calls.
    """
    digest = xxhash.xxh3_64_intdigest
    pack = KEY_LENGTH.pack
    return sum([digest(pack(len(key) - skipped) + key[skipped:] + row) for key, row in rows])


def check_head(what: str, row: bytes) -> None:
    """Raise StorageError unless this release knows the row's format, and the row has no flags."""
    if row[:2] != _HEAD:
        raise _unknown(what, row[0], row[1])


def _unknown(what: str, format_version: Any, flags: Any) -> StorageError:
    """Build the error for a row with an unknown format or flags.

    A newer release's store is rejected when its state row is read, so such a row in an open store is corrupt.
    """
    return StorageDamaged(
        f"a {what} of format {format_version} with flags {flags:#x} is unknown to this release; upgrade raftkv if a "
        "newer one wrote it"
    )
