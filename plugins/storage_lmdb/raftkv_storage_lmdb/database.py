"""Wraps one LMDB environment (one generation of the store), for the writer and for readers.

It tracks its open read transactions for two reasons: an old generation is closed after the last one, and LMDB
invalidates all transactions of the process to enlarge a map.
"""

from __future__ import annotations

import errno
import os
import threading
from collections.abc import Callable
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, ClassVar, Final

import lmdb

from raftkv_core.errors import StorageError, StorageFull
from raftkv_core.generations import free_bytes
from raftkv_core.interfaces.storage import TABLES
from raftkv_core.system import can_map, open_file, read_at
from raftkv_storage_lmdb.btree_reader import IS_SUPPORTED, BTreeReader, LeafSizes
from raftkv_storage_lmdb.environment import (
    DATA_NAME,
    extend_short_file,
    open_environment,
    storage_errors,
    to_storage_error,
)
from raftkv_storage_lmdb.plugin import LmdbSettings
from raftkv_storage_lmdb.read_ahead import ReadAhead
from raftkv_storage_lmdb.space import Budget, Pages, measure
from raftkv_storage_lmdb.transactions import LmdbRead, LmdbWrite

if TYPE_CHECKING:
    from lmdb import Transaction

__all__ = ["Database"]

_NO_TABLE: Final = b"\x00"
_CLOSED: Final = "lmdb: the storage was closed; open it again"

_EXCESS_STEP_BYTES: Final = 16 << 20
"""Beyond `size_max`, the map grows in these steps."""
_SMALL_STEP_BYTES_MIN: Final = 1 << 20
_SPARE_BYTES_MIN: Final = 256 << 20
"""The address space that a small step leaves free, because commits need memory too."""
_FULL_BYTES: Final = 1 << 20
"""With less free space, a file system counts as full when a commit fails."""


