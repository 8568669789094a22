"""All tables are one table of SQLite, whose blobs compare byte by byte, as RaftKV requires."""

import os
import sqlite3
import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any, Final
from weakref import WeakSet

from raftkv_core import (
    ROW_BYTES_MAX,
    TABLE_KEY_BYTES_MAX,
    TABLES,
    Generations,
    HeldGeneration,
    ReadTransaction,
    Restore,
    Space,
    Storage,
    StorageError,
    StorageFull,
    StorageReader,
    WriteTransaction,
)
from raftkv_storage_sqlite.plugin import SqliteSettings

LOG_BYTES: Final = 4 << 20
"""When the write-ahead log has grown beyond this size, the next write tries to reuse it from its start."""


@contextmanager
def errors() -> Iterator[None]:
    """Turn SQLite's errors into RaftKV's."""
    try:
        yield
    except sqlite3.Error as error:
        if "full" in str(error):
            raise StorageFull(f"sqlite: {error}: free space on the file system") from error
        raise StorageError(f"sqlite: {error}") from error


def create(folder: Path) -> None:
    """Create a database. With a write-ahead log (WAL), readers and the writer never wait for each other."""
    with errors(), closing(sqlite3.connect(folder / "rows.db")) as connection:
        connection.execute("PRAGMA journal_mode = WAL")
        connection.execute("CREATE TABLE rows (tab TEXT, key BLOB, value BLOB, PRIMARY KEY (tab, key)) WITHOUT ROWID")


class Database:
    """One database file. It keeps a connection open, since SQLite removes the log when the last one closes."""

    def __init__(self, folder: Path, settings: SqliteSettings, mode: str = "rw") -> None:
        self.uri = f"{(folder / 'rows.db').absolute().as_uri()}?mode={mode}"
        self.log_file = folder / "rows.db-wal"
        self.cache_kib = settings.cache_bytes >> 10
        self.lock = threading.RLock()
        self.closed = self.writing = False
        self.fresh_reads: WeakSet[Read] = WeakSet()
        """The transactions that began after the last write, and therefore see the latest commit."""
        self.kept = self.connect()

    def connect(self) -> sqlite3.Connection:
        if self.closed:
            raise StorageError("sqlite: the storage was closed: open it again")
        with errors():
            connection = sqlite3.connect(self.uri, uri=True, isolation_level=None, check_same_thread=False)
            connection.execute(f"PRAGMA cache_size = -{self.cache_kib}")
            connection.execute("PRAGMA synchronous = FULL")  # a commit returns when it is on the disk
            connection.execute(f"PRAGMA journal_size_limit = {LOG_BYTES}")
        return connection

    def log_bytes(self) -> int:
        try:
            return self.log_file.stat().st_size
        except FileNotFoundError:
            return 0

    def recycle_log(self) -> None:
        """Let the next write overwrite the log, instead of appending to it. Call this only between writes.

        SQLite reuses its log only if every open snapshot began after a complete checkpoint. The node always holds a
        snapshot, so that never happens by itself. An older snapshot, as of a backup, still delays the reuse.
        """
        with errors():
            self.kept.execute("PRAGMA wal_checkpoint(PASSIVE)").fetchall()
        with self.lock:
            fresh_reads = list(self.fresh_reads)
        for read in fresh_reads:
            read.retake_snapshot()

    def move_to(self, other: "Database") -> None:
        """Begin new transactions in the other database's file; open ones stay in the old file."""
        with self.lock:
            old, self.uri, self.kept = self.kept, other.uri, other.kept
            self.log_file = other.log_file
            self.fresh_reads.clear()
        old.close()

    def close(self) -> None:
        self.closed = True
        self.kept.close()


class Read(ReadTransaction):
    """A snapshot belongs to a connection in SQLite, so each transaction has its own."""

    def __init__(self, database: Database, begin: str = "BEGIN") -> None:
        self.database = database
        self.ended = False
        self.scans: WeakSet[sqlite3.Cursor] = WeakSet()
        self.lock = threading.RLock()
        """Keeps the transaction's own thread out while the writer's thread calls `retake_snapshot`."""
        with database.lock:
            self.connection = database.connect()
            self.take_snapshot(begin)
            database.fresh_reads.add(self)

    def take_snapshot(self, begin: str) -> None:
        self.run(begin)
        self.run("SELECT 1 FROM rows LIMIT 1")  # the snapshot is taken by the first read, not by BEGIN

    def retake_snapshot(self) -> None:
        """Replace the snapshot by a new one. It has the same rows, provided that nothing was committed meanwhile."""
        with self.lock:
            if not self.ended:
                self.run("END")  # an unfinished scan keeps the old snapshot, and continues
                self.take_snapshot("BEGIN")

    def run(self, sql: str, *values: object) -> sqlite3.Cursor:
        """The first error ends the transaction: SQLite may have rolled back, so later writes would be partial."""
        if self.ended or self.database.closed:
            raise StorageError("sqlite: this transaction has ended, or its storage was closed: begin another")
        try:
            with self.lock, errors():
                return self.connection.execute(sql, values)
        except StorageError:
            self.close()
            raise

    def get(self, table: str, key: bytes) -> bytes | None:
        row = self.run("SELECT value FROM rows WHERE tab = ? AND key = ?", known(table), key).fetchone()
        return row[0] if row else None

    def scan(
        self,
        table: str,
        start: bytes = b"",
        end: bytes | None = None,
        *,
        reverse: bool = False,
        limit: int | None = None,
    ) -> Iterator[tuple[bytes, bytes]]:
        sql, values = "SELECT key, value FROM rows WHERE tab = ? AND key >= ?", [known(table), start]
        if end is not None:
            sql += " AND key < ?"
            values.append(end)
        sql += " ORDER BY key DESC LIMIT ?" if reverse else " ORDER BY key LIMIT ?"
        cursor = self.run(sql, *values, -1 if limit is None else limit)
        self.scans.add(cursor)
        with errors():
            yield from cursor

    def close(self) -> None:
        with self.lock:
            self.ended = True
            for cursor in list(self.scans):  # an unfinished scan would keep the snapshot
                cursor.close()
            self.connection.close()  # which rolls back uncommitted writes


