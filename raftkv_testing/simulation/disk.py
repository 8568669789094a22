"""A simulated disk with every legal behaviour, for tests of the log and for simulated nodes.

```python
disk, executor = SimDisk(), SteppedExecutor()
log = DurableLog(Path("/log"), disk=disk, executor=executor, on_failed=print)
log.append(entries)
executor.step()                          # one piece of the log's work, in this thread
disk.crash_at = disk.calls + 3           # or: crash during an operation
...
disk.power_loss(random.Random(seed))     # synced data stays; random parts of the rest survive
log = DurableLog(Path("/log"), disk=disk, executor=SteppedExecutor(), on_failed=print)
```
After a power loss, `SimDisk` keeps any part of the unsynced data, in any order, possibly with one torn sector, and
loses names in directories that were not synced. It can also fail, fill up, and crash at each call. All randomness
comes from the given `random.Random`, so a seed or Hypothesis (`st.randoms()`) reproduces it. To simulate a disk that
hangs, do not step the `SteppedExecutor`.
"""

from __future__ import annotations

import errno
import itertools
import os
import random
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, Literal, NamedTuple

from raftkv_server.wal.disk import DiskFile
from raftkv_testing.simulation.executor import SimulatedCrash, SteppedExecutor

__all__ = ["Operation", "SimDisk", "SimulatedCrash", "SteppedExecutor"]

Operation = Literal["open", "read", "write", "allocate", "sync", "rename", "remove", "sync_directory"]

SECTOR_BYTES: Final = 512
"""The unit that a disk writes atomically, unless the sector is torn."""


class _Write(NamedTuple):
    offset: int
    data: bytes