class Database:
    """An open LMDB environment in `folder`; `create` also creates its tables. Raises StorageError."""

    grows_in_small_steps: ClassVar[bool] = False
    """Whether a map that cannot double grows by an eighth. Like `ulimit -v`, this applies to the whole process.

    Only an embedded store sets it. A node needs the remaining address space, and its workers must follow each step.
    """

    def __init__(
        self,
        folder: Path,
        settings: LmdbSettings,
        *,
        create: bool = False,
        readonly: bool = False,
    ) -> None:
        self._folder = folder
        self._size_max = settings.size_max
        self.lock = threading.RLock()
        """Held to begin and end read transactions, and to resize the memory map.

        It is reentrant because a finalizer may read an embedded store on the thread that is resizing the map.
        """
        self.reads: set[LmdbRead] = set()
        """The open read transactions."""
        self._writing = False
        self._closed = False
        self._refuses_reads = False
        self._map_fixed = False
        """Whether the address space was too small at the last attempt to enlarge the map."""
        self.may_exceed_limit = False
        """Whether the next write transaction may grow the file beyond `size_max`."""

        self._env = open_environment(folder, settings, readonly=readonly)
        try:
            with storage_errors(f"opening the tables in {folder / DATA_NAME}"):
                if not readonly:
                    extend_short_file(self._env, folder)
                self._tables = {name: self._env.open_db(name.encode(), create=create) for name in TABLES}
                self._file = open_file(folder / DATA_NAME, os.O_RDONLY)
        except StorageError:
            self._env.close()
            raise

        self._map_bytes: int = self._env.info()["map_size"]
        self._next_map_bytes = self._map_bytes
        self._page_bytes = self._env.stat()["psize"]
        self._has_known_format = IS_SUPPORTED and settings.engine == "0.9"
        self._leaf_sizes: LeafSizes | None = None
        self.read_ahead = ReadAhead(folder / DATA_NAME)

    # ---------------------------------------------------------------- transactions

    def read(self) -> LmdbRead:
        """Begin a read transaction, and track it in `reads`."""
        with self.lock:
            if self._refuses_reads:
                raise StorageError(_CLOSED)
            if self.read_ahead.until_s:
                self.read_ahead.end_if_due()

            try:
                txn = self._env.begin()
            except lmdb.Error:  # rare: try again the slower way, which handles a resized map and dead readers
                with storage_errors("beginning a read transaction"):
                    txn = self._begin()

            read = LmdbRead(self, txn, self._tables)
            self.reads.add(read)
            return read

    def write(self, budget: Callable[[Pages], Budget]) -> LmdbWrite:
        """Begin the write transaction. `budget` computes its space budget from the current page counts."""
        with storage_errors("beginning a write transaction"):
            with self.lock:
                if self._closed:
                    raise StorageError(_CLOSED)
                if self._writing:
                    raise StorageError("lmdb: a write transaction is already open; commit or close it first")
                self._grow_if_nearly_full()
                self._writing = True

            with ExitStack() as undo:
                undo.callback(self.end_write)
                txn = self._env.begin(write=True)
                undo.callback(txn.abort)  # or `close` would wait for it for ever
                left = budget(measure(self._env, txn, self._tables.values()))
                undo.pop_all()

            return LmdbWrite(self, txn, self._tables, left)

    def end_write(self) -> None:
        self._writing = self.may_exceed_limit = False

    def commit_empty(self) -> None:
        """Commit a write transaction that leaves the data unchanged."""
        try:
            txn = self._env.begin(write=True)
            txn.put(_NO_TABLE, b"")
            txn.delete(_NO_TABLE)
            txn.commit()
        except lmdb.Error as error:
            raise self.commit_failure(error) from error

    def commit_failure(self, error: lmdb.Error) -> StorageError:
        """Convert a commit error to a StorageError. LMDB reports EIO if the file system fills up partway through."""
        with suppress(OSError):
            if error.code == errno.EIO and free_bytes(self._folder) < _FULL_BYTES:
                return StorageFull(f"lmdb: committing: the file system of {self._folder} is full; free space on it")
        return to_storage_error(error, "committing")

    def sync(self) -> None:
        with storage_errors("syncing"):
            self._env.sync(True)

    def btree(self, read: LmdbRead, table: str, head_bytes: int) -> BTreeReader | None:
        """Return a direct B-tree reader that truncates large values, or None if the file format is unsupported."""
        if not self._has_known_format:
            return None
        with storage_errors("reading"), self.lock:
            read.check_open()
            row = read.txn.get(table.encode())
        assert row is not None
        return BTreeReader(row, partial(self._read_file, read), self._page_bytes, head_bytes)

    def sum_keys(self, read: LmdbRead, leaves: list[int]) -> int | None:
        """Return the total key count of the given leaf pages, or None if the data file cannot be mapped again."""
        try:
            with self.lock:
                read.check_open()
                sizes = self._leaf_sizes
                if sizes is None or max(leaves) * self._page_bytes >= sizes.file_bytes:
                    sizes = self._leaf_sizes = LeafSizes(self._file, self._page_bytes)
            return sizes.sum_keys(leaves)
        except OSError:
            return None
        finally:
            with self.lock:  # as in `_read_file`
                read.check_open()

    def _read_file(self, read: LmdbRead, size: int, offset: int) -> bytes:
        """Read bytes of the data file for the transaction `read`. Raises StorageError if that has ended."""
        try:
            return read_at(self._file, size, offset)
        except OSError as error:
            raise StorageError(f"lmdb: reading failed: {error}") from error
        finally:
            with self.lock:  # check after the read: only an open snapshot protects its pages from reuse
                read.check_open()

    # ---------------------------------------------------------------- the map

    def was_renewed(self, read: LmdbRead, failed: Transaction[bytes]) -> bool:
        """Return whether a failed read can be retried because a map resize replaced its LMDB transaction.

        `failed` is the transaction in which the call on `read` failed.
        """
        with self.lock:
            return not read.ended and read.txn is not failed

    def _begin(self) -> Transaction[bytes]:
        """Begin a read transaction, after handling a resized map or a full table of readers. The caller holds the
        lock."""
        try:
            return self._env.begin()
        except lmdb.MapResizedError:  # the writer's process has enlarged the map
            self._remap(0)
        except lmdb.ReadersFullError:  # some slots may belong to dead processes
            self._env.reader_check()
        return self._env.begin()

    def _grow_if_nearly_full(self) -> None:
        """Double the memory map when less than a quarter of it is free.

        Snapshots of the newest commit continue in the new map. Those of older commits cannot, so they delay the
        growth. When only a sixteenth is left, they are aborted, because otherwise the writer would run out of space.
        """
        info = self._env.info()
        left = self._map_bytes - (info["last_pgno"] + 1) * self._page_bytes
        if left >= self._map_bytes // 4 or self._is_at_limit:
            return
        old_snapshots = any(read.txn.id() != info["last_txnid"] for read in self.reads)
        if old_snapshots and left >= self._map_bytes // 16:
            return
        if self.can_grow():
            self._remap(self._next_map_bytes)

    @property
    def _is_at_limit(self) -> bool:
        return 0 < self._size_max < self._map_bytes + self._page_bytes  # a map has whole pages

    @property
    def _wanted_map_bytes(self) -> int:
        if self._is_at_limit:
            return self._map_bytes + _EXCESS_STEP_BYTES
        return min(2 * self._map_bytes, self._size_max or 2 * self._map_bytes)

    def can_grow(self) -> bool:
        """Return whether the memory map can be enlarged, and choose its next size.

        Check before resizing: LMDB unmaps the old map first, and would be left with none if the new mapping failed.
        """
        if self._is_at_limit and not self.may_exceed_limit:
            return False
        self._next_map_bytes = self._largest_possible_map_bytes()
        self._map_fixed = self._next_map_bytes == self._map_bytes
        return not self._map_fixed

    def _largest_possible_map_bytes(self) -> int:
        """Return the map's wanted size, a smaller step if address space is short, or else its current size."""
        wanted_bytes = self._wanted_map_bytes
        if can_map(wanted_bytes):
            return wanted_bytes

        # Under `ulimit -v`, only the added bytes count. At least as much must stay free for the rest of the process.
        step_bytes = max(_SMALL_STEP_BYTES_MIN, self._map_bytes // 8 // self._page_bytes * self._page_bytes)
        if self.grows_in_small_steps and can_map(step_bytes + max(step_bytes, _SPARE_BYTES_MIN)):
            return min(wanted_bytes, self._map_bytes + step_bytes)
        return self._map_bytes

    def grow_and_begin(self) -> Transaction[bytes]:
        """Enlarge the map and begin a write transaction, after the previous one failed because the map was full."""
        with self.lock:
            self._remap(self._next_map_bytes)
            return self._env.begin(write=True)

    def _remap(self, size: int) -> None:
        """Resize the memory map to `size` bytes (0: the writer's size), and renew the open read transactions.

        Those on older commits are aborted. The caller holds the lock.
        """
        snapshots = {read: read.txn.id() for read in self.reads}
        # Under `ulimit -v`, this second map of the file may take the room that the larger map needs.
        self._leaf_sizes = None
        self._env.set_mapsize(size)
        self._map_bytes = self._env.info()["map_size"]
        self.read_ahead = ReadAhead(self._folder / DATA_NAME)
        for read, snapshot in snapshots.items():
            read.txn = self._env.begin()
            if read.txn.id() != snapshot:
                read.ended = "was aborted, because the memory map had to be enlarged"
                read.txn.abort()
                self.reads.discard(read)

    # ---------------------------------------------------------------- metrics

    @property
    def limit_bytes(self) -> int | None:
        """Maximum size of the data file; None if only the file system limits it."""
        # Check again, as the process may have freed memory since, and a full store gets no write that would notice.
        if self._map_fixed and not self._is_at_limit and self._largest_possible_map_bytes() == self._map_bytes:
            return self._map_bytes
        return self._size_max or None

    @property
    def reads_open(self) -> int:
        return len(self.reads)

    def pages(self) -> Pages:
        with storage_errors("reading the database size"), self.lock:
            if self._closed:
                raise StorageError(_CLOSED)
            txn = self._begin()
            try:
                return measure(self._env, txn, self._tables.values())
            finally:
                txn.abort()

    def check_readers(self) -> int:
        """Free the slots of dead readers. Returns their number."""
        with storage_errors("checking for stale readers"):
            return self._env.reader_check()

    def metrics(self) -> dict[str, int | float]:
        pages = self.pages()
        with storage_errors("reading the database statistics"):
            info = self._env.info()
            slots = self._env.readers()

        return {
            "commits": info["last_txnid"],
            "depth": pages.depth,
            "file_bytes": pages.end_bytes,
            "map_bytes": self._map_bytes,
            "page_bytes": pages.size_bytes,
            "pages_free": pages.free,
            "pages_used": pages.used,
            "readers": max(0, len(slots.splitlines()) - 1),
            "readers_max": info["max_readers"],
            "rows": pages.rows,
            "snapshots_open": self.reads_open,
        }

    # ---------------------------------------------------------------- shutdown

    def retire(self) -> None:
        """Refuse new read transactions, so that the store can be closed once `reads_open` is 0."""
        with self.lock:
            self._refuses_reads = True

    def close(self) -> None:
        """Close the store. This waits for an open write transaction, which its own thread must close."""
        with self.lock:
            if self._closed:
                return
            self._closed = self._refuses_reads = True
            for read in self.reads:
                read.ended = "was aborted, because the storage was closed"
            self.reads.clear()
            self._leaf_sizes = None
        os.close(self._file)
        self._env.close()
