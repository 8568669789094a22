"""Multi-version tables for the memory engine: current rows in dicts, older versions in per-snapshot undo logs.

Each table has a dictionary with the newest rows, and a sorted index of its keys. A snapshot copies nothing: it is a
*pin* on a commit. While pins are open, each commit saves the rows that it replaces in the *undo log* of
the newest pin (None: there was no row), unless that pin already has an older state. A snapshot therefore reads its
own pin's log, then that of each newer pin, then the newest rows. A pin that closes passes its log to the next
older one. As a result,

- a commit costs as much as the rows it writes, regardless of the number and age of snapshots;
- a read costs one more look-up per pin between it and the newest rows (usually two: apply's and a backup's);
- an open snapshot keeps each row that was replaced since in memory, once.

A key that exists only in some undo log stays in the index as a *tombstone*, so that all snapshots share one index.

Threads: one writer, any number of readers. The lock is held for one chunk of a scan or one slice of a commit, never
for a whole scan or commit. A get takes no lock, because a signal handler may interrupt it and then wait for the
writer. It relies on the order of the writer's steps instead; see `_row_at`.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator, Mapping
from itertools import islice
from typing import Final

from raftkv_core.errors import StorageError
from raftkv_core.interfaces.storage import TABLES
from raftkv_storage_memory.sorted_keys import SortedKeys

__all__ = ["Lifetime", "MemoryTables", "Pin"]

ROW_COST_BYTES: Final = 200
"""Memory per row besides its bytes: two object headers, a dictionary slot, an index slot."""

_CHUNK_ROWS_FIRST: Final = 16
_CHUNK_ROWS_MAX: Final = 256

_Rows = dict[bytes, "bytes | None"]


class Pin:
    """A commit that open snapshots read from. Its undo log holds the rows replaced since, by table."""

    __slots__ = ("commit", "newer", "older", "open", "undo_log")

    def __init__(self, commit: int, older: Pin | None) -> None:
        self.commit = commit
        self.older = older
        self.newer: Pin | None = None
        self.open = 1
        self.undo_log: dict[str, _Rows] = {}


class _Table:
    __slots__ = ("index", "name", "rows", "tombstones")

    def __init__(self, name: str) -> None:
        self.name = name
        self.rows: dict[bytes, bytes] = {}
        self.index = SortedKeys()
        self.tombstones: set[bytes] = set()


class Lifetime:
    """The storage's closed flag, shared by all its `MemoryTables`, including those that a restore has replaced."""

    __slots__ = ("ended",)

    def __init__(self) -> None:
        self.ended = False


