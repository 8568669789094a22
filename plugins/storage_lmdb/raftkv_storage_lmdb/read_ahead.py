"""Enables kernel read-ahead on the data file only during long scans and reads of large values.

When a page of a map is not in memory, Linux reads the device's whole window around it, often 512 KiB. Scans and large
values benefit from this read-ahead. A get of a small row needs a few pages, and in a store larger than memory the
extra pages evict useful ones. LMDB itself can turn read-ahead on or off only once, when it opens the file.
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
"""Seconds for which read-ahead stays on after a long read."""

_MADV_NORMAL, _MADV_RANDOM = 0, 1
if IS_LINUX:
    _madvise: Final = ctypes.PyDLL(None).madvise
    _madvise.argtypes = ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int


class ReadAhead:
    """Toggles kernel read-ahead (`madvise`) for the memory map of `file`.

    Create a new instance after a remap. Only speed is affected: if the map cannot be found, read-ahead stays on.
    """

    def __init__(self, file: Path) -> None:
        self._spans = _find_maps(file) if IS_LINUX else []
        self.until_s = 0.0
        """Monotonic time at which read-ahead may be turned off; 0 while it is off."""
        self._advise(_MADV_RANDOM)

    def begin(self) -> None:
        """Enable read-ahead for the next `HOLD_S` seconds."""
        was_on = self.until_s
        self.until_s = time.monotonic() + HOLD_S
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
    """Return the address ranges at which this process has mapped `file`; py-lmdb does not expose them."""
    spans = []
    with suppress(OSError, ValueError):
        name = b" " + bytes(file.resolve())
        for line in Path("/proc/self/maps").read_bytes().splitlines():
            if line.endswith(name):
                start, end = line.split()[0].split(b"-")
                spans.append((int(start, 16), int(end, 16)))
    return spans
