"""Sorts the rows of a merge on disk, in an SQLite database that has no name, so that even a killed process leaves no
data behind."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from tempfile import NamedTemporaryFile
from typing import Final

from raftkv_server.fsm.snapshots.increment_pages import LEASE_OF_RECORD
from raftkv_server.fsm.snapshots.increments import Rows, TableRow

__all__ = ["Row", "Scratch", "open_scratch"]

Row = tuple[bytes, bytes]

_SET_UP: Final = """
    PRAGMA journal_mode = OFF;
    PRAGMA synchronous = OFF;
    PRAGMA locking_mode = EXCLUSIVE;
    PRAGMA cache_size = -32768;
    CREATE TABLE records (key BLOB PRIMARY KEY, row BLOB, own_lease BLOB);
    CREATE TABLE unversioned (id BLOB PRIMARY KEY, name TEXT, key BLOB, row BLOB);
    CREATE TABLE kept (name TEXT, key BLOB, row BLOB, PRIMARY KEY (name, key));
"""


@contextmanager
def open_scratch(folder: Path) -> Iterator[Scratch]:
    """Raises OSError, also for errors of the database within the block."""
    try:
        with NamedTemporaryFile(dir=folder, prefix=".raftkv-merge-") as file:
            database = sqlite3.connect(file.name)
            database.executescript(_SET_UP)
        with closing(database):
            yield Scratch(database)
    except sqlite3.OperationalError as error:
        raise OSError(f"cannot sort the increments in {folder}: {error}") from error


class Scratch:
    """The newest rows of all increments. The tables beside `kv` are collected as *kept* rows before they are
    written."""

    def __init__(self, database: sqlite3.Connection) -> None:
        self._run = database.execute
        self._run_each = database.executemany

    def add(self, rows: Rows) -> None:
        """Apply a frame of an increment."""
        records = {**rows.records, **dict.fromkeys(rows.deleted)}
        self._run_each(
            "INSERT OR REPLACE INTO records VALUES (?, ?, ?)",
            ((key, records[key], rows.own_leases.get(key)) for key in sorted(records)),
        )
        if rows.is_reset:
            self._run("DELETE FROM unversioned")
        self._run_each("DELETE FROM unversioned WHERE id = ?", zip(rows.removed))
        added = ((each, *row) for each, row in rows.added.items())
        self._run_each("INSERT OR REPLACE INTO unversioned VALUES (?, ?, ?, ?)", added)

    def records(self) -> Iterator[tuple[bytes, bytes | None]]:
        """Iterate over the changed rows of `kv` in order; None for a deleted key."""
        return self._run("SELECT key, row FROM records ORDER BY key")

    def ids(self) -> Iterator[bytes]:
        """Iterate over the ids of the unversioned rows."""
        return (each for (each,) in self._run("SELECT id FROM unversioned"))

    def keep(self, rows: Iterable[TableRow]) -> None:
        self._run_each("INSERT OR REPLACE INTO kept VALUES (?, ?, ?)", rows)

    def keep_unversioned(self) -> None:
        self._run("INSERT OR REPLACE INTO kept SELECT name, key, row FROM unversioned")

    def keep_own_leases(self) -> None:
        """Keep the leases that came with their keys."""
        place = LEASE_OF_RECORD.start + 1, LEASE_OF_RECORD.stop - LEASE_OF_RECORD.start
        self._run(
            "INSERT OR REPLACE INTO kept SELECT 'lease', substr(row, ?, ?), own_lease "
            "FROM records WHERE own_lease NOT NULL",
            place,
        )

    def keep_used_leases(self, leases: Iterable[Row]) -> None:
        """Keep those of these leases that have a kept key, and no kept row yet."""
        self._run_each(
            "INSERT OR IGNORE INTO kept SELECT 'lease', :lease, :row WHERE :lease = (SELECT substr(key, 1, 8) "
            "FROM kept WHERE name = 'lease_keys' AND key > :lease ORDER BY key LIMIT 1)",
            ({"lease": lease, "row": row} for lease, row in leases),
        )

    def kept(self, table: str, start: bytes = b"", end: bytes | None = None) -> Iterator[Row]:
        """Iterate over the kept rows with start <= key < end, in order."""
        return self._run(
            "SELECT key, row FROM kept WHERE name = :table AND key >= :start AND (:end ISNULL OR key < :end) "
            "ORDER BY key",
            {"table": table, "start": start, "end": end},
        )
