"""Multi-version tables for the memory engine: current rows in dicts, older versions in per-snapshot undo logs.

Each table has a dictionary with the newest rows, and a sorted index of its keys. A snapshot copies nothing: it is a
*pin* on a commit. While pins are open, each commit saves the rows that it replaces in the *notes* (the undo log) of
the newest pin (None: there was no row), unless that pin already has an older state. A snapshot therefore reads its
own pin's notes, then those of each newer pin, then the newest rows. A pin that closes passes its notes to the next
older one. As a result,

- a commit costs as much as the rows it writes, regardless of the number and age of snapshots;
- a read costs one more look-up per pin between it and the newest rows (usually two: apply's and a backup's);
- an open snapshot keeps each row that was replaced since in memory, once.

A key that exists only in some pin's notes stays in the index as a *tombstone*, so that all snapshots share one index.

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
    """A commit that open snapshots read from. `notes` is its undo log: the rows replaced since, by table."""

    __slots__ = ("commit", "newer", "notes", "older", "open")

    def __init__(self, commit: int, older: Pin | None) -> None:
        self.commit = commit
        self.older = older
        self.newer: Pin | None = None
        self.open = 1
        self.notes: dict[str, _Rows] = {}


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
        """Yield the rows of a range in growing chunks, and hold the lock only while a chunk is copied."""
        chunk = _CHUNK_ROWS_FIRST
        while True:
            self.check_open()
            with self._lock:
                pin = pin_now()
                if reverse:
                    keys = table.index.descending(start, end, chunk)
                else:
                    keys = table.index.ascending(start, end, chunk)
                rows = [(key, _row_at(table, key, pin)) for key in keys]

            for key, row in rows:
                if row is not None:
                    yield key, row

            if len(keys) < chunk:
                return
            if reverse:
                end = keys[-1]
            else:
                start = keys[-1] + b"\x00"
            chunk = min(2 * chunk, _CHUNK_ROWS_MAX)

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
                # Merge first, or a concurrent get could find the notes in neither pin.
                _merge_notes(pin.notes, older.notes)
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
        for name, notes in oldest.notes.items():
            table = self._tables[name]
            for key in notes.keys() & table.tombstones:
                pin = oldest.newer
                while pin is not None and pin.notes.get(name, {}).get(key) is None:
                    pin = pin.newer
                if pin is None:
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
        """Write rows to a table, and keep what they replace for the open snapshots."""
        table = self._tables[name]
        rows = table.rows
        index = table.index
        tombstones = table.tombstones
        assert self._newest_pin is not None  # `apply` holds a pin
        notes = self._newest_pin.notes.setdefault(name, {})
        grown = 0
        for key, row in chunk:
            old = rows.get(key)
            if key not in notes:
                notes[key] = old
            if old is not None:
                grown -= len(key) + len(old) + ROW_COST_BYTES

            if row is None:
                if old is not None:
                    del rows[key]
                    tombstones.add(key)
                continue

            rows[key] = row
            grown += len(key) + len(row) + ROW_COST_BYTES
            if old is None:
                if key in tombstones:
                    tombstones.remove(key)
                else:
                    index.add(key)

        self.used_bytes += grown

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

    This needs no lock, as it reads in the opposite order of the writer. The writer saves a note before it replaces
    the live row, and merges a closed pin's notes into the older pin before it unlinks the closed pin.
    """
    live_row = table.rows.get(key)
    while pin is not None:
        newer = pin.newer
        notes = pin.notes.get(table.name)
        if notes is not None and key in notes:
            return notes[key]
        pin = newer
    return live_row


def _merge_notes(notes: dict[str, _Rows], older: dict[str, _Rows]) -> None:
    """Merge a closing snapshot's undo log into that of the next older snapshot, whose entries take precedence."""
    for name, rows in notes.items():
        older_rows = older.get(name)
        if older_rows is None:
            older[name] = rows
        elif len(older_rows) < len(rows):  # copy the smaller log into the larger
            rows.update(older_rows)
            older[name] = rows
        else:
            for key, row in rows.items():
                older_rows.setdefault(key, row)
