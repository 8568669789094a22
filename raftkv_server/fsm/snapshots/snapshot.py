"""Snapshots: the whole state as bytes, the same under every engine. Used for backup, restore, new members and
migration. Messages, errors and the data directory call one a *stream*.

| part | bytes | |
|---|---|---|
| magic | 8 | `RAFTKVST` |
| snapshot format, flags | 2, 2 | |
| cluster id, epoch id | 16, 16 | |
| index, term, revision, compacted | 4 x 8 | the position and revisions of the data |
| length | 8 | of the whole snapshot, known before its first byte |
| rows | | table number (1), key length (2), value length (4), key, value |
| end | 1, 8 | 255, xxh3-64 of everything before |

Rows come table by table: `meta`, `members`, `dedupe`, `kv`, `changes` above the compacted revision, `lease`,
`lease_keys`. The receiver rebuilds tombstones, `next` and the expiry indexes from them, so these do not count towards
any length.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from struct import Struct
from struct import error as StructError
from typing import Final, NamedTuple

import xxhash

from raftkv_core.commands.row_encoding import (
    CHANGE_DELETE,
    CHANGE_HEAD,
    CHANGE_KEY,
    ROW_OVERHEAD,
    change_key,
    changed_key,
    decode_change,
    encode_pointer,
    table_key,
)
from raftkv_core.errors import StorageDamaged, StorageError, StreamInvalid
from raftkv_core.interfaces.storage import ReadTransaction, Restore, WriteTransaction
from raftkv_core.limits import FORMAT, IDEMPOTENCY_KEY_BYTES_MAX, LARGE_ROW_BYTES_MAX, LONG_TABLE_KEY_BYTES_MAX
from raftkv_core.values import Position
from raftkv_server.fsm.leases import decode_lease
from raftkv_server.fsm.size_limits import ALL_SIZES, check_storage_limits, largest
from raftkv_server.fsm.storage.compaction import total_before
from raftkv_server.fsm.storage.meta import TIMES_START, Meta, read_meta
from raftkv_server.fsm.storage.recount import Recount
from raftkv_server.fsm.storage.scrub import UNREADABLE
from raftkv_server.fsm.users import SCOPE_BYTES_MAX

__all__ = [
    "SnapshotHeader",
    "SnapshotInstaller",
    "SnapshotReader",
    "SnapshotSource",
    "encode_header",
    "install",
    "keys_of_table",
    "read_header",
    "read_rows",
]

SNAPSHOT_FORMAT: Final = 1
CHUNK_BYTES: Final = 256 << 10
BATCH_BYTES: Final = 8 << 20
"""Bytes of rows that `install` writes in one storage transaction."""

_MAGIC: Final = b"RAFTKVST"
HEAD: Final = Struct(">8sHH16s16sQQQQQ")
ROW: Final = Struct(">BHI")
END: Final = Struct(">BQ")
END_MARK: Final = 255

TABLES: Final = ("meta", "members", "dedupe", "kv", "changes", "lease", "lease_keys")
"""In snapshot order. The number of a table is its position here."""

_NO_ID: Final = bytes(16)
_FORMAT_AND_FLAGS: Final = slice(0, 2)
_EXPIRY: Final = slice(10, 18)
"""The position of the expiry time in the row of an idempotency key."""

_Rows = list[tuple[bytes, bytes]]


class SnapshotHeader(NamedTuple):
    cluster_id: bytes
    history_id: bytes
    position: Position
    revision: int
    compacted: int
    length_bytes: int


class SnapshotSource:
    """Produces a snapshot of the data that `txn` sees. The caller closes the transaction, after the last chunk."""

    def __init__(self, txn: ReadTransaction) -> None:
        self._txn = txn
        self._meta = meta = read_meta(txn)
        self.label: Position = meta.state.position
        state = meta.state
        # The later rows of `meta`, such as revision times, are already counted in `aux_bytes`.
        uncounted = txn.scan("meta", b"", TIMES_START)
        meta_bytes = sum(ROW_OVERHEAD + len(key) + len(row) for key, row in uncounted)
        kept = state.history_total - total_before(txn.get, state, state.compacted + 1)
        self.length_bytes: int = (
            HEAD.size + meta_bytes + state.aux_bytes + state.live_bytes + ROW_OVERHEAD * state.keys + kept + END.size
        )

    def chunks(self) -> Iterator[bytes]:
        """Yield the snapshot in chunks of about 256 KiB: its header, the rows of each table, and a checksum.

        A row is never split. Raises StorageDamaged if the receiver would reject the snapshot as corrupt; the last
        chunk is then never yielded.
        """
        checksum = xxhash.xxh3_64()
        # This recomputes the store's counters and hashes from the rows, as the receiver will, to detect corruption.
        recount = Recount()
        chunk_parts = [encode_header(self._meta, self.length_bytes)]
        chunk_bytes = HEAD.size
        sent_bytes = 0
        pack_row_header = ROW.pack
        for table_number, table in enumerate(TABLES):
            unverified_rows: _Rows = []
            last_key = b""
            for key_and_row in self._scan(table):
                key, row = key_and_row
                if key <= last_key:
                    raise StorageDamaged(f"the keys of table {table} are out of order")

                unverified_rows.append(key_and_row)
                last_key = key
                key_length = len(key)
                row_length = len(row)
                chunk_parts += pack_row_header(table_number, key_length, row_length), key, row
                chunk_bytes += ROW_OVERHEAD + key_length + row_length
                if chunk_bytes >= CHUNK_BYTES:
                    self._verify_rows(table, unverified_rows, recount)
                    chunk = b"".join(chunk_parts)
                    checksum.update(chunk)
                    yield chunk

                    sent_bytes += chunk_bytes
                    chunk_parts = []
                    unverified_rows = []
                    chunk_bytes = 0

            self._verify_rows(table, unverified_rows, recount)

        self._verify_totals(recount, total_bytes=sent_bytes + chunk_bytes + END.size)
        chunk = b"".join(chunk_parts)
        checksum.update(chunk)
        yield chunk + END.pack(END_MARK, checksum.intdigest())

    def _scan(self, table: str) -> Iterator[tuple[bytes, bytes]]:
        """Iterate over the rows of `table` that belong in the snapshot, which excludes compacted history."""
        start = change_key(self._meta.state.compacted + 1, 0) if table == "changes" else b""
        return self._txn.scan(table, start)

    def _verify_totals(self, recount: Recount, total_bytes: int) -> None:
        """Raise StorageDamaged unless the rows add up to the store's counters, and to the announced length."""
        difference = next(recount.differences(self._meta.state), None)
        if difference:
            raise StorageDamaged(f"the store is damaged: {difference}")
        if total_bytes != self.length_bytes:
            raise StorageDamaged("the store is damaged: its history size does not match its metadata")

    def _verify_rows(self, table: str, rows: _Rows, recount: Recount) -> None:
        """Add `rows` to the recount. History rows are not counted: raise StorageDamaged unless they decode."""
        if table != "changes":
            recount.add(table, rows)
            return
        key_lengths = range(1, largest(self._meta.state.sizes)["key_bytes"] + 1)
        with suppress(*UNREADABLE):
            if all(len(at) == CHANGE_KEY.size and len(decode_change(row).key) in key_lengths for at, row in rows):
                return
        raise StorageDamaged("the store is damaged: a history record cannot be decoded")


