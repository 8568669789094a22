"""The storage engine `lmdb`: `LmdbStorage` for the node, `LmdbReader` for other processes.

After a crash
- If the process dies (kill -9, out of memory), every commit that returned is kept by the operating system.
- If the power fails with `metasync = true`, the same holds. A commit is one sync of the data, and one synced write of
  the page that points to the newest commit.
- If the power fails with `metasync = false` (the default), the newest commit that returned may be missing. The page
  that points to it is written without a sync, and reaches the disk at the latest with the next commit's sync. Until
  then, pages that the previous commit needs are not reused, so the store is intact either way. The log replays what
  is missing, because it is never trimmed past what the storage holds durably.
- After `sync()`, no earlier commit can be lost, in either mode.
- A commit that fails halfway has no effect, because the page that would point to it was not written.

Only one thread writes. Any number of threads and processes may read. Each read transaction keeps the pages of its
snapshot, so the file grows if one stays open during writes.
"""

from __future__ import annotations

import threading
from contextlib import suppress
from pathlib import Path

from raftkv_core.errors import StorageError, StorageFull
from raftkv_core.generations import Generations, free_bytes
from raftkv_core.interfaces.storage import (
    ReadTransaction,
    Restore,
    Space,
    Storage,
    WriteTransaction,
)
from raftkv_core.limits import LARGE_ROW_BYTES_MAX, LONG_TABLE_KEY_BYTES_MAX
from raftkv_storage_lmdb.database import Database
from raftkv_storage_lmdb.environment import storage_errors
from raftkv_storage_lmdb.plugin import LmdbSettings
from raftkv_storage_lmdb.reader import LmdbReader
from raftkv_storage_lmdb.space import (
    HEADROOM_BYTES,
    Budget,
    Pages,
    Reserve,
)

__all__ = ["LmdbReader", "LmdbStorage"]


