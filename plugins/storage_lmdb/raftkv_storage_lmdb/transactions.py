"""Read and write transactions on one LMDB environment, with the core's limits and errors.

py-lmdb releases the GIL around each call, and a busy thread may take it. Rows are therefore written with `putmulti`,
which at least runs no Python code between them.
"""

from __future__ import annotations

import weakref
from abc import abstractmethod
from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import islice
from threading import Lock
from typing import TYPE_CHECKING, Any, Final, Protocol

import lmdb

from raftkv_core.errors import StorageError, StorageFull
from raftkv_core.interfaces.storage import ReadTransaction, WriteTransaction
from raftkv_core.limits import ROW_BYTES_MAX, TABLE_KEY_BYTES_MAX
from raftkv_storage_lmdb.environment import to_storage_error
from raftkv_storage_lmdb.pieces import NOTE_BYTES, cut, is_note, pieces, whole
from raftkv_storage_lmdb.space import Room

if TYPE_CHECKING:
    from lmdb import Cursor, Transaction, _Database

    Tables = Mapping[str, _Database]

__all__ = ["LmdbRead", "LmdbWrite", "Owner"]

_ROW_COST_BYTES: Final = 16
"""Size of a node header and its slot in the page."""
_ABOVE_ALL_KEYS: Final = b"\xff" * (TABLE_KEY_BYTES_MAX + 1)

_Rows = Iterator[tuple[bytes, bytes]]


class Owner(Protocol):
    """The part of the store that a transaction uses."""

    lock: Lock
    reads: set[LmdbRead]

    def end_write(self) -> None: ...

    def can_grow(self) -> bool: ...

    def begin_larger(self) -> Transaction[bytes]: ...

    def renewed(self, read: LmdbRead, failed: Transaction[bytes]) -> bool: ...

    def commit_failure(self, error: lmdb.Error) -> StorageError: ...


class _Scanned(ReadTransaction):
    """The common part of both transactions. Each has its own `_scan`."""

    __slots__ = ()
    _tables: Tables

    def scan(
        self,
        table: str,
        start: bytes = b"",
        end: bytes | None = None,
        *,
        reverse: bool = False,
        limit: int | None = None,
    ) -> _Rows:
        rows = self._scan(self._tables[table], start, end, reverse)
        return rows if limit is None else islice(rows, limit)

    @abstractmethod
    def _scan(self, db: _Database, start: bytes, end: bytes | None, reverse: bool) -> _Rows: ...


class LmdbRead(_Scanned):
    """A snapshot. When the map grows, the store may replace its LMDB transaction by a new one of the same commit. A
    call that fails for that reason is repeated."""

    __slots__ = ("_owner", "_tables", "ended", "txn")

    def __init__(self, owner: Owner, txn: Transaction[bytes], tables: Tables) -> None:
        self._owner = owner
        self._tables = tables
        self.txn = txn
        self.ended = ""
        """The reason why it has ended; empty while it is open."""

    def get(self, table: str, key: bytes) -> bytes | None:
        db = self._tables[table]
        txn = self.txn
        try:
            value = txn.get(key, None, db)
            return value if value is None or len(value) != NOTE_BYTES else whole(txn, value)
        except lmdb.Error as error:
            self._check(txn, error)
            return self.get(table, key)

    def get_many(self, table: str, keys: Sequence[bytes]) -> dict[bytes, bytes]:
        txn = self.txn
        try:
            with txn.cursor(self._tables[table]) as cursor:
                rows = cursor.getmulti(keys)
            return {key: value if len(value) != NOTE_BYTES else whole(txn, value) for key, value in rows}
        except lmdb.Error as error:
            self._check(txn, error)
            return self.get_many(table, keys)

    def scan_keys(self, table: str, start: bytes, end: bytes, limit: int) -> list[bytes]:
        txn = self.txn
        try:
            with txn.cursor(self._tables[table]) as cursor:
                keys = [*islice(cursor.iternext(values=False), limit)] if _seek(cursor, start) else []
        except lmdb.Error as error:
            self._check(txn, error)
            return self.scan_keys(table, start, end, limit)
        del keys[bisect_left(keys, end) :]  # quicker than comparing each key
        return keys

    def _scan(self, db: _Database, start: bytes, end: bytes | None, reverse: bool) -> _Rows:
        row = None
        while True:
            txn = self.txn
            try:
                for row in _walk(txn, db, start, end, reverse):
                    yield row
                return
            except lmdb.Error as error:
                self._check(txn, error)
            if row is not None:  # continue after the last row
                start, end = (start, row[0]) if reverse else (row[0] + b"\x00", end)

    def close(self) -> None:
        if not self.ended:
            owner = self._owner
            with owner.lock:
                self.ended = self.ended or "was closed"
                owner.reads.discard(self)
                self.txn.abort()

    def _check(self, txn: Transaction[bytes], error: lmdb.Error) -> None:
        """Return if the call can be repeated. Otherwise raises StorageError."""
        if not self._owner.renewed(self, txn):
            if self.ended:
                raise StorageError(f"lmdb: this read transaction {self.ended}; begin a new one") from error
            raise to_storage_error(error, "reading") from error