def encode_header(meta: Meta, length_bytes: int) -> bytes:
    return HEAD.pack(
        _MAGIC,
        SNAPSHOT_FORMAT,
        0,
        meta.identity.cluster_id or _NO_ID,
        meta.identity.history_id or _NO_ID,
        *meta.state.position,
        meta.state.revision,
        meta.state.compacted,
        length_bytes,
    )


def read_header(data: bytes) -> SnapshotHeader:
    """Read the header from a snapshot's first bytes. Raises StreamInvalid."""
    if len(data) < HEAD.size or not data.startswith(_MAGIC):
        raise StreamInvalid("not a RaftKV snapshot or backup: its first bytes are wrong")
    _magic, format_version, flags, cluster_id, history_id, index, term, revision, compacted, length = (
        HEAD.unpack_from(data)
    )
    if format_version != SNAPSHOT_FORMAT or flags:
        raise StreamInvalid(
            f"snapshot format {format_version}, flags {flags:#x}; this release reads {SNAPSHOT_FORMAT}: upgrade "
            "raftkv"
        )

    # A store has no ids before its cluster is bootstrapped. The header then holds zero bytes instead.
    return SnapshotHeader(
        b"" if cluster_id == _NO_ID else cluster_id,
        b"" if history_id == _NO_ID else history_id,
        Position(index, term),
        revision,
        compacted,
        length,
    )


