"""Reads a process's CPU and I/O activity from /proc, to distinguish a slow or busy process from a hung one."""

from __future__ import annotations

import os
import re
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

__all__ = ["Activity", "read_activity"]

_USER_TICKS, _SYSTEM_TICKS, _RESIDENT_PAGES = 11, 12, 21
"""Indexes into the result of `_read_stat`."""
_IO_COUNTER: Final = re.compile(rb"^(?:r?char|wchar|read_bytes|write_bytes):\s*(\d+)", re.MULTILINE)
"""Older releases of gVisor write `char` for `rchar`."""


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


def read_activity(pid: int, proc: Path = Path("/proc")) -> Activity:
    """Read a process's CPU, I/O and memory counters. Raises OSError if the process has exited.

    A counter that this kernel or sandbox lacks counts as zero.
    """
    folder = proc / str(pid)
    counters = {index: int(field) for index, field in enumerate(_read_stat(folder)) if field.isdigit()}
    processor_s = (counters.get(_USER_TICKS, 0) + counters.get(_SYSTEM_TICKS, 0)) / os.sysconf("SC_CLK_TCK")
    resident_bytes = counters.get(_RESIDENT_PAGES, 0) * os.sysconf("SC_PAGE_SIZE")
    moved_bytes = 0
    with suppress(OSError):
        moved_bytes = sum(map(int, _IO_COUNTER.findall((folder / "io").read_bytes())))
    return Activity(any(map(_is_runnable, folder.glob("task/*"))), processor_s, moved_bytes, resident_bytes)


def _is_runnable(thread: Path) -> bool:
    # The thread may have exited meanwhile.
    with suppress(OSError):
        return _read_stat(thread)[:1] == [b"R"]
    return False


def _read_stat(folder: Path) -> list[bytes]:
    """Return the fields of proc_pid_stat(5), from the third on."""
    return (folder / "stat").read_bytes().rpartition(b")")[2].split()
