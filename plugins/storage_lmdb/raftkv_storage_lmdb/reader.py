"""Read-only access to the store, for processes other than the node.

The readers of a process share an environment, because LMDB cannot open a file twice in one process. A worker has
several when it reopens the store while one of its threads still reads: it may get the same generation again.
"""

from __future__ import annotations

import os
import threading
from pathlib import Path
from typing import Final

from raftkv_core.errors import StorageDamaged, StorageError
from raftkv_core.generations import HeldGeneration
from raftkv_core.interfaces.storage import ReadTransaction, StorageReader
from raftkv_storage_lmdb.database import Database
from raftkv_storage_lmdb.environment import DATA_NAME, LOCK_NAME, storage_errors
from raftkv_storage_lmdb.plugin import LmdbSettings

__all__ = ["LmdbReader"]

_Key = tuple[int, int, int]

_lock = threading.Lock()
_open: dict[_Key, tuple[Database, int]] = {}
"""The open stores with their number of readers, by process id and data file. A forked child must not use its
parent's."""


class LmdbReader(StorageReader):
    """Read-only access to the store from a worker process. It stays on one `generation`, even after a restore.

    It only writes to its slots in LMDB's table of readers (`lock.mdb`).
    """

    def __init__(self, directory: Path, settings: LmdbSettings) -> None:
        """Pin the current generation, and open its database or share the one that this process has open."""
        self._held = HeldGeneration(directory, name="lmdb", engine=settings.engine)
        self.generation: Final = self._held.number
        folder = self._held.folder
        try:
            for name in (LOCK_NAME, DATA_NAME):
                if not (folder / name).exists():  # otherwise LMDB would create it
                    raise StorageDamaged(
                        f"lmdb: {folder / name} is missing, so the store is damaged; replace this node"
                    )
            with storage_errors(f"opening {folder}"), _lock:
                found = (folder / DATA_NAME).stat()
                self._key: _Key = (os.getpid(), found.st_dev, found.st_ino)
                database, users = _open.get(self._key) or (Database(folder, settings, readonly=True), 0)
                _open[self._key] = database, users + 1
        except StorageError:
            self._held.close()
            raise

        self._database: Database | None = database

    def read(self) -> ReadTransaction:
        database = self._database
        if database is None:
            raise StorageError("lmdb: this reader was closed; open a new one")
        return database.read()

    def close(self) -> None:
        """Close the reader. Its transactions end when this process has closed all readers of the generation."""
        with _lock:
            if self._database is not None:
                self._database = None
                database, users = _open.pop(self._key)
                if users > 1:
                    _open[self._key] = database, users - 1
                else:
                    database.close()
        self._held.close()