def read_rows(chunks: Iterable[bytes]) -> Iterator[tuple[str, _Rows]]:
    """Yield the rows of a snapshot in batches, each with its table. Raises StreamInvalid."""
    reader = SnapshotReader()
    for chunk in chunks:
        yield from reader.rows(chunk)
    reader.finish()


def keys_of_table(chunks: Iterable[bytes], wanted: str) -> Iterator[bytes]:
    """Yield the keys of one table of a snapshot, and read no further. Raises StreamInvalid."""
    for table, rows in read_rows(chunks):
        if TABLES.index(table) > TABLES.index(wanted):
            return
        if table == wanted:
            yield from (key for key, _row in rows)


def install(
    chunks: Iterable[bytes],
    restore: Restore,
    progress: Callable[[int, int], None] | None = None,
    *,
    with_changes: bool = True,
    held_sizes: int = ALL_SIZES,
) -> Meta:
    """Fill an empty store from a complete snapshot. `SnapshotInstaller` is the incremental interface."""
    installer = SnapshotInstaller(restore, progress, with_changes=with_changes, held_sizes=held_sizes)
    try:
        for chunk in chunks:
            installer.feed(chunk)
        return installer.finish()
    finally:
        installer.close()


class SnapshotInstaller:
    """Fills an empty store from a snapshot and verifies it. The caller then activates the store, or discards it after
    an error.

    The checksum, both digests and the counters are all recomputed. `progress` is called with the bytes done and the
    total.

    Use it in a single thread, because the store's write transaction requires that. It never waits for data: the
    caller feeds each chunk as it arrives. Raises StorageError, and StreamInvalid for any mismatch. If the revision
    history is left out, the store is incomplete, and only usable for `begin_new_epoch`. If the snapshot allows larger
    keys or values than the storage supports (`held_sizes`), StorageTooSmall is raised before the first key is
    written.
    """

    def __init__(
        self,
        restore: Restore,
        progress: Callable[[int, int], None] | None = None,
        *,
        with_changes: bool = True,
        held_sizes: int = ALL_SIZES,
    ) -> None:
        self._reader = SnapshotReader()
        self._writer = _RowWriter(restore, with_changes=with_changes, held_sizes=held_sizes)
        self._progress = progress

    def feed(self, chunk: bytes) -> None:
        """Decode the next chunk of the snapshot, of any length, and write its rows to the new store."""
        reader = self._reader
        size_bytes = len(chunk)
        for table, rows in reader.rows(chunk):
            self._writer.add(table, rows, size_bytes)
            # A chunk with rows of several tables must be counted only once.
            size_bytes = 0
        if self._progress is not None and reader.header is not None:
            length = reader.header.length_bytes
            self._progress(min(reader.fed_bytes, length), length)

    def finish(self) -> Meta:
        """Verify the store after the last chunk. Returns its metadata."""
        header = self._reader.finish()
        meta = self._writer.finish()
        identity = meta.identity
        stated = SnapshotHeader(
            identity.cluster_id,
            identity.history_id,
            meta.state.position,
            meta.state.revision,
            meta.state.compacted,
            header.length_bytes,
        )
        if stated != header:
            raise StreamInvalid("the snapshot's header and data differ in cluster history id or log position")
        return meta

    def close(self) -> None:
        """Close the open transaction, so that the store can be activated or discarded."""
        self._writer.close()


