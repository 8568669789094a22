"""A write transaction for storage libraries that have snapshots and atomic batches, but no transactions.

An engine adds three methods:

    class MyWrite(BufferedWrite):
        def __init__(self, database):
            database.begin_write()                      # raises StorageError if another write is open
            super().__init__(MyRead(database), name="mine")
            self.database = database

        def write_batch(self, changes):
            self.database.write_atomically(changes)

        def check_storage(self):
            self.database.check_open()

        def release(self):
            self.database.end_write()
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Collection, Iterable, Iterator, Mapping
from heapq import merge
from itertools import islice
from operator import itemgetter

from raftkv_core.errors import StorageError
from raftkv_core.interfaces.storage import TABLES, ReadTransaction, WriteTransaction
from raftkv_core.limits import ROW_BYTES_MAX, TABLE_KEY_BYTES_MAX

__all__ = ["BufferedWrite"]


class BufferedWrite(WriteTransaction):
    """A write transaction that buffers changes in memory until commit, and overlays them on reads from a snapshot.

    It also checks the names of tables and the sizes of rows. An engine implements the three abstract methods.
    """

    def __init__(
        self,
        snapshot: ReadTransaction,
        *,
        name: str,
        key_bytes_max: int = TABLE_KEY_BYTES_MAX,
        value_bytes_max: int = ROW_BYTES_MAX,
    ) -> None:
        """Start a transaction on top of `snapshot`, a read transaction at the latest commit.

        This transaction closes `snapshot`. `name` is the storage engine's name, for error messages. The size limits
        are those of the engine's `Storage`.
        """
        self._snapshot = snapshot
        self._name = name
        self._key_bytes_max = key_bytes_max
        self._value_bytes_max = value_bytes_max
        self._open = True
        self._changed: dict[str, dict[bytes, bytes | None]] = {}

    @abstractmethod
    def write_batch(self, changes: Mapping[str, Mapping[bytes, bytes | None]]) -> None:
        """Write all changes atomically, or write none and raise the same errors as `commit`.

        `changes` maps table to key to value, is unordered, and may be empty. None deletes a row, which need not
        exist. The snapshot is already closed.
        """

    @abstractmethod
    def check_storage(self) -> None:
        """Raise StorageError if the storage was closed. Called before each operation, so it must be fast."""

    @abstractmethod
    def release(self) -> None:
        """Let the next write transaction begin. Called once, after a commit, a failed commit, or `close`."""

    def get(self, table: str, key: bytes) -> bytes | None:
        self._check_open()
        changed = self._changed.get(table)
        if changed is not None and key in changed:
            return changed[key]
        return self._snapshot.get(table, key)

    def scan(
        self,
        table: str,
        start: bytes = b"",
        end: bytes | None = None,
        *,
        reverse: bool = False,
        limit: int | None = None,
    ) -> Iterator[tuple[bytes, bytes]]:
        """Merge the buffered changes in the range with the snapshot's unchanged rows, in key order."""
        self._check_open()
        changed = self._changed.get(table)
        if not changed:
            return self._snapshot.scan(table, start, end, reverse=reverse, limit=limit)

        def is_in_range(key: bytes) -> bool:
            return key >= start and (end is None or key < end)

        pending = [(key, row) for key, row in changed.items() if row is not None and is_in_range(key)]
        pending.sort(reverse=reverse)
        kept = (row for row in self._snapshot.scan(table, start, end, reverse=reverse) if row[0] not in changed)
        return islice(merge(kept, pending, key=itemgetter(0), reverse=reverse), limit)

    def put(self, table: str, key: bytes, value: bytes) -> None:
        self.put_many(table, ((key, value),))

    def put_many(self, table: str, rows: Iterable[tuple[bytes, bytes]]) -> None:
        added = dict(rows)
        self._check_keys(added)
        if added and max(map(len, added.values())) > self._value_bytes_max:
            raise StorageError(
                f"{self._name}: a row of table {table} is longer than {self._value_bytes_max} bytes: store less"
            )
        self._rows_of(table).update(added)

    def delete(self, table: str, key: bytes) -> bool:
        existed = self.get(table, key) is not None
        if existed:
            self._rows_of(table)[key] = None
        return existed

    def delete_many(self, table: str, keys: Iterable[bytes]) -> None:
        removed: dict[bytes, bytes | None] = dict.fromkeys(keys)
        self._check_keys(removed)
        self._rows_of(table).update(removed)

    def commit(self) -> None:
        self._check_open()
        try:
            self._snapshot.close()
            self.write_batch(self._changed)
        finally:
            self.close()

    def close(self) -> None:
        if self._open:
            self._open = False
            try:
                self._snapshot.close()
            finally:
                self.release()

    def _rows_of(self, table: str) -> dict[bytes, bytes | None]:
        self._check_open()
        if table not in TABLES:
            raise KeyError(table)
        return self._changed.setdefault(table, {})

    def _check_open(self) -> None:
        if not self._open:
            raise StorageError(f"{self._name}: this write transaction is closed: begin another")
        self.check_storage()

    def _check_keys(self, keys: Collection[bytes]) -> None:
        if not keys:
            return
        for size in (min(map(len, keys)), max(map(len, keys))):
            if not 1 <= size <= self._key_bytes_max:
                raise StorageError(
                    f"{self._name}: a table key must have 1 to {self._key_bytes_max} bytes, not {size}"
                )