class Write(Read, WriteTransaction):
    def __init__(self, database: Database) -> None:
        if database.writing:
            raise StorageError("sqlite: a write transaction is open already: commit or close it first")
        if database.log_bytes() > LOG_BYTES:
            database.recycle_log()
        super().__init__(database, "BEGIN IMMEDIATE")
        database.writing = True

    def put(self, table: str, key: bytes, value: bytes) -> None:
        if not 1 <= len(key) <= TABLE_KEY_BYTES_MAX or len(value) > ROW_BYTES_MAX:
            raise StorageError(f"sqlite: a key of {len(key)} or a value of {len(value)} bytes is out of bounds")
        self.run("INSERT OR REPLACE INTO rows VALUES (?, ?, ?)", known(table), key, value)

    def delete(self, table: str, key: bytes) -> bool:
        return self.run("DELETE FROM rows WHERE tab = ? AND key = ?", known(table), key).rowcount > 0

    def commit(self) -> None:
        self.run("COMMIT")
        self.close()

    def close(self) -> None:
        if not self.ended:
            super().close()
            with self.database.lock:
                self.database.fresh_reads.clear()
            self.database.writing = False


def known(table: str) -> str:
    if table not in TABLES:
        raise KeyError(table)
    return table


class SqliteStorage(Storage):
    """The engine that the node opens. `Generations` manages its folders; one is valid at any time."""

    commits_at_risk = 0

    def __init__(self, directory: Path, settings: SqliteSettings) -> None:
        self.directory = directory
        self.settings = settings
        self.generations = Generations(directory, name="sqlite", engine="1")
        self.database = Database(self.generations.open(create), settings)
        self.restore: SqliteRestore | None = None

    @classmethod
    def open_reader(cls, directory: Path, settings: Any) -> StorageReader:
        return SqliteReader(directory, settings)

    @property
    def generation(self) -> int:
        return self.generations.number

    def read(self) -> Read:
        return Read(self.database)

    def write(self) -> Write:
        return Write(self.database)

    def sync(self) -> None:
        """Each commit is on the disk already."""

    def begin_restore(self) -> Restore:
        if self.restore:
            self.restore.discard()
        self.restore = SqliteRestore(self)
        return self.restore

    def space(self) -> Space:
        with self.read() as txn:
            pages, unused, size = (
                txn.run(f"PRAGMA {name}").fetchone()[0] for name in ("page_count", "freelist_count", "page_size")
            )
        disk = os.statvfs(self.directory)
        return Space(
            used_bytes=(pages - unused) * size,
            free_bytes=unused * size + disk.f_bavail * disk.f_frsize,
            file_bytes=pages * size + self.database.log_bytes(),
        )

    def maintain(self) -> None:
        self.generations.tidy()

    def close(self) -> None:
        if self.restore:
            self.restore.discard()
        self.database.close()


class SqliteRestore(Restore):
    """A second store, which is filled beside the live one and then takes its place."""

    def __init__(self, storage: SqliteStorage) -> None:
        self.storage = storage
        folder = storage.generations.begin()
        create(folder)
        self.database = Database(folder, storage.settings)

    def read(self) -> Read:
        return Read(self.database)

    def write(self) -> Write:
        return Write(self.database)

    def activate(self) -> None:
        if self.database.closed:
            raise StorageError("sqlite: this restore was activated or discarded: begin another")
        self.database.close()
        live = Database(self.storage.generations.finish(), self.storage.settings)
        self.storage.generations.switch()  # a crash before this leaves the old store, and after it the new one
        self.storage.database.move_to(live)
        self.storage.restore = None
        self.storage.generations.tidy()

    def discard(self) -> None:
        if self.storage.restore is self:
            self.storage.restore = None
            self.database.close()
            self.storage.generations.discard()


class SqliteReader(StorageReader):
    """The store in another process, read-only. It stays with the generation that it found."""

    def __init__(self, directory: Path, settings: SqliteSettings) -> None:
        self.held = HeldGeneration(directory, name="sqlite", engine="1")
        try:
            self.database = Database(self.held.folder, settings, mode="ro")
        except StorageError:
            self.held.close()
            raise

    def read(self) -> Read:
        return Read(self.database)

    def close(self) -> None:
        self.database.close()
        self.held.close()