class SnapshotReader:
    """Decodes a snapshot, and checks its lengths and its checksum. An incomplete row waits for the next chunk."""

    def __init__(self) -> None:
        self.header: SnapshotHeader | None = None
        self.fed_bytes = 0
        self._unparsed = b""
        self._parsed_bytes = 0
        self._last_row = 0, b""
        self._has_ended = False
        self._checksum = xxhash.xxh3_64()

    def rows(self, chunk: bytes) -> Iterator[tuple[str, _Rows]]:
        """Feed the next chunk of a snapshot, and yield the rows that it completes, grouped by table.

        A snapshot is a header, rows, and an end marker with a checksum. Incomplete parts wait for the next chunk.
        """
        if self._has_ended and chunk:
            raise self._wrong_length()
        self.fed_bytes += len(chunk)
        self._unparsed += chunk
        data = self._unparsed
        offset = 0
        if self.header is None:
            if len(data) < HEAD.size:
                return
            self.header = read_header(data)
            offset = HEAD.size

        while self._has_complete_row(data, offset):
            table, rows, offset = self._parse_rows_of_table(data, offset)
            yield table, rows

        # The checksum covers everything before the end marker. `_verify_end` compares it, and sets `_has_ended`.
        self._checksum.update(memoryview(data)[:offset])
        has_end_marker = len(data) - offset >= END.size and data[offset] == END_MARK
        if has_end_marker:
            self._verify_end(*END.unpack_from(data, offset))
            offset += END.size

        self._parsed_bytes += offset
        self._unparsed = data[offset:]
        if self._has_ended and self._unparsed:
            raise self._wrong_length()

    def _has_complete_row(self, data: bytes, offset: int) -> bool:
        """Return whether a whole row starts at `offset`. Raises StreamInvalid if its header is invalid."""
        if len(data) - offset < ROW.size or data[offset] == END_MARK:
            return False
        table_number, key_length, row_length = ROW.unpack_from(data, offset)
        if (
            table_number >= len(TABLES)
            or not 1 <= key_length <= LONG_TABLE_KEY_BYTES_MAX
            or row_length > LARGE_ROW_BYTES_MAX
        ):
            raise self._damaged(offset, "invalid row header")
        row_end: int = offset + ROW.size + key_length + row_length
        return row_end <= len(data)

    def _parse_rows_of_table(self, data: bytes, offset: int) -> tuple[str, _Rows, int]:
        """Parse the consecutive rows of one table from `offset` on. Returns table, rows, and the next offset."""
        table_number = data[offset]
        last_table_number, last_key = self._last_row
        rows, end = _split_rows(data, offset, last_key if table_number == last_table_number else b"")
        if table_number < last_table_number or not rows:
            raise self._damaged(offset, f"rows of {TABLES[table_number]} are out of order")
        self._last_row = (table_number, rows[-1][0])
        return TABLES[table_number], rows, end

    def _verify_end(self, _mark: int, checksum: int) -> None:
        if checksum != self._checksum.intdigest():
            raise StreamInvalid("the snapshot's checksum does not match: it is damaged")
        self._has_ended = True

    def finish(self) -> SnapshotHeader:
        if self.header is None or not self._has_ended:
            raise StreamInvalid(f"the snapshot is truncated after {self.fed_bytes} bytes")
        if self._parsed_bytes != self.header.length_bytes:
            raise self._wrong_length()
        return self.header

    def _damaged(self, at: int, why: str) -> StreamInvalid:
        return StreamInvalid(f"the snapshot is damaged at byte {self._parsed_bytes + at}: {why}")

    def _wrong_length(self) -> StreamInvalid:
        stated = 0 if self.header is None else self.header.length_bytes
        return StreamInvalid(f"the snapshot's length differs from the {stated} bytes in its header")


def _split_rows(data: bytes, at: int, last_key: bytes) -> tuple[_Rows, int]:
    """Parse rows from offset `at`, and return them with the offset after the last.

    Stops before a row that is incomplete, invalid, out of order or of another table. This loop runs for each row of a
    store, so it uses only local variables.
    """
    rows: _Rows = []
    unpack = ROW.unpack_from
    head_bytes = ROW.size
    size = len(data)
    table = data[at]
    last_at = size - head_bytes
    key_max = LONG_TABLE_KEY_BYTES_MAX
    row_max = LARGE_ROW_BYTES_MAX
    while at <= last_at:
        number, key_length, row_length = unpack(data, at)
        start = at + head_bytes
        middle = start + key_length
        end = middle + row_length
        key = data[start:middle]
        if end > size or number != table or key <= last_key or key_length > key_max or row_length > row_max:
            break
        rows.append((key, data[middle:end]))
        last_key = key
        at = end

    return rows, at