class LmdbWrite(_Scanned, WriteTransaction):
    """The only write transaction. Like LMDB's writer lock, it belongs to the thread that began it.

    The map cannot grow during a write transaction. If the map is full, the LMDB transaction is therefore aborted, and
    all its writes are repeated in a larger map.
    """

    def __init__(self, owner: Owner, txn: Transaction[bytes], tables: Tables, room: Room) -> None:
        self._owner = owner
        self._txn: Transaction[bytes] | None = txn
        self._tables = tables
        self._room = room
        self._broken: StorageError | None = None
        self._written: list[Callable[[], Any]] = []
        self._notes = 0
        """The number of rows that it has split into pieces."""
        self._has_notes = txn.stat()["entries"] > len(tables)

    def _live(self) -> Transaction[bytes]:
        """LMDB's transaction. Raises StorageError if this one has ended."""
        if self._txn is None:
            raise StorageError("lmdb: this write transaction has ended; begin a new one")
        return self._txn

    def get(self, table: str, key: bytes) -> bytes | None:
        db = self._tables[table]
        try:
            value = self._live().get(key, None, db)
            return value if value is None else whole(self._live(), value)
        except lmdb.Error as error:
            raise to_storage_error(error, "reading") from error

    def _scan(self, db: _Database, start: bytes, end: bytes | None, reverse: bool) -> _Rows:
        try:
            yield from _walk(self._live(), db, start, end, reverse)
        except lmdb.Error as error:
            self._live()  # raises if it has ended
            raise to_storage_error(error, "reading") from error

    def put(self, table: str, key: bytes, value: bytes) -> None:
        self.put_many(table, ((key, value),))

    def put_many(self, table: str, rows: Iterable[tuple[bytes, bytes]]) -> None:
        db = self._tables[table]
        rows = [*rows]
        if set(map(type, rows)) - {tuple}:  # LMDB only accepts tuples
            rows = [(key, value) for key, value in rows]
        sizes = self._admit(table, rows)
        try:
            if self._has_notes:
                self._delete_pieces(db, [key for key, _value in rows])
            if NOTE_BYTES in sizes or max(sizes, default=0) > self._room.piece_bytes:
                rows = self._split_long_rows(rows)
            self._put(db, rows)
        except lmdb.Error as error:
            raise self._break(to_storage_error(error, f"writing to table {table}")) from error

    def delete(self, table: str, key: bytes) -> bool:
        db = self._tables[table]
        try:
            if self._has_notes:
                self._delete_pieces(db, [key])
            return bool(self._write(lambda: self._live().delete(key, b"", db)))
        except lmdb.Error as error:
            raise self._break(to_storage_error(error, f"deleting from table {table}")) from error

    def delete_many(self, table: str, keys: Iterable[bytes]) -> None:
        db = self._tables[table]
        keys = list(keys)
        try:
            if self._has_notes:
                self._delete_pieces(db, keys)
            self._delete(db, keys)
        except lmdb.Error as error:
            raise self._break(to_storage_error(error, f"deleting from table {table}")) from error

    def commit(self) -> None:
        self._live()
        if self._broken is not None:
            self.close()
            raise StorageError(f"lmdb: not committed, because an earlier write failed: {self._broken}")
        try:
            self._write(lambda: self._live().commit())
        except lmdb.Error as error:
            raise self._owner.commit_failure(error) from error
        finally:
            self.close()

    def close(self) -> None:
        if self._txn is not None:
            self._abort()
            self._written.clear()
            self._owner.end_write()

    # ---------------------------------------------------------------- calls of LMDB

    def _put(self, db: _Database | None, rows: list[tuple[bytes, bytes]]) -> None:
        def put() -> None:
            with self._live().cursor(db) as cursor:
                cursor.putmulti(rows)

        self._write(put)

    def _delete(self, db: _Database | None, keys: list[bytes]) -> None:
        def delete() -> None:
            for key in keys:
                self._live().delete(key, b"", db)

        self._write(delete)

    def _write(self, work: Callable[[], Any]) -> Any:
        """Execute a write. If the map is full, enlarge it and repeat the transaction. Raises LMDB's errors."""
        self._written.append(work)
        to_do = [work]
        while True:
            try:
                return [each() for each in to_do][-1]
            except lmdb.MapFullError as error:
                if not self._owner.can_grow():
                    raise
                error.__traceback__ = None
            self._abort()
            self._txn, to_do = self._owner.begin_larger(), self._written

    def _abort(self) -> None:
        """Abort the LMDB transaction. py-lmdb's `abort` waits until no thread reads, which may never happen. Without
        references, a transaction ends at once; only if a cursor or a traceback still has one, call `abort`."""
        txn, self._txn = weakref.ref(self._live()), None
        if (held := txn()) is not None:
            held.abort()

    # ---------------------------------------------------------------- rows in pieces

    def _split_long_rows(self, rows: list[tuple[bytes, bytes]]) -> list[tuple[bytes, bytes]]:
        """Split the rows that do not fit, and replace them by notes: see `pieces`."""
        fitting = []
        for key, value in dict(rows).items():
            fits = len(value) <= self._room.piece_bytes
            if not fits:
                self._room.growth_bytes -= len(value) + self._room.piece_bytes
                fits = self._room.growth_bytes >= 0
            fitting.append((key, value if fits and not is_note(value) else self._cut(value)))
        return fitting

    def _cut(self, value: bytes) -> bytes:
        note, rows = cut(value, self._live().id(), self._notes, self._room.piece_bytes)
        self._notes += 1
        self._has_notes = True
        self._put(None, rows)
        return note

    def _delete_pieces(self, db: _Database, keys: list[bytes]) -> None:
        for key in keys:
            value = self._live().get(key, None, db)
            if value is not None and is_note(value):
                self._delete(None, [piece for piece, _value in pieces(self._live(), value)])

    # ---------------------------------------------------------------- admission

    def _admit(self, table: str, rows: list[tuple[bytes, bytes]]) -> list[int]:
        """Refuse rows that exceed the format's limits, or would use the reserve. Returns the sizes of the values."""
        if not rows:
            return []
        key_sizes, value_sizes = ([*map(len, column)] for column in zip(*rows, strict=True))
        if not 1 <= min(key_sizes) <= max(key_sizes) <= TABLE_KEY_BYTES_MAX:
            raise self._break(
                StorageError(f"lmdb: a key for table {table} is empty or longer than {TABLE_KEY_BYTES_MAX} bytes")
            )
        if max(value_sizes) > ROW_BYTES_MAX:
            raise self._break(StorageError(f"lmdb: a row for table {table} is longer than {ROW_BYTES_MAX} bytes"))
        if self._room.put_bytes is not None:
            self._room.put_bytes -= sum(key_sizes) + sum(value_sizes) + _ROW_COST_BYTES * len(rows)
            if self._room.put_bytes < 0:
                raise self._break(
                    StorageFull(
                        "lmdb: only the reserve is left; delete rows, free space on the file system, or raise"
                        " [storage.lmdb] size_max if it is set"
                    )
                )
        return value_sizes

    def _break(self, error: StorageError) -> StorageError:
        self._broken = error
        return error


def _walk(txn: Transaction[bytes], db: _Database, start: bytes, end: bytes | None, reverse: bool) -> _Rows:
    if end is None:
        end = _ABOVE_ALL_KEYS
    with txn.cursor(db) as cursor:
        for row in _steps(cursor, start, end, reverse):
            if not start <= row[0] < end:
                return
            yield row if len(row[1]) != NOTE_BYTES else (row[0], whole(txn, row[1]))


def _steps(cursor: Cursor[bytes], start: bytes, end: bytes, reverse: bool) -> _Rows:
    """Iterate from one bound to the end of the table."""
    if not reverse:
        return cursor.iternext() if _seek(cursor, start) else iter(())
    there = cursor.prev() if _seek(cursor, end) else cursor.last()
    return cursor.iterprev() if there else iter(())


def _seek(cursor: Cursor[bytes], bound: bytes) -> bool:
    """Move to the first key >= bound, if there is one. LMDB cannot search for a bound longer than a key."""
    if len(bound) <= TABLE_KEY_BYTES_MAX:
        return cursor.set_range(bound)
    longest = bound[:TABLE_KEY_BYTES_MAX]
    if not cursor.set_range(longest):
        return False
    return cursor.next() if cursor.key() == longest else True
