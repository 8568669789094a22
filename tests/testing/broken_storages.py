"""Storages that have one bug each, for other processes to import. The contract must catch them all.

They are the example engine, or the memory engine with a file or a journal, with one thing changed.
`test_storage_contract.py` names the test that fails.
"""

from __future__ import annotations

import os
import struct
import threading
import time
import zlib
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Any

import msgpack
from raftkv_storage_memory.memory_storage import MemoryStorage, _MemoryWrite
from raftkv_storage_memory.tables import MemoryTables
from raftkv_storage_sqlite.sqlite_storage import Database, SqliteReader, SqliteRestore, SqliteStorage, Write, create

from raftkv_core._util.files import write_file
from raftkv_core.errors import StorageError, StorageFull
from raftkv_core.generations import Generations
from raftkv_core.interfaces.storage import TABLES, StorageReader, WriteTransaction

Row = tuple[str, bytes, bytes]


class CommitsInTwoHalves(SqliteStorage):
    """Each half is atomic; together they are not."""

    def write(self) -> WriteTransaction:
        return _Torn(self.database)


class _Torn(Write):
    def commit(self) -> None:
        whole = list(self.connection.execute("SELECT * FROM rows"))
        self.connection.execute("DELETE FROM rows WHERE tab = 'meta'")
        self.connection.execute("COMMIT")
        self.connection.execute("BEGIN IMMEDIATE")
        self.connection.executemany("INSERT OR REPLACE INTO rows VALUES (?, ?, ?)", whole)
        super().commit()


class SavesAtClose(MemoryStorage):
    """Claims to be durable, but saves only when it is closed."""

    def __init__(self, directory: Path, settings: Any) -> None:
        super().__init__(directory, settings)
        directory.mkdir(exist_ok=True)
        self._file = directory / "rows"
        if self._file.exists():
            self._generation, tables = msgpack.unpackb(self._file.read_bytes())
            self._tables.apply(tables)

    def save(self) -> None:
        tables = {name: dict(table.rows) for name, table in self._tables._tables.items()}
        write_file(self._file, msgpack.packb((self._generation, tables)))

    def close(self) -> None:
        if not self._lifetime.ended:
            self.save()
        super().close()


class SyncsWhatItSays(SavesAtClose):
    """`sync` is correct, but the claim that each commit is durable by itself is false."""

    commits_at_risk = 0

    def sync(self) -> None:
        self.save()


class Journal(MemoryStorage):
    """A correct engine: it appends each commit to a file as one record, and a start reads them all."""

    _fault: type[Exception] = StorageFull

    def __init__(self, directory: Path, settings: Any) -> None:
        super().__init__(directory, settings)
        directory.mkdir(exist_ok=True)
        self._path = directory / "journal"
        self._journal = os.open(self._path, os.O_RDWR | os.O_CREAT | os.O_APPEND)
        self._replay()

    def _replay(self) -> None:
        content = self._path.read_bytes()
        at = 0
        while at + 8 <= len(content):
            length, check = struct.unpack_from("<II", content, at)
            record = content[at + 8 : at + 8 + length]
            if len(record) < length or zlib.crc32(record) != check:
                break
            self._redo(msgpack.unpackb(record))
            at += 8 + length
        self._cut(at)

    def _redo(self, changed: Any) -> None:
        self._tables.apply(changed)

    def _cut(self, size: int) -> None:
        os.ftruncate(self._journal, size)

    def write(self) -> WriteTransaction:
        return JournalWrite(self._tables, self)

    def records(self, changed: Any) -> list[bytes]:
        return [msgpack.packb(changed)]

    def append(self, changed: Any) -> None:
        size = os.fstat(self._journal).st_size
        try:
            for record in self.records(changed):
                data = _framed(record)
                while data:
                    data = data[os.write(self._journal, data) :]
        except OSError as error:
            self._cut_after_a_fault(size)
            raise self._fault(str(error)) from error

    def _cut_after_a_fault(self, size: int) -> None:
        self._cut(size)

    def sync(self) -> None:
        os.fsync(self._journal)

    def maintain(self) -> None:
        """Rewrite the file without overwritten and removed rows."""
        new = self._path.with_suffix(".new")
        record = msgpack.packb({name: dict(table.rows) for name, table in self._tables._tables.items()})
        write_file(new, _framed(record))
        new.replace(self._path)
        self._reopen()

    def _reopen(self) -> None:
        os.close(self._journal)
        self._journal = os.open(self._path, os.O_RDWR | os.O_APPEND)

    def close(self) -> None:
        if not self._lifetime.ended:
            os.close(self._journal)
        super().close()


