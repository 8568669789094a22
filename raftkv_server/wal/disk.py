"""The file and thread operations that the log needs.

The log uses files, threads, timers and the clock only through `Disk` and `SyncExecutor`. With `SimDisk` and
`SteppedExecutor` of `raftkv_testing`, everything runs in one thread, in a chosen order, and can crash at any
point.
"""

from __future__ import annotations

import asyncio
import errno
import mmap
import os
import queue
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final, Protocol

from raftkv_core import system
from raftkv_core._util.files import sync
from raftkv_server._util.store_threads import StoreThread

__all__ = ["Disk", "DiskFile", "RealDisk", "SyncExecutor", "ThreadExecutor", "Timer"]


_DIRECT_ALIGN: Final = 4096
"""Alignment of offsets and sizes; no disk has larger blocks."""
_DIRECT_BYTES_MAX: Final = 64 << 10
"""Limit for direct writes. Larger writes do not get faster."""


class DiskFile(Protocol):
    """An open file. One thread may read while another writes elsewhere in the file."""

    def size(self) -> int: ...

    def written(self) -> int:
        """Return the offset below which every block was written before, so that overwriting it is cheap to sync."""

    def read(self, offset: int, size: int) -> bytes:
        """Read `size` bytes; fewer only at the end of the file."""

    def write(self, offset: int, data: bytes | bytearray, *, sync: bool) -> None:
        """Write all of `data`. With `sync`, it survives power loss once this returns. A failed write is never
        retried."""

    def allocate(self, size: int) -> None:
        """Extend the file to at least `size` bytes, filled with zeros, so that writes below need no more space."""

    def sync(self) -> None:
        """Make everything written so far survive power loss."""

    def close(self) -> None:
        """Close the file. Closing it twice is allowed."""


class Disk(Protocol):
    """A file system. All methods, and those of its files, block and raise OSError.

    Created, renamed and removed names are durable once `sync_directory` has returned.
    """

    def make_directory(self, path: Path) -> None:
        """Create a directory durably. Does nothing if it exists."""

    def names(self, directory: Path) -> list[str]: ...

    def open(self, path: Path, *, create: bool = False) -> DiskFile:
        """Open a file for reading and writing. `create` makes an empty file, replacing one of that name."""

    def rename(self, old: Path, new: Path) -> None:
        """Rename a file atomically, replacing `new`. An open file stays open."""

    def remove(self, path: Path) -> None:
        """Remove a file. Does nothing if it does not exist."""

    def sync_directory(self, path: Path) -> None: ...


class _RealFile:
    """A `DiskFile` on the real file system.

    Writes with `sync` bypass the page cache where possible (`O_DIRECT`). An fsync then has no pages to search for,
    which saves a third of the time and half of the CPU.
    """

    def __init__(self, descriptor: int, direct: int) -> None:
        """Wrap an open file. `direct` is a second descriptor opened with O_DIRECT, or -1."""
        self._descriptor = descriptor
        self._direct_descriptor = direct
        self._aligned_buffer: mmap.mmap | None = None
        """Page-aligned memory, which direct writes need."""

    def size(self) -> int:
        return os.fstat(self._descriptor).st_size

    def written(self) -> int:
        return system.first_hole(self._descriptor)

    def read(self, offset: int, size: int) -> bytes:
        """Read `size` bytes, continuing after short reads; fewer only at the end of the file."""
        data = system.read_at(self._descriptor, size, offset)
        if len(data) in (0, size):
            return data
        pieces = [data]
        got = len(data)
        while got < size:
            data = system.read_at(self._descriptor, size - got, offset + got)
            if not data:
                break
            pieces.append(data)
            got += len(data)
        return b"".join(pieces)

    def write(self, offset: int, data: bytes | bytearray, *, sync: bool) -> None:
        """Write all of `data` at `offset`, and with `sync`, make it durable.

        A small, aligned, synced write is faster through the O_DIRECT descriptor, which is -1 if there is none.
        """
        size = len(data)
        fits_direct_write = (offset | size) % _DIRECT_ALIGN == 0 and size <= _DIRECT_BYTES_MAX
        if sync and self._direct_descriptor >= 0 and fits_direct_write:
            # O_DIRECT needs page-aligned memory, which an anonymous mapping provides.
            if self._aligned_buffer is None:
                self._aligned_buffer = mmap.mmap(-1, _DIRECT_BYTES_MAX)
            self._aligned_buffer[:size] = data
            descriptor = self._direct_descriptor
            view = memoryview(self._aligned_buffer)[:size]
        else:
            descriptor = self._descriptor
            view = memoryview(data)

        written_bytes = 0
        while written_bytes < size:
            try:
                written_bytes += system.write_at(descriptor, view[written_bytes:], offset + written_bytes)
            except OSError as error:
                if descriptor != self._direct_descriptor or error.errno != errno.EINVAL:
                    raise
                # This file system accepts O_DIRECT on open, but rejects the writes. Use ordinary writes from now on.
                os.close(self._direct_descriptor)
                self._direct_descriptor = -1
                descriptor = self._descriptor

        if sync:
            # RWF_DSYNC would write and sync in one call. It was not faster when measured, even with a busy event
            # loop, and not every file system honours it.
            system.sync_data(self._descriptor)

    def allocate(self, size: int) -> None:
        system.allocate(self._descriptor, 0, size)

    def sync(self) -> None:
        system.sync_data(self._descriptor)

    def close(self) -> None:
        for descriptor in (self._descriptor, self._direct_descriptor):
            if descriptor >= 0:
                os.close(descriptor)
        self._descriptor = self._direct_descriptor = -1


