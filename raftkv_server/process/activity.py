"""Reads a process's CPU and I/O activity from /proc, to distinguish a slow or busy process from a hung one."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

__all__ = ["Activity", "read_activity"]


class Activity(NamedTuple):
    is_runnable: bool
    """Whether one of the process's threads is running or waiting for a CPU."""
    processor_s: float
    moved_bytes: int
    """Total bytes that the process has read and written."""
    resident_bytes: int = 0
    """Resident memory, which grows as the process reads a mapped file."""

    def bytes_since(self, earlier: Activity) -> int:
        """Return the bytes of I/O plus memory growth since `earlier`. Freed memory is not subtracted."""
        return self.moved_bytes - earlier.moved_bytes + max(0, self.resident_bytes - earlier.resident_bytes)


def read_activity(pid: int) -> Activity:
    """Read a process's CPU, I/O and memory counters from /proc. Raises OSError if the process has exited."""
    folder = Path(f"/proc/{pid}")
    stat = _read_stat(folder)
    moved_bytes, resident_bytes = 0, int(stat[21]) * os.sysconf("SC_PAGE_SIZE")
    with suppress(OSError):  # not every kernel counts these
        counts = dict(line.split(": ") for line in (folder / "io").read_text().splitlines())
        moved_bytes = sum(int(counts[name]) for name in ("rchar", "wchar", "read_bytes", "write_bytes"))
    is_runnable = any(_state(thread) == b"R" for thread in (folder / "task").iterdir())
    processor_s = (int(stat[11]) + int(stat[12])) / os.sysconf("SC_CLK_TCK")
    return Activity(is_runnable, processor_s, moved_bytes, resident_bytes)


def _state(folder: Path) -> bytes:
    with suppress(OSError):  # the thread has exited
        return _read_stat(folder)[0]
    return b""


def _read_stat(folder: Path) -> list[bytes]:
    """Return the fields of proc_pid_stat(5), from the third on."""
    return (folder / "stat").read_bytes().rpartition(b")")[2].split()
