"""Merges a full backup and increments into one ordinary backup file.

The increments go into a scratch database first, which sorts them on disk and keeps the last row of each key. The full
backup is then read once and merged with those rows. The result must have the counters and digests that the store had
at the end of the last increment.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import nullcontext
from itertools import chain, islice
from pathlib import Path
from tempfile import gettempdir
from typing import BinaryIO, Final

import xxhash

from raftkv_core._util.files import saving
from raftkv_core.commands.row_encoding import KEYS_END, user_key
from raftkv_core.errors import StreamInvalid
from raftkv_core.limits import FORMAT
from raftkv_server.backups.external_sort import Row, Scratch, open_scratch
from raftkv_server.backups.meta_rows import meta_from
from raftkv_server.fsm.leases import decode_lease, effective_ttl_ms
from raftkv_server.fsm.snapshots.backup_timestamps import LABEL_BYTES_MAX, Label, encode_label, read_label
from raftkv_server.fsm.snapshots.incremental_backup_format import BackupPosition, Begin, End, Rows, read_frames
from raftkv_server.fsm.snapshots.incremental_backup_pages import LEASE_OF_RECORD, NO_LEASE, ROWS_AT_ONCE
from raftkv_server.fsm.snapshots.snapshot import (
    END,
    END_MARK,
    HEAD,
    ROW,
    TABLES,
    encode_header,
    read_header,
    read_rows,
)
from raftkv_server.fsm.snapshots.unversioned_rows import (
    NAMES,
    add_ids,
    is_own,
    join_names,
    position_of,
    row_id,
    unversioned_in,
    with_expiry,
)
from raftkv_server.fsm.storage.aux_rows import expiry_ms
from raftkv_server.fsm.storage.meta import DIGEST_MASK, LABEL_KEY, STATE_KEY, TIMES_END, TIMES_START, USERS_KEY, Meta
from raftkv_server.fsm.storage.recount import Recount

__all__ = ["merge_backup"]

_EMPTY_ROW: Final = bytes((FORMAT, 0))
_AFTER_ALL: Final = (KEYS_END, b"")


def merge_backup(full: Iterable[bytes], increments: Iterable[Iterable[bytes]], to: Path | BinaryIO) -> BackupPosition:
    """Merge a full backup and its increments into one backup file, and return the resulting position.

    If no increment ends after the full backup, the file is a copy of the full backup.

    Pass the increments with a higher index than the full backup, in order. All of them are read first, then the full
    backup; each once, in chunks of any length. The call blocks. Memory use is constant; the directory of `to` needs
    space for the increments too. `to` is written completely or not at all. Raises OSError, and StreamInvalid if a
    part is corrupt, missing or from a different Raft log (epoch).

    `to` may be an open temporary file instead of a path, which is overwritten.
    """
    scratch_directory = to.parent if isinstance(to, Path) else Path(gettempdir())
    output = saving(to) if isinstance(to, Path) else nullcontext(to)
    with open_scratch(scratch_directory) as scratch, output as file:
        file.seek(0)
        file.truncate()
        increment_chain = _IncrementChain(scratch)
        for number, chunks in enumerate(increments, 1):
            try:
                increment_chain.add(chunks)
            except StreamInvalid as error:
                raise StreamInvalid(f"increment {number}: {error}") from error
        return _write_merged(full, increment_chain, scratch, file)


def _write_merged(
    full: Iterable[bytes], increments: _IncrementChain, scratch: Scratch, file: BinaryIO
) -> BackupPosition:
    """Check that the increments continue the full backup, write the merged backup, and return its position."""
    first_bytes, full = _peek(full)
    header = read_header(first_bytes)
    start = increments.start
    end = increments.end
    if start is not None and start.epoch != header.history_id.hex():
        raise StreamInvalid("the full and incremental backups are from different clusters or restores")

    if start is None or end is None or end.position.index <= header.position.index:
        # No increment ends after the full backup, so the full backup is the result.
        timestamps = read_label(first_bytes)
        return _copy(full, file, complete_s=(timestamps and timestamps.complete_s) or 0.0)

    # Users, granted leases and settings are never taken from the full backup, so one increment must have them all.
    if start.revision > header.revision or not increments.has_all_unversioned_rows:
        raise StreamInvalid(
            f"an increment is missing between the full backup (revision {header.revision}) and increment 1"
        )
    return _MergedBackupWriter(scratch, end, file).write(full)


class _IncrementChain:
    """Checks that incremental backups are contiguous, and collects their rows."""

    def __init__(self, scratch: Scratch) -> None:
        self._scratch = scratch
        self.start: BackupPosition | None = None
        """Where the first increment begins."""
        self.end: End | None = None
        self.has_all_unversioned_rows = False

    def add(self, chunks: Iterable[bytes]) -> None:
        """Read the next incremental backup, and collect its rows in the scratch database.

        Its frames are a `Begin` with the position that it continues from, any number of `Rows`, and an `End`.
        Raises StreamInvalid unless it continues the previous increment.
        """
        previous_end = self.end.position if self.end else None
        frames = read_frames(chunks)
        begin = next(frames)
        assert isinstance(begin, Begin)
        self.start = self.start or begin.after

        # Users, leases and settings have no revisions. A "reset" increment lists all of them, not only changed ones.
        is_reset = False
        for frame in frames:
            if isinstance(frame, Rows):
                self._scratch.add(frame)
                is_reset = is_reset or frame.is_reset
            elif isinstance(frame, End):
                # Each end frame supersedes the previous one, except for its revision timestamps, so save those.
                self._scratch.keep((table, key, row) for table, key, row in frame.rows if _is_time(table, key))
                self.end = frame

        self.has_all_unversioned_rows = self.has_all_unversioned_rows or is_reset
        if previous_end is not None and self.end is not None:
            _check_continuity(previous_end, begin.after, self.end.position, is_reset=is_reset)


def _check_continuity(
    previous_end: BackupPosition, start: BackupPosition, end: BackupPosition, *, is_reset: bool
) -> None:
    """Raise StreamInvalid unless the increment from `start` to `end` continues the previous one without a gap.

    It may overlap the previous one only if it `is_reset`, which means that it has all rows without history.
    """
    if start.epoch != previous_end.epoch:
        raise StreamInvalid("the incremental backup is from another cluster or restore than the previous one")
    if end.index < previous_end.index:
        raise StreamInvalid("the incremental backup is older than the one before it")
    covers_unversioned_rows = is_reset or start.index == previous_end.index
    if start.revision > previous_end.revision or not covers_unversioned_rows:
        raise StreamInvalid(
            f"the backup begins at revision {start.revision} (index {start.index}), but the one before it ends "
            f"at revision {previous_end.revision} (index {previous_end.index}): an increment is missing"
        )


class _MergedBackupWriter:
    """Writes the tables of the merged backup in a snapshot's order."""

    def __init__(self, scratch: Scratch, end: End, file: BinaryIO) -> None:
        self._scratch = scratch
        self._cut = end.position
        self._file = file
        self._recount = Recount()
        scratch.keep(end.rows)
        scratch.keep_unversioned()
        self._meta = meta_from(dict(scratch.kept("meta", end=TIMES_START)))

    def write(self, full: Iterable[bytes]) -> BackupPosition:
        """Write the merged backup from the chunks of `full` and the collected changes; return its position."""
        tables = _TableReader(full)
        self._file.write(bytes(HEAD.size))
        state_at = self._write_meta(tables.rows("meta"))
        self._write("members", self._scratch.kept("members"))
        self._write("kv", self._recording_leases(_overlay(tables.rows("kv"), self._scratch.records())))
        self._write("lease", self._leases(tables.rows("lease")))
        self._write("lease_keys", self._scratch.kept("lease_keys"))
        tables.finish()
        self._finish(state_at)
        return self._cut

    def _write_meta(self, old: Iterable[Row]) -> int:
        """Write the `meta` table.

        Returns the file offset of the state row, whose counters are filled in at the end.
        """
        scratch = self._scratch
        meta = self._meta
        scratch.keep(("meta", key, row) for key, row in old if _is_time("meta", key))
        names = dict(scratch.kept("meta", USERS_KEY, USERS_KEY + b"\0")).get(USERS_KEY)
        if names:
            scratch.keep([("meta", USERS_KEY, join_names(names, [row for _name, row in scratch.kept(NAMES)]))])

        time_s = int(self._cut.complete_s)
        scratch.keep([("meta", LABEL_KEY, encode_label(meta.identity.history_id, Label(time_s, time_s)))])
        self._write("meta", scratch.kept("meta", end=STATE_KEY))
        state_at = self._file.tell() + ROW.size + len(STATE_KEY)
        # Leave out the timestamps of compacted revisions, by the rule of `Times.trim`.
        trimmed = meta.state.compacted if meta.state.compacted > meta.identity.base_revision else 0
        self._write("meta", scratch.kept("meta", STATE_KEY, TIMES_START))
        self._write("meta", scratch.kept("meta", TIMES_START + trimmed.to_bytes(8, "big")))
        return state_at

    def _recording_leases(self, records: Iterable[Row]) -> Iterator[Row]:
        for key, record in records:
            lease = record[LEASE_OF_RECORD]
            if lease != NO_LEASE:
                self._scratch.keep([("lease_keys", lease + user_key(key), _EMPTY_ROW)])
            yield key, record

    def _leases(self, old: Iterable[Row]) -> Iterator[Row]:
        """Yield the lease rows of the merged backup, with each expiry set as if the lease had just been renewed."""
        scratch = self._scratch
        meta = self._meta
        scratch.keep_own_leases()
        scratch.keep_used_leases((key, row) for key, row in old if is_own(row))
        for key, row in scratch.kept("lease"):
            ttl_ms = effective_ttl_ms(decode_lease(row).ttl_ms)
            yield key, with_expiry(row, expiry_ms(meta.state, ttl_ms, meta.settings["tick_ms"]))

    def _write(self, table: str, rows: Iterable[Row]) -> None:
        rows = iter(rows)
        number = TABLES.index(table)
        pack = ROW.pack
        while some := [*islice(rows, ROWS_AT_ONCE)]:
            self._recount.add(table, some)
            self._file.write(b"".join([pack(number, len(key), len(row)) + key + row for key, row in some]))

    def _finish(self, state_at: int) -> None:
        """Verify the merged rows, rewrite the state and the header in place, and append the checksum."""
        file = self._file
        meta = self._meta
        counted = self._recount.counted
        state = meta.state
        state.compacted = state.revision
        state.dedupe_keys = 0
        state.dedupe_bytes = 0
        state.aux_rows = counted.aux_rows
        state.aux_bytes = counted.aux_bytes
        state.local_digest = counted.local_digest & DIGEST_MASK

        _check_counters(self._recount, meta)
        if position_of(meta, add_ids(self._scratch.ids()), self._cut.complete_s) != self._cut:
            raise StreamInvalid("the restored users, leases and settings do not match the digest in the last backup")

        length_bytes = file.tell() + END.size
        file.seek(state_at)
        file.write(state.encode())
        file.seek(0)
        file.write(encode_header(meta, length_bytes))

        file.seek(0)
        checksum = xxhash.xxh3_64()
        while chunk := file.read(1 << 20):
            checksum.update(chunk)
        file.write(END.pack(END_MARK, checksum.intdigest()))