class JournalWrite(_MemoryWrite):
    def __init__(self, tables: MemoryTables, storage: Journal) -> None:
        super().__init__(tables)
        self._storage = storage

    def commit(self) -> None:
        self._check_open()
        self._storage.append(self._changed)
        super().commit()


class JournalsEachRow(Journal):
    """Writes a record for each row, with nothing that marks a commit's end."""

    def records(self, changed: Any) -> list[bytes]:
        return [msgpack.packb({table: {key: row}}) for table, rows in changed.items() for key, row in rows.items()]


class WritesRowsTogether(JournalsEachRow):
    """One write for all the records of a commit, as if a write could not be cut short."""

    def append(self, changed: Any) -> None:
        os.write(self._journal, b"".join(map(_framed, self.records(changed))))


class CommitsSecondHalfLater(Journal):
    """Writes a commit's table `meta` with the next commit, so a kill at any moment leaves half a commit."""

    def __init__(self, directory: Path, settings: Any) -> None:
        super().__init__(directory, settings)
        self._second_half: dict[bytes, bytes] = {}

    def append(self, changed: Any) -> None:
        super().append({**changed, "meta": self._second_half})
        self._second_half = changed["meta"]


class LeavesATornRecord(Journal):
    """A start stops at an incomplete record, and appends behind it."""

    def _cut(self, size: int) -> None:
        pass


class LeavesWhatFoundNoRoom(Journal):
    """Leaves a partial record in the file when the disk is full, and appends behind it."""

    def records(self, changed: Any) -> list[bytes]:
        return JournalsEachRow.records(self, changed)  # type: ignore[arg-type]

    def _cut_after_a_fault(self, size: int) -> None:
        pass


class CommitsBeforeItWrites(Journal):
    """Rows are visible before they are in the file, and stay so when that fails."""

    def append(self, changed: Any) -> None:
        self._tables.apply(changed)
        super().append(changed)


class SaysOnlyThatItFailed(Journal):
    """Reports a full disk as a plain StorageError."""

    _fault = StorageError


class RedoesNoRemovals(Journal):
    """A start replays puts, but not removals."""

    def _redo(self, changed: Any) -> None:
        super()._redo(
            {table: {key: row for key, row in rows.items() if row is not None} for table, rows in changed.items()}
        )


class MaintainsAnotherFile(Journal):
    """After `maintain` it goes on writing to the file that was replaced."""

    def _reopen(self) -> None:
        pass


class ClosesWithoutSync(Journal):
    """Commits are kept in memory until `sync`, which `close` forgets to call."""

    def __init__(self, directory: Path, settings: Any) -> None:
        self._waiting: list[Any] = []
        super().__init__(directory, settings)

    def append(self, changed: Any) -> None:
        self._waiting.append(changed)

    def sync(self) -> None:
        for changed in self._waiting:
            super().append(changed)
        self._waiting = []


class ForgetsTheGeneration(SqliteStorage):
    """It counts from 1 in each process."""

    def __init__(self, directory: Path, settings: Any) -> None:
        super().__init__(directory, settings)
        self._first = self.generations.number - 1

    @property
    def generation(self) -> int:
        return self.generations.number - self._first


class SwitchesTooEarly(SqliteStorage):
    """The new store becomes the valid one while it is still empty, and is filled then."""

    def begin_restore(self) -> Any:
        self.restore = _FilledLater(self)
        return self.restore


class _FilledLater(SqliteRestore):
    def activate(self) -> None:
        with self.read() as txn:
            rows = [(table, key, row) for table in TABLES for key, row in txn.scan(table)]
        with self.write() as txn:
            for table, key, _row in rows:
                txn.delete(table, key)
            txn.commit()
        storage = self.storage
        super().activate()
        _put(storage, rows)


class CannotActivate(SqliteStorage):
    """It fails, whether anything crashes or not."""

    def begin_restore(self) -> Any:
        self.restore = _Refusing(self)
        return self.restore


class _Refusing(SqliteRestore):
    def activate(self) -> None:
        raise StorageError("not today")


class HasNoStoreForAMoment(SqliteStorage):
    """The file that names the valid store is removed before it is written."""

    def __init__(self, directory: Path, settings: Any) -> None:
        super().__init__(directory, settings)
        self.generations = _Unnamed(directory, name="sqlite", engine="1")
        self.generations.open(create)


class _Unnamed(Generations):
    def switch(self) -> None:
        (self._directory / "CURRENT").unlink(missing_ok=True)
        super().switch()


