"""Reads a process's CPU and I/O activity from /proc, to distinguish a slow or busy process from a hung one."""

from __future__ import annotations

import os
import re
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

__all__ = ["Activity", "read_activity"]

_MINOR_FAULTS, _MAJOR_FAULTS, _USER_TICKS, _SYSTEM_TICKS, _RESIDENT_PAGES = 7, 9, 11, 12, 21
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
    page_faults: int = 0

    def bytes_since(self, earlier: Activity) -> int:
        """Return the bytes of I/O plus memory growth since `earlier`. Freed memory is not subtracted.

        Growth counts only if the process has run: the kernel also enlarges an idle one, when it forms huge pages.
        """
        # A slow load may take less than one tick of CPU time, and some sandboxes count no page faults.
        has_run = self.page_faults > earlier.page_faults or self.processor_s > earlier.processor_s
        grown_bytes = max(0, self.resident_bytes - earlier.resident_bytes) if has_run else 0
        return self.moved_bytes - earlier.moved_bytes + grown_bytes


def read_activity(pid: int, proc: Path = Path("/proc")) -> Activity:
    """Read a process's CPU, I/O and memory counters. Raises OSError if the process has exited.

    A counter that this kernel or sandbox lacks counts as zero.
    """
    folder = proc / str(pid)
    counters = {index: int(field) for index, field in enumerate(_read_stat(folder)) if field.isdigit()}
    processor_s = (counters.get(_USER_TICKS, 0) + counters.get(_SYSTEM_TICKS, 0)) / os.sysconf("SC_CLK_TCK")
    resident_bytes = counters.get(_RESIDENT_PAGES, 0) * os.sysconf("SC_PAGE_SIZE")
    page_faults = counters.get(_MINOR_FAULTS, 0) + counters.get(_MAJOR_FAULTS, 0)
    moved_bytes = 0
    with suppress(OSError):
        moved_bytes = sum(map(int, _IO_COUNTER.findall((folder / "io").read_bytes())))
    is_runnable = any(map(_is_runnable, folder.glob("task/*")))
    return Activity(is_runnable, processor_s, moved_bytes, resident_bytes, page_faults)


def _is_runnable(thread: Path) -> bool:
    # The thread may have exited meanwhile.
    with suppress(OSError):
        return _read_stat(thread)[:1] == [b"R"]
    return False


def _read_stat(folder: Path) -> list[bytes]:
    """Return the fields of proc_pid_stat(5), from the third on."""
    return (folder / "stat").read_bytes().rpartition(b")")[2].split()
