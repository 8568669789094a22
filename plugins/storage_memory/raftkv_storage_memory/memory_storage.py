"""The memory storage engine: tables in dictionaries, for tests, caches and machines with slow disks.

Nothing survives the process. That is still safe with a durable log, because the node then keeps a snapshot in a
synced file and replays the log on top of it. This is also the smallest complete engine, so read it as an example:
`tables.py` holds the rows and snapshots, this file the interface around them.

Key and value sizes are limited only by RaftKV's data format. `space` reports the memory that the kernel, or the
container's limit, still allows: the node must refuse growth before the kernel kills it.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from itertools import islice
from pathlib import Path
from typing import Any, Final

from raftkv_core import BufferedWrite
from raftkv_core.errors import StorageError
from raftkv_core.interfaces.storage import ReadTransaction, Restore, Space, Storage, WriteTransaction
from raftkv_core.limits import LARGE_ROW_BYTES_MAX, LONG_TABLE_KEY_BYTES_MAX
from raftkv_core.system import IS_LINUX
from raftkv_storage_memory.tables import Lifetime, MemoryTables, Pin

__all__ = ["MemoryStorage"]

_CGROUP: Final = Path("/sys/fs/cgroup")
_UNLIMITED_BYTES: Final = 1 << 40
"""The free memory reported on macOS and Windows, which grow their swap files as needed."""
_MEMINFO: Final = Path("/proc/meminfo")


class MemoryStorage(Storage):
    """A storage in memory, without the capabilities `durable` and `shared_readers`. It has no settings and writes no
    files."""

    key_bytes_max = LONG_TABLE_KEY_BYTES_MAX
    value_bytes_max = LARGE_ROW_BYTES_MAX

    def __init__(self, directory: Path, settings: Any) -> None:
        del directory, settings  # no files and no settings
        self._lifetime = Lifetime()
        self._tables = MemoryTables(self._lifetime)
        self._restore: _MemoryRestore | None = None
        self._generation = 1

    @property
    def generation(self) -> int:
        return self._generation

    def read(self) -> ReadTransaction:
        return _MemoryRead(self._tables)

    def write(self) -> WriteTransaction:
        return _MemoryWrite(self._tables)

    def sync(self) -> None:
        """Does nothing: this engine does not declare the capability `durable`."""
        self._tables.check_open()

    def begin_restore(self) -> Restore:
        self._tables.check_open()
        if self._restore is not None:
            self._restore.discard()
        self._restore = _MemoryRestore(self)
        return self._restore

    def space(self) -> Space:
        return Space(used_bytes=self._tables.used_bytes, free_bytes=_memory_free_bytes())

    def figures(self) -> dict[str, int | float]:
        return {"rows": self._tables.row_count(), "snapshots_open": self._tables.pins_open()}

    def close(self) -> None:
        self._lifetime.ended = True
        self._tables.close()
        if self._restore is not None:
            self._restore.discard()

    def _switch(self, tables: MemoryTables) -> None:
        """Make restored `tables` the live data. The old tables stay in memory only while snapshots use them."""
        self._tables = tables
        self._restore = None
        self._generation += 1


class _MemoryRestore(Restore):
    def __init__(self, storage: MemoryStorage) -> None:
        self._storage = storage
        self._tables = MemoryTables(storage._lifetime)
        self._activated = False

    def write(self) -> WriteTransaction:
        return _MemoryWrite(self._filling())

    def read(self) -> ReadTransaction:
        return _MemoryRead(self._filling())

    def activate(self) -> None:
        tables = self._filling()
        tables.check_no_writer("activate the restored store")
        self._activated = True
        self._storage._switch(tables)

    def discard(self) -> None:
        if not self._activated:
            self._tables.close()

    def _filling(self) -> MemoryTables:
        if self._activated:
            raise StorageError("memory: this snapshot restore is already activated; write to the storage directly")
        self._tables.check_open()
        return self._tables


class _MemoryRead(ReadTransaction):
    """A snapshot: the current tables, combined with the rows that later commits replaced (see `tables.py`)."""

    __slots__ = ("_pin", "_tables")

    def __init__(self, tables: MemoryTables) -> None:
        self._tables = tables
        self._pin: Pin | None = tables.pin()

    def get(self, table: str, key: bytes) -> bytes | None:
        _check_key(key)
        return self._tables.get(table, key, self._pinned())

    def scan(
        self,
        table: str,
        start: bytes = b"",
        end: bytes | None = None,
        *,
        reverse: bool = False,
        limit: int | None = None,
    ) -> Iterator[tuple[bytes, bytes]]:
        rows = self._tables.scan(table, start, end, reverse, self._pinned)
        return rows if limit is None else islice(rows, limit)

    def close(self) -> None:
        if self._pin is not None:
            pin = self._pin
            self._pin = None
            self._tables.unpin(pin)

    def _pinned(self) -> Pin:
        if self._pin is None:
            raise StorageError("memory: this read transaction was closed: begin another")
        return self._pin


class _MemoryWrite(BufferedWrite):
    def __init__(self, tables: MemoryTables) -> None:
        tables.begin_write()
        super().__init__(
            _MemoryRead(tables),
            name="memory",
            key_bytes_max=MemoryStorage.key_bytes_max,
            value_bytes_max=MemoryStorage.value_bytes_max,
        )
        self._tables = tables

    def write_batch(self, changes: Mapping[str, Mapping[bytes, bytes | None]]) -> None:
        self._tables.apply(changes)

    def check_storage(self) -> None:
        self._tables.check_open()

    def release(self) -> None:
        self._tables.end_write()


def _check_key(key: bytes) -> None:
    if not 1 <= len(key) <= LONG_TABLE_KEY_BYTES_MAX:
        raise StorageError(f"memory: a table key must have 1 to {LONG_TABLE_KEY_BYTES_MAX} bytes, not {len(key)}")


def _memory_free_bytes() -> int:
    """Return the memory available without swapping, or the rest of the container's limit if that is less."""
    if not IS_LINUX:
        return _UNLIMITED_BYTES
    free = _machine_free_bytes()
    try:
        limit = int((_CGROUP / "memory.max").read_text())
        current = int((_CGROUP / "memory.current").read_text())
        cache = re.search(r"^inactive_file (\d+)", (_CGROUP / "memory.stat").read_text(), re.MULTILINE)
    except (OSError, ValueError):  # no such control group, or "max": no limit
        return free
    return min(free, max(0, limit - current + (int(cache[1]) if cache else 0)))


def _machine_free_bytes() -> int:
    """Return the machine's available memory. If a sandbox hides it, assume no limit: zero would refuse all puts."""
    try:
        found = re.search(r"^MemAvailable:\s+(\d+) kB", _MEMINFO.read_text(), re.MULTILINE)
    except OSError:
        found = None
    return int(found[1]) << 10 if found else _UNLIMITED_BYTES