class MemoryTables:
    """A set of in-memory tables with snapshot reads and a single writer."""

    def __init__(self, lifetime: Lifetime) -> None:
        self._lifetime = lifetime
        self.used_bytes = 0
        self._tables = {name: _Table(name) for name in TABLES}
        self._newest_pin: Pin | None = None
        self._commit = 0
        self._lock = threading.Lock()
        self._writing = False
        self._closed = False

    # ---------------------------------------------------------------- reading

    def get(self, table: str, key: bytes, pin: Pin) -> bytes | None:
        """Return a row as of the snapshot `pin`."""
        found = self._tables[table]
        self.check_open()
        return _row_at(found, key, pin)

    def scan(
        self, table: str, start: bytes, end: bytes | None, reverse: bool, pin_now: Callable[[], Pin]
    ) -> Iterator[tuple[bytes, bytes]]:
        """Yield a table's rows with start <= key < end as of one snapshot, reading them in chunks.

        `pin_now` returns that snapshot, and raises if the transaction has ended meanwhile.
        """
        found = self._tables[table]
        pin_now()
        return self._scan(found, start, end, reverse, pin_now)

    def _scan(
        self, table: _Table, start: bytes, end: bytes | None, reverse: bool, pin_now: Callable[[], Pin]
    ) -> Iterator[tuple[bytes, bytes]]:
        """Yield the rows in [start, end) as of the snapshot that `pin_now` returns.

        The lock is held only while a chunk of rows is copied. Chunks grow, so that a short scan stays cheap.
        """
        chunk_rows = _CHUNK_ROWS_FIRST
        while True:
            self.check_open()
            with self._lock:
                pin = pin_now()
                if reverse:
                    keys = table.index.descending(start, end, chunk_rows)
                else:
                    keys = table.index.ascending(start, end, chunk_rows)
                rows = [(key, _row_at(table, key, pin)) for key in keys]

            for key, row in rows:
                # All snapshots share the index, so it has keys that do not exist in this one.
                if row is not None:
                    yield key, row

            is_last_chunk = len(keys) < chunk_rows
            if is_last_chunk:
                return
            if reverse:
                end = keys[-1]
            else:
                start = keys[-1] + b"\x00"
            chunk_rows = min(2 * chunk_rows, _CHUNK_ROWS_MAX)

    # ---------------------------------------------------------------- snapshots

    def pin(self) -> Pin:
        """Open a snapshot of the newest complete commit."""
        self.check_open()
        with self._lock:
            newest = self._newest_pin
            if newest is not None and newest.commit == self._commit:
                newest.open += 1
                return newest
            pin = self._newest_pin = Pin(self._commit, newest)
            if newest is not None:
                newest.newer = pin
            return pin

    def unpin(self, pin: Pin) -> None:
        """Close a snapshot. If no other reads the same commit, merge its undo log into the next older one."""
        with self._lock:
            pin.open -= 1
            if pin.open:
                return

            older = pin.older
            newer = pin.newer
            if newer is not None:
                newer.older = older
            else:
                self._newest_pin = older

            if older is not None:
                # Merge first, or a concurrent get could find the old rows in neither pin.
                _merge_undo_logs(pin.undo_log, older.undo_log)
                older.newer = newer
            else:
                self._drop_tombstones(pin)

    def pins_open(self) -> int:
        with self._lock:
            count = 0
            pin = self._newest_pin
            while pin is not None:
                count += pin.open
                pin = pin.older
            return count

    def _drop_tombstones(self, oldest: Pin) -> None:
        """After the oldest snapshot has closed, remove from the index the deleted keys that only it could see."""
        for name, replaced_rows in oldest.undo_log.items():
            table = self._tables[name]
            for key in replaced_rows.keys() & table.tombstones:
                if not _is_kept_for_snapshot(name, key, oldest.newer):
                    table.tombstones.remove(key)
                    table.index.remove(key)

    # ---------------------------------------------------------------- writing

    def begin_write(self) -> None:
        self.check_open()
        with self._lock:
            if self._writing:
                raise StorageError("memory: a write transaction is open already: commit or close it first")
            self._writing = True

    def end_write(self) -> None:
        self._writing = False

    def apply(self, changed: Mapping[str, Mapping[bytes, bytes | None]]) -> None:
        """Commit `changed`, the new rows by table and key; None deletes a row.

        A snapshot of the previous state hides the unfinished commit from readers, so the lock is not held throughout.
        """
        before = self.pin()
        try:
            for name, rows in changed.items():
                pending = iter(rows.items())
                while chunk := list(islice(pending, _CHUNK_ROWS_MAX)):
                    with self._lock:
                        self._replace(name, chunk)
            with self._lock:
                self._commit += 1
        finally:
            self.unpin(before)

    def _replace(self, name: str, chunk: list[tuple[bytes, bytes | None]]) -> None:
        """Write rows to the table `name`, and save what they replace for the open snapshots. None deletes a row."""
        table = self._tables[name]
        rows = table.rows
        index = table.index
        tombstones = table.tombstones
        assert self._newest_pin is not None, "`apply` holds a pin"
        undo_log = self._newest_pin.undo_log.setdefault(name, {})
        added_bytes = 0
        for key, new_row in chunk:
            old_row = rows.get(key)
            if key not in undo_log:
                undo_log[key] = old_row
            if old_row is not None:
                added_bytes -= len(key) + len(old_row) + ROW_COST_BYTES

            if new_row is None:
                if old_row is not None:
                    del rows[key]
                    # The key stays in the index, because older snapshots must still find it.
                    tombstones.add(key)
                continue

            rows[key] = new_row
            added_bytes += len(key) + len(new_row) + ROW_COST_BYTES
            if old_row is None:
                if key in tombstones:
                    tombstones.remove(key)
                else:
                    index.add(key)

        self.used_bytes += added_bytes

    # ---------------------------------------------------------------- lifecycle

    def row_count(self) -> int:
        return sum(len(table.rows) for table in self._tables.values())

    def rows(self) -> dict[str, dict[bytes, bytes]]:
        """Return a copy of the newest rows, by table."""
        with self._lock:
            return {name: dict(table.rows) for name, table in self._tables.items()}

    def check_open(self) -> None:
        if self._closed or self._lifetime.ended:
            raise StorageError("memory: the storage was closed: open it again")

    def check_no_writer(self, action: str) -> None:
        if self._writing:
            raise StorageError(f"memory: a write transaction is open: commit or close it, then {action}")

    def close(self) -> None:
        self._closed = True
        self._tables = {name: _Table(name) for name in TABLES}


def _row_at(table: _Table, key: bytes, pin: Pin | None) -> bytes | None:
    """Return a row as the snapshot `pin` sees it: from the oldest undo log since then, or else the live row.

    This needs no lock, as it reads in the opposite order of the writer. The writer saves the old row before it
    replaces the live row, and merges a closed pin's log into the older pin before it unlinks the closed pin.
    """
    live_row = table.rows.get(key)
    while pin is not None:
        newer = pin.newer
        undo_log = pin.undo_log.get(table.name)
        if undo_log is not None and key in undo_log:
            return undo_log[key]
        pin = newer
    return live_row


def _is_kept_for_snapshot(table_name: str, key: bytes, pin: Pin | None) -> bool:
    """Return whether the undo log of `pin`, or of a newer pin, holds a row for `key`."""
    while pin is not None and pin.undo_log.get(table_name, {}).get(key) is None:
        pin = pin.newer
    return pin is not None


def _merge_undo_logs(closing_log: dict[str, _Rows], older_log: dict[str, _Rows]) -> None:
    """Merge a closing snapshot's undo log into that of the next older snapshot, whose entries take precedence."""
    for table_name, rows in closing_log.items():
        older_rows = older_log.get(table_name)
        if older_rows is None:
            older_log[table_name] = rows
        elif len(older_rows) < len(rows):
            # Copying the smaller log into the larger one takes less time under the lock.
            rows.update(older_rows)
            older_log[table_name] = rows
        else:
            for key, row in rows.items():
                older_rows.setdefault(key, row)
