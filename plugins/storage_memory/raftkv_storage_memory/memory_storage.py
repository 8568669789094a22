"""The memory storage engine: tables in dictionaries, for tests, caches and machines with slow disks.

Nothing survives the process. That is still safe with a durable log, because the core then keeps a snapshot in a
synced file and replays the log on top of it. This is also the smallest complete engine, so read it as an example:
`tables.py` holds the rows and snapshots, this file the interface around them.

The limits are those of the format. `space` reports the memory that the kernel, or the container's limit, still
allows: the node must refuse growth before the kernel kills it.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Iterator
from heapq import merge
from itertools import islice
from operator import itemgetter
from pathlib import Path
from typing import Any, Final

from raftkv_core.errors import StorageError
from raftkv_core.interfaces.storage import ReadTransaction, Restore, Space, Storage, WriteTransaction
from raftkv_core.limits import LARGE_ROW_BYTES_MAX, LONG_TABLE_KEY_BYTES_MAX
from raftkv_core.system import IS_LINUX
from raftkv_storage_memory.tables import Lifetime, MemoryTables, Pin

__all__ = ["MemoryStorage"]

_CGROUP: Final = Path("/sys/fs/cgroup")
_UNLIMITED_BYTES: Final = 1 << 40
"""macOS and Windows enlarge their swap files as needed."""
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
        """Does nothing: this engine does not claim the capability `durable`."""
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
        """Replace the tables. The old ones stay in memory only while snapshots use them."""
        self._tables, self._restore = tables, None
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
            raise StorageError("memory: the restored store is active now: use the storage itself")
        self._tables.check_open()
        return self._tables


class _MemoryRead(ReadTransaction):
    """A snapshot: the current tables, combined with the rows that later commits replaced (see `memory_tables`)."""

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
            pin, self._pin = self._pin, None
            self._tables.unpin(pin)

    def _pinned(self) -> Pin:
        if self._pin is None:
            raise StorageError("memory: this read transaction was closed: begin another")
        return self._pin


class _MemoryWrite(WriteTransaction):
    """Collects changes until the commit; None marks a deleted row."""

    def __init__(self, tables: MemoryTables) -> None:
        tables.begin_write()
        self._tables = tables
        self._open = True
        self._changed: dict[str, dict[bytes, bytes | None]] = {}

    def get(self, table: str, key: bytes) -> bytes | None:
        self._check_open()
        _check_key(key)
        changed = self._changed.get(table)
        if changed is not None and key in changed:
            return changed[key]
        return self._tables.get(table, key, None)

    def scan(
        self,
        table: str,
        start: bytes = b"",
        end: bytes | None = None,
        *,
        reverse: bool = False,
        limit: int | None = None,
    ) -> Iterator[tuple[bytes, bytes]]:
        self._check_open()
        rows = self._tables.scan(table, start, end, reverse, self._newest)
        changed = self._changed.get(table)
        if changed:
            pending = sorted(
                (
                    (key, row)
                    for key, row in changed.items()
                    if row is not None and key >= start and (end is None or key < end)
                ),
                reverse=reverse,
            )
            kept = (row for row in rows if row[0] not in changed)
            rows = merge(kept, pending, key=itemgetter(0), reverse=reverse)
        return rows if limit is None else islice(rows, limit)

    def put(self, table: str, key: bytes, value: bytes) -> None:
        self.put_many(table, ((key, value),))

    def put_many(self, table: str, rows: Iterable[tuple[bytes, bytes]]) -> None:
        added = dict(rows)
        _check_keys(added)
        if added and max(map(len, added.values())) > LARGE_ROW_BYTES_MAX:
            raise StorageError(
                f"memory: a row of table {table} is longer than {LARGE_ROW_BYTES_MAX} bytes: store less"
            )
        self._rows_of(table).update(added)

    def delete(self, table: str, key: bytes) -> bool:
        there = self.get(table, key) is not None
        self._rows_of(table)[key] = None
        return there

    def delete_many(self, table: str, keys: Iterable[bytes]) -> None:
        removed: dict[bytes, bytes | None] = dict.fromkeys(keys)
        _check_keys(removed)
        self._rows_of(table).update(removed)

    def commit(self) -> None:
        self._check_open()
        try:
            self._tables.apply(self._changed)
        finally:
            self.close()

    def close(self) -> None:
        if self._open:
            self._open = False
            self._tables.end_write()

    def _rows_of(self, table: str) -> dict[bytes, bytes | None]:
        self._check_open()
        rows = self._changed.get(table)
        if rows is None:
            self._tables.check_table(table)
            rows = self._changed[table] = {}
        return rows

    def _newest(self) -> None:
        """Check that the transaction is open. It needs no pin: there is only one writer, so the newest rows do not
        change."""
        self._check_open()

    def _check_open(self) -> None:
        if not self._open:
            raise StorageError("memory: this write transaction has ended: begin another")
        self._tables.check_open()


def _check_key(key: bytes) -> None:
    if not 1 <= len(key) <= LONG_TABLE_KEY_BYTES_MAX:
        raise StorageError(f"memory: a table key must have 1 to {LONG_TABLE_KEY_BYTES_MAX} bytes, not {len(key)}")


def _check_keys(keys: Collection[bytes]) -> None:
    if keys and not 1 <= min(map(len, keys)) <= max(map(len, keys)) <= LONG_TABLE_KEY_BYTES_MAX:
        for key in keys:
            _check_key(key)


def _memory_free_bytes() -> int:
    """Return the memory available without swapping, or the rest of the container's limit if that is less."""
    if not IS_LINUX:
        return _UNLIMITED_BYTES
    found = re.search(r"^MemAvailable:\s+(\d+) kB", _MEMINFO.read_text(), re.MULTILINE)
    free = int(found[1]) << 10 if found else 0
    try:
        limit = int((_CGROUP / "memory.max").read_text())
        current = int((_CGROUP / "memory.current").read_text())
        cache = re.search(r"^inactive_file (\d+)", (_CGROUP / "memory.stat").read_text(), re.MULTILINE)
    except (OSError, ValueError):  # no such control group, or "max": no limit
        return free
    return min(free, max(0, limit - current + (int(cache[1]) if cache else 0)))