class NamesAStoreThatIsNotThere(SqliteStorage):
    """The file that names the first store is written before there is one."""

    def __init__(self, directory: Path, settings: Any) -> None:
        current = directory / "CURRENT"
        if not current.exists():
            directory.mkdir(parents=True)
            current.write_bytes(b'{"format":1,"engine":"1","generation":1}\n')
            (directory / "generation-1").mkdir()
            create(directory / "generation-1")
        super().__init__(directory, settings)


class RemovesWhatIsRead(SqliteStorage):
    """Its readers do not register their use of a store."""

    @classmethod
    def open_reader(cls, directory: Path, settings: Any) -> StorageReader:
        reader = SqliteReader(directory, settings)
        reader.held.close()
        return reader


class ReadsACopy(SqliteStorage):
    """Its readers keep seeing the rows from when they were opened."""

    @classmethod
    def open_reader(cls, directory: Path, settings: Any) -> StorageReader:
        reader = SqliteReader(directory, settings)
        copy = MemoryStorage(directory, None)
        with reader.read() as txn:
            _put(copy, [(table, key, row) for table in TABLES for key, row in txn.scan(table)])
        reader.close()
        return copy


class ReadersMakeAStore(SqliteStorage):
    """A reader that finds no store makes one."""

    @classmethod
    def open_reader(cls, directory: Path, settings: Any) -> StorageReader:
        if not (directory / "CURRENT").exists():
            cls(directory, settings).close()
        return super().open_reader(directory, settings)


class ReadersLeaveFiles(SqliteStorage):
    """A reader notes its process in the directory."""

    @classmethod
    def open_reader(cls, directory: Path, settings: Any) -> StorageReader:
        reader = super().open_reader(directory, settings)
        (directory / f"reader-{os.getpid()}").touch()
        return reader


class FollowsTheWriter(SqliteStorage):
    """Its readers move to the new store by themselves."""

    @classmethod
    def open_reader(cls, directory: Path, settings: Any) -> StorageReader:
        return _Following(directory, settings)


class _Following(SqliteReader):
    def __init__(self, directory: Path, settings: Any) -> None:
        super().__init__(directory, settings)
        self._reopen = lambda: SqliteReader(directory, settings)

    def read(self) -> Any:
        return self._reopen().read()


class EndsOldSnapshots(SqliteStorage):
    """`activate` closes what was open."""

    def begin_restore(self) -> Any:
        self.restore = _Impatient(self)
        return self.restore


class _Impatient(SqliteRestore):
    def activate(self) -> None:
        storage = self.storage
        super().activate()
        old = storage.database
        storage.database = Database(storage.directory / f"generation-{storage.generation}", storage.settings)
        old.close()


class NeverSyncs(SqliteStorage):
    """`synchronous = OFF`: it survives every kill, and no power loss."""

    def __init__(self, directory: Path, settings: Any) -> None:
        super().__init__(directory, settings)
        connect = self.database.connect

        def hasty() -> Any:
            connection = connect()
            connection.execute("PRAGMA synchronous = OFF")
            return connection

        self.database.connect = hasty


class SyncsAfterTheCommit(Journal):
    """Says that each commit is durable, although only `sync` syncs."""

    commits_at_risk = 0


class SyncsInItsDestructor(SyncsAfterTheCommit):
    """Syncs when it is dropped, as RocksDB does."""

    def __del__(self) -> None:
        with suppress(StorageError):  # it is closed already
            self.sync()


class TidiesUp(SqliteStorage):
    """A correct engine whose thread keeps creating and removing files, as a compacting library does."""

    def __init__(self, directory: Path, settings: Any) -> None:
        super().__init__(directory, settings)
        self._ended = threading.Event()
        self._tidier = threading.Thread(target=self._tidy, daemon=True)
        self._tidier.start()

    def _tidy(self) -> None:
        while not self._ended.wait(0.002):
            obsolete = [self.directory / f"{time.monotonic_ns()}-{number}.old" for number in range(10)]
            for step in (Path.touch, Path.unlink):
                for file in obsolete:
                    step(file)

    def close(self) -> None:
        self._ended.set()
        self._tidier.join()
        super().close()


def _framed(record: bytes) -> bytes:
    return struct.pack("<II", len(record), zlib.crc32(record)) + record


def _put(storage: Any, rows: Iterable[Row]) -> None:
    with storage.write() as txn:
        for table, key, row in rows:
            txn.put(table, key, row)
        txn.commit()
