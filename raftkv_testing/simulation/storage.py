"""A durable storage in memory that can lose power, for fully simulated nodes.

    medium = StoreMedium(commits_at_risk=1)         # the disk, which outlives the node's process
    storage = SimulatedStorage(medium)              # for one process; `durable`, like an engine with files
    medium.kill()                                   # kill -9: all commits survive
    medium.power_loss(random.Random(seed))          # only some of the unsynced commits survive, oldest first
    medium.failing = True                           # the next commit or sync raises StorageError

Rows live in the memory engine. The medium holds the synced state and, in order, the unsynced commits. A store that
was installed from a stream survives completely or not at all.
"""

from __future__ import annotations

import random
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from raftkv_storage_memory.memory_storage import MemoryStorage, _MemoryRestore, _MemoryWrite

from raftkv_core.errors import StorageError
from raftkv_core.interfaces.storage import TABLES, Restore, Space, WriteTransaction

__all__ = ["SimulatedStorage", "StoreMedium"]

CAPACITY_BYTES: Final = 1 << 40

_Changes = Mapping[str, Mapping[bytes, "bytes | None"]]


class StoreMedium:
    """The disk under a `SimulatedStorage`."""

    def __init__(self, *, commits_at_risk: int | None = None) -> None:
        self.commits_at_risk = commits_at_risk
        """See `Storage.commits_at_risk`."""
        self.failing = False
        """The next commit or sync fails, once."""
        self.life = 0
        self.generation = 1
        self._synced: dict[str, dict[bytes, bytes]] = {name: {} for name in TABLES}
        self._unsynced: list[_Changes] = []

    def kill(self) -> None:
        """Simulate a process crash without a power loss."""
        self.life += 1
        self.failing = False

    def power_loss(self, choice: random.Random | None = None) -> None:
        """Simulate a power loss. `choice` determines how many of the unsynced commits survive."""
        self.kill()
        kept = 0 if choice is None else choice.randint(0, len(self._unsynced))
        self._settle(kept)
        self._unsynced.clear()

    def commit(self, changes: _Changes) -> None:
        self._check("commit")
        self._unsynced.append({name: dict(rows) for name, rows in changes.items()})
        if self.commits_at_risk is not None:
            self._settle(max(0, len(self._unsynced) - self.commits_at_risk))

    def sync(self) -> None:
        self._check("sync")
        self._settle(len(self._unsynced))

    def replace(self, rows: dict[str, dict[bytes, bytes]]) -> None:
        """Replace all data on the disk with `rows`, which count as synced, and increment the store's generation."""
        self._synced = rows
        self._unsynced = []
        self.generation += 1

    def rows(self) -> dict[str, dict[bytes, bytes]]:
        """Return the rows that a new process would see."""
        rows = {name: dict(table) for name, table in self._synced.items()}
        for changes in self._unsynced:
            _apply(rows, changes)
        return rows

    def _settle(self, commits: int) -> None:
        for changes in self._unsynced[:commits]:
            _apply(self._synced, changes)
        del self._unsynced[:commits]

    def _check(self, what: str) -> None:
        if self.failing:
            self.failing = False
            raise StorageError(f"simulated fault: the storage's {what} failed")


def _apply(rows: dict[str, dict[bytes, bytes]], changes: _Changes) -> None:
    for name, changed in changes.items():
        table = rows[name]
        for key, row in changed.items():
            if row is None:
                table.pop(key, None)
            else:
                table[key] = row


class SimulatedStorage(MemoryStorage):
    """A storage on a `StoreMedium`, for one process. Everything runs in one thread."""

    def __init__(self, medium: StoreMedium) -> None:
        super().__init__(Path(), None)
        self.commits_at_risk = medium.commits_at_risk
        self.medium = medium
        self._life_number = medium.life
        self._generation = medium.generation
        self._tables.apply(medium.rows())

    def write(self) -> WriteTransaction:
        return _SimulatedWrite(self)

    def sync(self) -> None:
        super().sync()
        self.check_alive()
        self.medium.sync()

    def begin_restore(self) -> Restore:
        self.check_alive()
        super().begin_restore()
        self._restore = restore = _SimulatedRestore(self)
        return restore

    def space(self) -> Space:
        used = self._tables.used_bytes
        return Space(used_bytes=used, free_bytes=CAPACITY_BYTES - used)

    def check_alive(self) -> None:
        if self._life_number != self.medium.life:
            raise RuntimeError("the storage was opened before the simulated crash; open it again")


class _SimulatedWrite(_MemoryWrite):
    def __init__(self, storage: SimulatedStorage) -> None:
        super().__init__(storage._tables)
        self._storage = storage

    def write_batch(self, changes: _Changes) -> None:
        self._storage.check_alive()
        self._storage.medium.commit(changes)
        super().write_batch(changes)


class _SimulatedRestore(_MemoryRestore):
    def __init__(self, storage: SimulatedStorage) -> None:
        super().__init__(storage)
        self._simulated = storage

    def activate(self) -> None:
        self._simulated.check_alive()
        rows = self._tables.rows()
        super().activate()
        self._simulated.medium.replace(rows)