class _TableReader:
    """Streams a full backup's rows table by table. Tables must be requested in snapshot order."""

    def __init__(self, chunks: Iterable[bytes]) -> None:
        self._batches = _read_full(chunks)
        self._batch = next(self._batches, None)

    def rows(self, table: str) -> Iterator[Row]:
        while self._batch is not None and TABLES.index(self._batch[0]) <= TABLES.index(table):
            if self._batch[0] == table:
                yield from self._batch[1]
            self._batch = next(self._batches, None)

    def finish(self) -> None:
        """Read the rest of the backup, to verify its checksum."""
        for _batch in self._batches:
            pass


def _copy(full: Iterable[bytes], file: BinaryIO, complete_s: float) -> BackupPosition:
    """Copy a full backup unchanged, verifying its counters and hashes. Returns its position.

    A position includes `complete_s`, the backup's time, and a digest of the unversioned rows, such as users.
    """
    recount = Recount()
    unversioned_digest = 0
    meta_rows: dict[bytes, bytes] = {}
    for table, rows in _read_full(_copying_to(file, full)):
        is_history = table == "changes"
        if not is_history:
            recount.add(table, rows)
        if table == "meta":
            # The later rows, revision timestamps and quotas, may be many and are not needed here.
            meta_rows.update((key, row) for key, row in rows if key < TIMES_START)
        unversioned_digest += add_ids(map(row_id, unversioned_in(table, rows)))

    meta = meta_from(meta_rows)
    _check_counters(recount, meta)
    return position_of(meta, unversioned_digest, complete_s)