class _RowWriter:
    """Writes a snapshot's rows to the new store, recomputes the counters, and rebuilds the derived index tables."""

    def __init__(self, restore: Restore, *, with_changes: bool, held_sizes: int) -> None:
        self._restore = restore
        self._held_sizes = held_sizes
        self._with_changes = with_changes
        self._txn: WriteTransaction = restore.write()
        self._batch_bytes = 0
        self._meta: Meta | None = None
        self._recount = Recount()
        self._has_tombstones = False

    def add(self, table: str, rows: _Rows, size_bytes: int) -> None:
        """Write the next batch of a snapshot's rows to the new store. `size_bytes` is their approximate size."""
        if table != "meta" and self._meta is None:
            # The table `meta` comes first in a snapshot, so it is complete now.
            self._meta = self._read_meta()

        is_history = table == "changes"
        if not is_history:
            self._txn.put_many(table, rows)
            # The recomputed counters and hashes are compared with those in `meta` at the end, to detect corruption.
            self._recount.add(table, rows)
            self._index_expiries(table, rows)
        elif self._with_changes:
            self._add_changes(rows)

        self._batch_bytes += size_bytes
        if self._batch_bytes >= BATCH_BYTES:
            # Committing in batches keeps each storage transaction small.
            self._txn.commit()
            self._txn = self._restore.write()
            self._batch_bytes = 0

    def _index_expiries(self, table: str, rows: _Rows) -> None:
        """Rebuild the expiry index for rows of idempotency keys or leases. Other tables have no such index."""
        if table == "dedupe":
            key_bytes_max = IDEMPOTENCY_KEY_BYTES_MAX + SCOPE_BYTES_MAX
            if any(len(key) > key_bytes_max or len(row) < _EXPIRY.stop for key, row in rows):
                raise _unreadable(table)
            self._txn.put_many("dedupe_expiry", [(row[_EXPIRY] + key, row[_FORMAT_AND_FLAGS]) for key, row in rows])
        elif table == "lease":
            self._txn.put_many(
                "lease_expiry", [(_lease_expiry(row) + key, row[_FORMAT_AND_FLAGS]) for key, row in rows]
            )

    def _add_changes(self, rows: _Rows) -> None:
        """Write a snapshot's history rows to the new store, and rebuild the two indexes derived from them.

        The table `next` links each change to its key's next change. A tombstone marks a key that was last deleted.
        """
        assert self._meta is not None
        compacted = self._meta.state.compacted
        key_bytes_max = largest(self._meta.state.sizes)["key_bytes"]
        tombstones: dict[bytes, bytes | None] = {}
        next_pointers: _Rows = []
        has_seen_delete = self._has_tombstones
        for position, row in rows:
            try:
                format_version, flags, op, key_length, prev_revision, prev_sub, _total = CHANGE_HEAD.unpack_from(row)
                if flags or format_version != FORMAT or len(row) < CHANGE_HEAD.size + key_length:
                    # For speed, only the header of a plain row is checked. Any other row is decoded in full, which
                    # raises if it is invalid.
                    key_length = len(decode_change(row).key)
                revision, sub = CHANGE_KEY.unpack(position)
            except (StorageError, StructError) as error:
                raise _unreadable("changes") from error
            if not 1 <= key_length <= key_bytes_max:
                raise _unreadable("changes")

            if op == CHANGE_DELETE:
                has_seen_delete = True
                tombstones[table_key(changed_key(row))] = encode_pointer(revision, sub)
            elif has_seen_delete:
                # This put may recreate a deleted key. None removes that key's tombstone.
                tombstones[table_key(changed_key(row))] = None

            if prev_revision > compacted:
                # The key's previous change is still in the history, so it needs a link to this one.
                next_pointers.append((change_key(prev_revision, prev_sub), encode_pointer(revision, sub)))

        self._has_tombstones = has_seen_delete
        self._txn.put_many("changes", rows)
        self._txn.put_many("next", next_pointers)
        self._write_tombstones(tombstones)

    def _write_tombstones(self, tombstones: dict[bytes, bytes | None]) -> None:
        """Write the given tombstones, and remove those that are None."""
        if tombstones:
            self._txn.put_many("tombstones", [(key, row) for key, row in tombstones.items() if row is not None])
            self._txn.delete_many("tombstones", [key for key, row in tombstones.items() if row is None])

    def _read_meta(self) -> Meta:
        try:
            meta = read_meta(self._txn)
        except (StorageError, StructError, ValueError, TypeError, LookupError) as error:
            raise _unreadable("meta") from error
        check_storage_limits(meta.state.sizes, self._held_sizes)
        return meta

    def close(self) -> None:
        self._txn.close()

    def finish(self) -> Meta:
        meta = self._read_meta()
        self._txn.commit()
        if any(self._recount.differences(meta.state)):
            raise StreamInvalid("the snapshot's rows do not match its digest and row counts")
        return meta


def _lease_expiry(row: bytes) -> bytes:
    try:
        return decode_lease(row).expiry_ms.to_bytes(8, "big")
    except (StorageError, StructError) as error:
        raise _unreadable("lease") from error


def _unreadable(table: str) -> StreamInvalid:
    return StreamInvalid(f"the snapshot has an unreadable row in table {table}: damage, or a newer format")
