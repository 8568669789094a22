"""A durable log on a simulated disk, stepped by hand, which can crash and be reopened."""

from __future__ import annotations

import itertools
import random
from pathlib import Path
from typing import Any

from raftkv_core.interfaces.consensus import Entry, EntryKind
from raftkv_server.wal import DurableLog
from raftkv_testing.simulation.disk import SimDisk
from raftkv_testing.simulation.executor import SteppedExecutor

__all__ = ["SimulatedLog", "entries"]


def entries(first: int, *terms: int, size: int = 10) -> list[Entry]:
    """Return one entry per term, starting at index `first`, each with different data of `size` bytes."""
    return [
        Entry(index, term, EntryKind.COMMAND, (b"%d/%d " % (index, term) * (size // 3 + 1))[:size])
        for index, term in enumerate(terms, first)
    ]


class SimulatedLog:
    """A `DurableLog` on a simulated disk, opened at construction. `options` are passed to it on every open."""

    directory = Path("/data/log")

    def __init__(self, disk: SimDisk | None = None, *, segment_bytes: int = 16 << 10, **options: Any) -> None:
        self.disk = SimDisk() if disk is None else disk
        self.options: dict[str, Any] = {"segment_bytes": segment_bytes, "cache_bytes": 4096, **options}
        self.executor: SteppedExecutor
        self.log: DurableLog
        self.synced: list[int] = []
        """Arguments of all calls of `on_synced` since the log was opened."""
        self.failures: list[str] = []
        """Arguments of all calls of `on_failed` since the log was opened."""
        self._ids = itertools.count(1)
        self.open()

    def open(self) -> None:
        """Open the log as a new process would."""
        self.executor = SteppedExecutor()
        self.synced = []
        self.failures = []
        self.log = DurableLog(
            self.directory,
            disk=self.disk,
            executor=self.executor,
            on_synced=self.synced.append,
            on_failed=self.failures.append,
            random_bytes=lambda size: next(self._ids).to_bytes(size, "little"),
            **self.options,
        )

    def kill(self) -> None:
        """End the process and reopen the log."""
        self.disk.kill()
        self.open()

    def power_loss(self, choice: random.Random | None = None) -> None:
        """Cut the power and reopen the log."""
        self.disk.power_loss(choice)
        self.open()

    def append(self, *terms: int, size: int = 10) -> list[Entry]:
        """Append an entry of `size` bytes for each of `terms`, and return the entries without waiting for a sync."""
        new = entries(self.log.last_index + 1, *terms, size=size)
        self.log.append(new)
        return new

    def append_synced(self, *terms: int, size: int = 10) -> list[Entry]:
        """Append an entry of `size` bytes for each of `terms`, and run the log's jobs until they are synced."""
        new = self.append(*terms, size=size)
        self.executor.run()
        return new

    def all_entries(self) -> list[Entry]:
        return self.log.read(self.log.first_index, 1 << 40)

    def segment_paths(self) -> list[Path]:
        """Return the existing segment files in ascending order."""
        names = self.disk.names(self.directory)
        return [self.directory / name for name in names if name.endswith(".segment")]