def _copying_to(file: BinaryIO, chunks: Iterable[bytes]) -> Iterator[bytes]:
    """Yield the chunks, and write each to `file` on the way."""
    for chunk in chunks:
        file.write(chunk)
        yield chunk


def _overlay(old: Iterable[Row], changes: Iterator[tuple[bytes, bytes | None]]) -> Iterator[Row]:
    """Merge changes into rows, both sorted (key, value) pairs. A change with the value None deletes its row."""
    change = next(changes, None)
    # The sentinel row sorts after all keys, so it flushes the changes that come after the last real row.
    for row in chain(old, [_AFTER_ALL]):
        row_key = row[0]
        while change is not None and change[0] < row_key:
            changed_key, new_value = change
            if new_value is not None:
                yield changed_key, new_value
            change = next(changes, None)
        # A change to this row's key takes its place, and is yielded in the next iteration.
        is_replaced = change is not None and change[0] == row_key
        if row is not _AFTER_ALL and not is_replaced:
            yield row


def _read_full(chunks: Iterable[bytes]) -> Iterator[tuple[str, list[Row]]]:
    try:
        yield from read_rows(chunks)
    except StreamInvalid as error:
        raise StreamInvalid(f"cannot use the full backup: {error}") from error


def _check_counters(recount: Recount, meta: Meta) -> None:
    difference = next(recount.differences(meta.state), None)
    if difference:
        raise StreamInvalid(
            f"the merged backup does not match the store at revision {meta.state.revision}: {difference}"
        )


def _peek(chunks: Iterable[bytes]) -> tuple[bytes, Iterator[bytes]]:
    """Return a backup's first bytes (header and timestamps), and an iterator that still yields the whole backup."""
    chunks = iter(chunks)
    head = b""
    for chunk in chunks:
        head += chunk
        if len(head) >= LABEL_BYTES_MAX:
            break
    return head, chain([head], chunks)


def _is_time(table: str, key: bytes) -> bool:
    return table == "meta" and TIMES_START <= key < TIMES_END
