"""What the kernel knows of a process's work. It tells a slow or busy process from a hung one."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

__all__ = ["Activity", "read_activity"]


class Activity(NamedTuple):
    is_runnable: bool
    """One of its threads runs, or waits for a processor."""
    processor_s: float
    moved_bytes: int
    """What it has read and written so far."""
    resident_bytes: int = 0
    """Its memory, which grows as it reads a mapped file."""

    def bytes_since(self, earlier: Activity) -> int:
        """Return how much it has moved or loaded. Memory that it has freed takes nothing away from that."""
        return self.moved_bytes - earlier.moved_bytes + max(0, self.resident_bytes - earlier.resident_bytes)


def read_activity(pid: int) -> Activity:
    """Raises OSError if the process has ended."""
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
    with suppress(OSError):  # the thread has ended
        return _read_stat(folder)[0]
    return b""


def _read_stat(folder: Path) -> list[bytes]:
    """Return the fields of proc_pid_stat(5), from the third on."""
    return (folder / "stat").read_bytes().rpartition(b")")[2].split()
