"""Lets the system read ahead in the data file only while reads are long.

When a page of a map is not in memory, Linux reads the device's whole window around it, often 512 KiB. Scans and large
values need that. A get of a small row needs a few pages, and in a store larger than memory the rest pushes useful
ones out. LMDB can only choose once, when it opens the file.
"""

from __future__ import annotations

import ctypes
import time
from contextlib import suppress
from pathlib import Path
from typing import Final

from raftkv_core.system import IS_LINUX

__all__ = ["LARGE_VALUE_BYTES", "LONG_SCAN_ROWS", "ReadAhead"]

LONG_SCAN_ROWS: Final = 64
LARGE_VALUE_BYTES: Final = 64 << 10
HOLD_S: Final = 1.0
"""How long reading ahead stays on after a long read."""

_MADV_NORMAL, _MADV_RANDOM = 0, 1
if IS_LINUX:
    _madvise: Final = ctypes.PyDLL(None).madvise
    _madvise.argtypes = ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int


class ReadAhead:
    """The advice for one map of `file`; make a new one when the map moves. It affects only speed: if the map cannot
    be found, the system keeps reading ahead."""

    def __init__(self, file: Path) -> None:
        self._spans = _find_maps(file) if IS_LINUX else []
        self.until_s = 0.0
        """When reading ahead may end; 0 while it is off."""
        self._advise(_MADV_RANDOM)

    def begin(self) -> None:
        """Read ahead for the next `HOLD_S`."""
        was_on, self.until_s = self.until_s, time.monotonic() + HOLD_S
        if not was_on:
            self._advise(_MADV_NORMAL)

    def end_if_due(self) -> None:
        if time.monotonic() >= self.until_s:
            self._advise(_MADV_RANDOM)
            self.until_s = 0.0  # last, or another thread's `begin` could be undone for as long as it scans

    def _advise(self, advice: int) -> None:
        for start, end in self._spans:
            _madvise(start, end - start, advice)


def _find_maps(file: Path) -> list[tuple[int, int]]:
    """Return where this process has mapped `file`. py-lmdb does not tell."""
    spans = []
    with suppress(OSError):
        name = b" " + bytes(file.resolve())
        for line in Path("/proc/self/maps").read_bytes().splitlines():
            if line.endswith(name):
                start, end = line.split()[0].split(b"-")
                spans.append((int(start, 16), int(end, 16)))
    return spans
