"""Sorts the rows of a backup merge on disk.

The SQLite file is unlinked, so even a killed process leaves no data behind.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Iterable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from tempfile import NamedTemporaryFile
from typing import Final

from raftkv_server.fsm.snapshots.incremental_backup_format import Rows, TableRow
from raftkv_server.fsm.snapshots.incremental_backup_pages import LEASE_OF_RECORD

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
    """Open a temporary SQLite database in `folder`. Raises OSError, also for database errors within the block."""
    try:
        with NamedTemporaryFile(dir=folder, prefix=".raftkv-merge-") as file:
            database = sqlite3.connect(file.name)
            database.executescript(_SET_UP)
        with closing(database):
            yield Scratch(database)
    except sqlite3.OperationalError as error:
        raise OSError(f"cannot sort the incremental backups in {folder}: {error}") from error


class Scratch:
    """Temporary on-disk storage for merging backups, which holds the newest version of each row.

    Rows of tables other than `kv` are staged in the table `kept` before they are written.
    """

    def __init__(self, database: sqlite3.Connection) -> None:
        self._run = database.execute
        self._run_each = database.executemany

    def add(self, rows: Rows) -> None:
        """Store a batch of changed and deleted rows from an incremental backup, replacing earlier versions."""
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
        """Iterate over the hashes of the rows without revision history: users, leases, settings and quotas."""
        return (each for (each,) in self._run("SELECT id FROM unversioned"))

    def keep(self, rows: Iterable[TableRow]) -> None:
        self._run_each("INSERT OR REPLACE INTO kept VALUES (?, ?, ?)", rows)

    def keep_unversioned(self) -> None:
        self._run("INSERT OR REPLACE INTO kept SELECT name, key, row FROM unversioned")

    def keep_own_leases(self) -> None:
        """Add to the merged backup the single-key leases (of puts with a TTL) from the incremental backups."""
        place = LEASE_OF_RECORD.start + 1, LEASE_OF_RECORD.stop - LEASE_OF_RECORD.start
        self._run(
            "INSERT OR REPLACE INTO kept SELECT 'lease', substr(row, ?, ?), own_lease "
            "FROM records WHERE own_lease NOT NULL",
            place,
        )

    def keep_used_leases(self, leases: Iterable[Row]) -> None:
        """Add to the merged backup each of `leases` that still has a key, unless it was already added."""
        self._run_each(
            "INSERT OR IGNORE INTO kept SELECT 'lease', :lease, :row WHERE :lease = (SELECT substr(key, 1, 8) "
            "FROM kept WHERE name = 'lease_keys' AND key > :lease ORDER BY key LIMIT 1)",
            ({"lease": lease, "row": row} for lease, row in leases),
        )

    def kept(self, table: str, start: bytes = b"", end: bytes | None = None) -> Iterator[Row]:
        """Iterate in order over the rows of `table` collected for the merged backup, with start <= key < end."""
        return self._run(
            "SELECT key, row FROM kept WHERE name = :table AND key >= :start AND (:end ISNULL OR key < :end) "
            "ORDER BY key",
            {"table": table, "start": start, "end": end},
        )