@dataclass(eq=False)
class _Node:
    """A simulated inode: the content that processes see, the durable content, and the unsynced writes."""

    seen: bytearray = field(default_factory=bytearray)
    durable: bytearray = field(default_factory=bytearray)
    unsynced: list[_Write] = field(default_factory=list)

    def write(self, write: _Write) -> None:
        _apply(self.seen, write)
        self.unsynced.append(write)

    def sync(self) -> None:
        for write in self.unsynced:
            _apply(self.durable, write)
        self.unsynced.clear()

    def lose_power(self, choice: random.Random | None) -> None:
        """Lose this file's unsynced writes: all of them, or with `choice` a random share of their sectors."""
        if choice is not None:
            self._keep_some_unsynced_sectors(choice)
        self.unsynced.clear()
        self.seen = bytearray(self.durable)

    def _keep_some_unsynced_sectors(self, choice: random.Random) -> None:
        """Make none, about half, or all of the unsynced sectors durable. Half the time, one is torn."""
        sectors = [sector for write in self.unsynced for sector in _sectors(write)]
        torn_index = choice.randrange(len(sectors)) if sectors and choice.random() < 0.5 else None
        surviving_share = choice.choice((0.0, 0.5, 1.0))
        for index, sector in enumerate(sectors):
            if index == torn_index:
                first_third = sector.data[: len(sector.data) // 3]
                _apply(self.durable, sector._replace(data=first_third))
            elif surviving_share == 1.0 or (surviving_share and choice.random() < surviving_share):
                _apply(self.durable, sector)


def _apply(data: bytearray, write: _Write) -> None:
    end = write.offset + len(write.data)
    if len(data) < end:
        data.extend(bytes(end - len(data)))
    data[write.offset : end] = write.data


def _sectors(write: _Write) -> list[_Write]:
    """Split a write at the file's sector boundaries."""
    end = write.offset + len(write.data)
    first = write.offset - write.offset % SECTOR_BYTES
    edges = [write.offset, *range(first + SECTOR_BYTES, end, SECTOR_BYTES), end]
    return [
        _Write(start, write.data[start - write.offset : stop - write.offset])
        for start, stop in itertools.pairwise(edges)
    ]


class _NameChange(NamedTuple):
    """A change of directory entries: renames the file `node`, creates it (`old` None) or unlinks it (`new` None)."""

    old: Path | None
    new: Path | None
    node: _Node

    def apply(self, names: dict[Path, _Node]) -> None:
        if self.old is not None:
            names.pop(self.old, None)
        if self.new is not None:
            names[self.new] = self.node


class _SimFile:
    def __init__(self, disk: SimDisk, path: Path, node: _Node) -> None:
        self._disk = disk
        self._path = path
        self._node = node
        self._life = disk.life

    def size(self) -> int:
        return len(self._node.seen)

    def written(self) -> int:
        return 0

    def read(self, offset: int, size: int) -> bytes:
        self._begin("read")
        with memoryview(self._node.seen) as seen:
            return bytes(seen[offset : offset + size])

    def write(self, offset: int, data: bytes | bytearray, *, sync: bool) -> None:
        self._begin("write")
        self._disk.take_room(offset + len(data) - self.size())
        self._node.write(_Write(offset, bytes(data)))
        self._disk.point()
        if sync:
            self.sync()

    def allocate(self, size: int) -> None:
        self._begin("allocate")
        if size > self.size():
            self._disk.take_room(size - self.size())
            self._node.write(_Write(self.size(), bytes(size - self.size())))
        self._disk.point()

    def sync(self) -> None:
        try:
            self._begin("sync")
        except OSError:
            # Like Linux, treat the pages as clean after a failed sync, so that a second sync does nothing.
            self._node.unsynced.clear()
            raise
        self._node.sync()
        self._disk.point()

    def close(self) -> None:
        pass

    def _begin(self, operation: Operation) -> None:
        if self._life != self._disk.life:
            raise RuntimeError(f"{self._path} was opened before the simulated crash; open it again")
        self._disk.begin(operation, self._path)


class SimDisk:
    """An in-memory `raftkv_server.wal.disk.Disk` that can fail, fill up and lose power. Not thread-safe."""

    def __init__(self, *, capacity_bytes: int | None = None) -> None:
        self.capacity_bytes = capacity_bytes
        """Maximum total size of all files; None for no limit."""
        self.on_call: Callable[[Operation, Path], None] = lambda *_: None
        """Called before each operation, to simulate concurrent events."""
        self.calls = 0
        """Number of possible crash points so far: before and after each change and each sync."""
        self.crash_at: int | None = None
        """The value of `calls` at which `SimulatedCrash` is raised."""
        self.on_crash: Callable[[], None] = lambda: None
        """Called at the crash, to stop everything that runs on the machine."""
        self.done: Counter[Operation] = Counter()
        """How often each operation was started."""
        self.life = 0
        self._down = False
        self._failures: dict[Operation, int] = {}
        self._directories: set[Path] = set()
        self._seen: dict[Path, _Node] = {}
        self._durable: dict[Path, _Node] = {}
        self._unsynced: list[_NameChange] = []

    # the interface for the log

    def make_directory(self, path: Path) -> None:
        self._directories.update((path, *path.parents))

    def names(self, directory: Path) -> list[str]:
        if directory not in self._directories:
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), str(directory))
        return sorted(path.name for path in self._seen if path.parent == directory)

    def open(self, path: Path, *, create: bool = False) -> DiskFile:
        self.begin("open", path)
        if create:
            self._change(_NameChange(None, path, _Node()))
            self.point()
        return _SimFile(self, path, self._node(path))

    def rename(self, old: Path, new: Path) -> None:
        self.begin("rename", old)
        self._change(_NameChange(old, new, self._node(old)))
        self.point()

    def remove(self, path: Path) -> None:
        self.begin("remove", path)
        if path in self._seen:
            self._change(_NameChange(path, None, self._seen[path]))
        self.point()

    def sync_directory(self, path: Path) -> None:
        self.begin("sync_directory", path)
        for change in self._unsynced:
            change.apply(self._durable)
        self._unsynced.clear()
        self.point()

    # controls for tests and simulations

    def fail(self, operation: Operation, times: int = 1) -> None:
        """Make the next `times` calls of an operation fail with EIO. A failed sync also loses the data to be
        synced."""
        self._failures[operation] = times

    def kill(self) -> None:
        """Simulate a process crash without a power loss: no data is lost, and unsynced data stays unsynced."""
        self._restart()

    def power_loss(self, choice: random.Random | None = None) -> None:
        """Restart the machine: unsynced data is lost, except for parts that `choice` selects."""
        for change in self._unsynced:
            if choice is not None and choice.random() < 0.5:
                change.apply(self._durable)
        self._unsynced.clear()
        self._seen = dict(self._durable)
        for node in self._seen.values():
            node.lose_power(choice)
        self._restart()

    def damage(self, path: Path, offset: int, data: bytes | None = None) -> None:
        """Overwrite durable data; by default, flip a bit of the byte at `offset`."""
        node = self._node(path)
        change = bytes([node.durable[offset] ^ 1]) if data is None else data
        for content in (node.durable, node.seen):
            _apply(content, _Write(offset, change))

    def content(self, path: Path) -> bytes:
        """Return the content that a process would read."""
        return bytes(self._node(path).seen)

    # used by the files

    def begin(self, operation: Operation, path: Path) -> None:
        """Count a disk operation that is about to run, and raise the crash or I/O error that was injected for it."""
        self._check_up()
        self.on_call(operation, path)
        self.done[operation] += 1
        if operation not in ("read", "open"):
            self.point()
        if self._failures.get(operation, 0):
            self._failures[operation] -= 1
            raise OSError(errno.EIO, os.strerror(errno.EIO), str(path))

    def point(self) -> None:
        """Count a point at which the machine could crash; raise SimulatedCrash if its number is `crash_at`."""
        self._check_up()
        crashes = self.calls == self.crash_at
        self.calls += 1
        if crashes:
            self._down = True
            self.on_crash()
            raise SimulatedCrash

    def take_room(self, growth: int) -> None:
        if self.capacity_bytes is None or growth <= 0:
            return
        used = sum(len(node.seen) for node in self._seen.values())
        if used + growth > self.capacity_bytes:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    def _check_up(self) -> None:
        if self._down:
            raise SimulatedCrash

    def _restart(self) -> None:
        self._down = False
        self.crash_at = None
        self._failures.clear()
        self.life += 1

    def _node(self, path: Path) -> _Node:
        node = self._seen.get(path)
        if node is None:
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), str(path))
        return node

    def _change(self, change: _NameChange) -> None:
        change.apply(self._seen)
        self._unsynced.append(change)