class LmdbStorage(Storage):
    """The read-write LMDB storage engine of the node process. See the module docstring for crash guarantees."""

    key_bytes_max = LONG_TABLE_KEY_BYTES_MAX
    value_bytes_max = LARGE_ROW_BYTES_MAX

    def __init__(self, directory: Path, settings: LmdbSettings) -> None:
        self._switch_lock = threading.Lock()
        """Keeps `activate` from replacing the database while another thread measures it."""
        self.commits_at_risk = 0 if settings.metasync else 1
        self._directory = directory
        self._settings = settings
        self._restore: _LmdbRestore | None = None
        self._retired: list[Database] = []
        self._synced = False
        with storage_errors(f"opening {directory}"):
            self._generations = Generations(directory, name="lmdb", engine=settings.engine)
            self._database = Database(self._generations.open(self._create), settings)
            self._reserve = Reserve(directory / "reserve", settings.reserve_bytes)
            self._reserve.hold()

    def _create(self, folder: Path) -> None:
        Database(folder, self._settings, create=True).close()

    @classmethod
    def open_reader(cls, directory: Path, settings: LmdbSettings) -> LmdbReader:
        return LmdbReader(directory, settings)

    @property
    def generation(self) -> int:
        return self._generations.number

    # ---------------------------------------------------------------- transactions

    def read(self) -> ReadTransaction:
        while True:
            database = self._database
            try:
                return database.read()
            except StorageError:
                if database is self._database:  # otherwise another thread has just activated a new one
                    raise

    def write(self) -> WriteTransaction:
        self._close_retired()
        return self._database.write(self._write_budget)

    def sync(self) -> None:
        """Make all commits durable.

        The first call also makes an empty commit. The operating system may treat pages that an earlier process failed
        to sync as already written, so a sync alone might not write them to the disk.
        """
        if not self._synced:
            with suppress(StorageFull):  # the next commit does the same, and nothing relies on it before
                self._database.commit_empty()
            self._synced = True
        self._database.sync()

    # ---------------------------------------------------------------- restore

    def begin_restore(self) -> Restore:
        if self._restore is not None:
            self._restore.discard()
        self._restore = _LmdbRestore(self)
        return self._restore

    # ---------------------------------------------------------------- space

    def space(self) -> Space:
        """Return the store's used and free bytes. The disk space reserved for emergencies does not count as free.

        The reserve file already reduces the file system's free space; here it is also subtracted from the store's own
        size limit.
        """
        with self._switch_lock:
            pages = self._database.pages()
        free = pages.free_bytes + self._growth_bytes(pages)
        limit = self._database.limit_bytes or 0
        held = self._reserve.size_bytes if self._reserve.held else 0
        if limit:
            free = min(free, max(0, limit - pages.used * pages.size_bytes - held))
        return Space(pages.used * pages.size_bytes, free, held, limit, pages.end_bytes, pages.size_bytes)

    def release_reserve(self) -> None:
        """Free the reserved disk space.

        Then commit once more, because LMDB only reuses pages freed by earlier commits.
        """
        with storage_errors("releasing the reserved disk space"):
            self._reserve.release()
        with suppress(StorageFull):
            self._database.commit_empty()

    def exceed_limit(self) -> None:
        self._database.may_exceed_limit = True

    def restore_reserve(self) -> None:
        with storage_errors("reserving disk space"):
            self._reserve.hold()

    def _growth_bytes(self, pages: Pages, for_others_bytes: int = 0) -> int:
        """Return how many bytes the data file can grow while leaving `for_others_bytes` of the file system free."""
        growth = max(0, free_bytes(self._directory) - for_others_bytes)
        limit = self._database.limit_bytes
        return growth if limit is None else min(growth, max(0, limit - pages.end_bytes))

    def _write_budget(self, pages: Pages) -> Budget:
        free = pages.free_bytes + self._growth_bytes(pages)
        keeps_reserve = self._reserve.held and not self._database.may_exceed_limit
        put_bytes = free - self._reserve.size_bytes if keeps_reserve else None
        return pages.budget(put_bytes, self._growth_bytes(pages, HEADROOM_BYTES))

    # ---------------------------------------------------------------- lifecycle

    def maintain(self) -> None:
        self._close_retired()
        self._generations.tidy()
        self._database.check_readers()

    def figures(self) -> dict[str, int | float]:
        with self._switch_lock:
            metrics = self._database.metrics()
        return {
            **metrics,
            "generation": self.generation,
            "generations_retired": len(self._retired),
            "reserve_bytes": self._reserve.size_bytes if self._reserve.held else 0,
        }

    def close(self) -> None:
        if self._restore is not None:
            self._restore.discard()
        for database in [*self._retired, self._database]:
            database.close()
        self._retired.clear()

    def _close_retired(self) -> None:
        """Close replaced environments that have no more readers.

        The writer does this, because freeing a large file takes time.
        """
        for database in self._retired.copy():
            if not database.reads_open:
                database.close()
                self._retired.remove(database)


class _LmdbRestore(Restore):
    """A restore in progress. Nothing uses it before `activate`, but its commits are synced all the same: one sync of
    gigabytes at the end would stall the log's syncs on that disk."""

    def __init__(self, storage: LmdbStorage) -> None:
        self._storage = storage
        folder = storage._generations.begin()
        self._database: Database | None = Database(folder, storage._settings, create=True)

    def write(self) -> WriteTransaction:
        return self._require_database().write(self._storage._write_budget)

    def read(self) -> ReadTransaction:
        return self._require_database().read()

    def activate(self) -> None:
        """Make the restored store the live one. The old store is closed once its last reader has finished."""
        storage = self._storage
        self._require_database().close()
        live = Database(storage._generations.finish(), storage._settings)
        storage._generations.switch()
        storage._retired.append(storage._database)
        with storage._switch_lock:
            storage._database = live
            storage._restore = None
            self._database = None

        storage._retired[-1].retire()
        storage._generations.tidy()
        storage._close_retired()

    def discard(self) -> None:
        if self._database is not None:
            self._database.close()
            self._database = self._storage._restore = None
            self._storage._generations.discard()

    def _require_database(self) -> Database:
        if self._database is None:
            raise StorageError("lmdb: this snapshot restore was already activated or discarded; begin a new one")
        return self._database