class RealDisk:
    """The operating system's files, accessible only to their owner."""

    def make_directory(self, path: Path) -> None:
        if path.is_dir():
            return
        if not path.parent.is_dir():
            self.make_directory(path.parent)
        path.mkdir(mode=0o700)
        self.sync_directory(path.parent)

    def names(self, directory: Path) -> list[str]:
        return sorted(os.listdir(directory))  # noqa: PTH208 - names, not paths

    def open(self, path: Path, *, create: bool = False) -> DiskFile:
        descriptor = system.open_file(path, os.O_RDWR | (os.O_CREAT | os.O_TRUNC if create else 0))
        return _RealFile(descriptor, system.open_direct(path))

    def rename(self, old: Path, new: Path) -> None:
        old.replace(new)

    def remove(self, path: Path) -> None:
        path.unlink(missing_ok=True)

    def sync_directory(self, path: Path) -> None:
        sync(path)


class Timer(Protocol):
    """A scheduled call."""

    def cancel(self) -> None: ...


class SyncExecutor(Protocol):
    """Runs blocking jobs serially off the event loop, and schedules callbacks on it.

    Each log has its own executor.
    """

    def submit(self, job: Callable[[], None], /) -> None:
        """Queue `job` to run after all earlier jobs. May be called from the event loop, or from a running job."""

    def call_soon(self, callback: Callable[[], None]) -> None:
        """Run a callback on the loop, in order. Called by jobs."""

    def call_later(self, delay_s: float, callback: Callable[[], None]) -> Timer:
        """Run a callback on the loop after a delay. Called on the loop."""

    def time(self) -> float:
        """Return seconds of a monotonic clock. May be called anywhere."""

    def close(self, timeout_s: float) -> bool:
        """Run all submitted jobs, then shut down. Returns False if that takes longer than `timeout_s`."""


class ThreadExecutor:
    """A `SyncExecutor` that runs jobs in a daemon thread."""

    time = staticmethod(time.monotonic)

    def __init__(self, loop: asyncio.AbstractEventLoop, name: str = "raftkv-log") -> None:
        self._loop = loop
        self._jobs: queue.SimpleQueue[Callable[[], None] | None] = queue.SimpleQueue()
        self.submit = self._jobs.put
        self._thread = StoreThread(self._work, name)
        self._thread.start()

    def call_soon(self, callback: Callable[[], None]) -> None:
        try:
            self._loop.call_soon_threadsafe(callback)
        except RuntimeError:
            # The event loop is closed, so nothing waits for the callback.
            return

    def call_later(self, delay_s: float, callback: Callable[[], None]) -> Timer:
        return self._loop.call_later(delay_s, callback)

    def close(self, timeout_s: float) -> bool:
        self._jobs.put(None)
        self._thread.join(timeout_s)
        return not self._thread.is_alive()

    def _work(self) -> None:
        while (job := self._jobs.get()) is not None:
            job()
