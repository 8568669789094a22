"""Opens the configured storage, and makes one that is not `durable` survive power loss.

A storage that is not durable is written completely, as a snapshot, to a synced file: after a certain growth of the
log, and at a clean stop. The file's position counts as *durable*, so the log keeps everything above it. A start loads
the file and replays the log. A large state is written only after the log has grown by its size, so this costs at most
about as much as the log itself. While space is low, the file is written as soon as that frees space.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

from raftkv_core import system
from raftkv_core._util.files import sync
from raftkv_core.config import Config
from raftkv_core.config.checks import is_storage_durable
from raftkv_core.errors import StorageDamaged, StorageFull, StreamInvalid
from raftkv_core.interfaces.consensus import Position
from raftkv_core.interfaces.storage import Storage
from raftkv_core.registry import Registry
from raftkv_server._util.paced_writer import PacedWriter
from raftkv_server.fsm.size_limits import held_by
from raftkv_server.fsm.snapshots.snapshot import SnapshotHeader, SnapshotSource, install, read_header, read_rows
from raftkv_server.fsm.storage.checksums import CheckedStorage
from raftkv_server.node.plugin_errors import PluginErrorReporter
from raftkv_server.process.datadir import DataDirectory
from raftkv_server.wal.segments import is_full

__all__ = ["FILE_NAME", "SnapshotFile", "chunks_of", "make_storage"]

EVERY_LOG_BYTES: Final = 64 << 20
FREED_BYTES_MIN: Final = 16 << 20
"""Space that writing the file must free while space is low: the log and the old file, less the new file."""
FILE_NAME: Final = "state.stream"
_READ_BYTES: Final = 1 << 20


def make_storage(
    config: Config, registry: Registry, data: DataDirectory, logger: Any = None
) -> tuple[CheckedStorage, SnapshotFile | None]:
    """Open the configured storage. A storage that is not `durable` comes with a snapshot file, which is not loaded
    yet.

    Raises StorageError, PluginError or OSError.
    """
    plugin = registry.storage(config.storage.name)
    settings = registry.settings(plugin, config.storage.settings)
    durable = is_storage_durable(config, registry)
    make = registry.load(plugin)
    with PluginErrorReporter.of(plugin, registry, logger).as_plugin_error("__init__", sure=True):
        storage = CheckedStorage(make(data.storage, settings))
    return storage, None if durable else SnapshotFile(data.streams, storage)


class SnapshotFile:
    """Persists a non-durable storage engine's data in one snapshot file, which each write replaces as a whole."""

    is_space_low = False
    """Space is low: write the file as soon as that frees enough."""

    def __init__(self, directory: Path, storage: Storage) -> None:
        self._path = directory / FILE_NAME
        self._storage = storage
        self._length_bytes = 0

    def exists(self) -> bool:
        return self._path.exists()

    def read_header(self) -> SnapshotHeader:
        """Return the file's header, or a header of zeros if there is no file. Raises StreamInvalid."""
        if not self.exists():
            return SnapshotHeader(b"", b"", Position(0, 0), 0, 0, 0)
        return read_header(next(chunks_of(self._path), b""))

    def remove(self) -> None:
        """Sync the storage, and then remove the file durably."""
        self._storage.sync()
        self._path.unlink(missing_ok=True)
        sync(self._path.parent)

    def load(self) -> Position:
        """Replace the store by the file, if there is one. Call `select_store` first. Blocks. Raises StorageError."""
        self._temporary.unlink(missing_ok=True)
        if not self._path.exists():
            return Position(0, 0)

        sync(self._path.parent)  # a killed process may have left its rename unsynced, and the log will rely on it
        restore = self._storage.begin_restore()
        try:
            meta = install(chunks_of(self._path), restore, held_sizes=held_by(self._storage))
        except StreamInvalid as error:
            restore.discard()
            raise StorageDamaged(f"{self._path}: {error}") from error

        restore.activate()
        self._length_bytes = self._path.stat().st_size
        return meta.state.position

    def verify(self) -> Iterator[bool]:
        """Check the snapshot file for corruption, if it exists, yielding True after each batch of rows.

        Blocks. Raises StreamInvalid or OSError.
        """
        if self._length_bytes:
            yield from (True for _rows in read_rows(chunks_of(self._path)))

    def due(self, log_bytes: int) -> bool:
        """Return whether to rewrite the snapshot file, after the log has grown by `log_bytes` since the last."""
        if self.is_space_low:
            return log_bytes + self._length_bytes - self.needed_bytes() >= FREED_BYTES_MIN
        return log_bytes >= max(EVERY_LOG_BYTES, self._length_bytes)

    def needed_bytes(self) -> int:
        """Return the free disk space needed to write the next snapshot file.

        That is the new file's whole size, because the old file is removed only afterwards.
        """
        with self._storage.read() as txn:
            return SnapshotSource(txn).length_bytes

    async def keep(self) -> Position:
        """Save the store durably to the snapshot file, and return the log position that the file covers.

        Runs `write` in a thread, so that the event loop is not blocked.
        """
        return await asyncio.get_running_loop().run_in_executor(None, self.write)

    def write(self) -> Position:
        """Write the state now visible in storage to the file, durably.

        Returns its position. Blocks, so do not call it on the event loop.

        Raises StorageFull, leaving the old file intact, or OSError.
        """
        with self._storage.read() as txn:
            source = SnapshotSource(txn)
            try:
                self._write_temporary(source)
            except OSError as error:
                self._temporary.unlink(missing_ok=True)
                if is_full(error):
                    raise StorageFull(f"not enough space to write {self._path}; free some space") from error
                raise

        self._temporary.replace(self._path)
        sync(self._path.parent)
        self._length_bytes = source.length_bytes
        return source.label

    def _write_temporary(self, source: SnapshotSource) -> None:
        descriptor = system.open_file(self._temporary, os.O_WRONLY | os.O_CREAT | os.O_TRUNC)
        with os.fdopen(descriptor, "wb", buffering=0) as file:
            # reserves all of the space, or fails before any write
            system.allocate(descriptor, 0, source.length_bytes)
            writer = PacedWriter(file)
            for chunk in source.chunks():
                writer.write(chunk)
            system.sync_file(descriptor)

    @property
    def _temporary(self) -> Path:
        return self._path.with_name(FILE_NAME + ".new")


def chunks_of(path: Path) -> Iterator[bytes]:
    """Yield the content of a file."""
    with path.open("rb") as file:
        while chunk := file.read(_READ_BYTES):
            yield chunk
