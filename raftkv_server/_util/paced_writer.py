"""Writes a large file without stalling other syncs on its disk.

The system keeps gigabytes of written data in memory. One sync at the end sends all of it at once, and the log's
syncs, and so all writes of clients, wait behind that.
"""

from __future__ import annotations

from typing import IO, Final

from raftkv_core import system

__all__ = ["PacedWriter"]

UNSYNCED_BYTES_MAX: Final = 16 << 20


class PacedWriter:
    """Writes to a file, syncing after every `UNSYNCED_BYTES_MAX` bytes. The caller does the final sync."""

    def __init__(self, file: IO[bytes]) -> None:
        self._file = file
        self._unsynced_bytes = 0

    def write(self, data: bytes) -> None:
        """Write `data`, and sync if enough unsynced data has accumulated. Raises OSError."""
        self._file.write(data)
        self._unsynced_bytes += len(data)
        if self._unsynced_bytes >= UNSYNCED_BYTES_MAX:
            self._file.flush()
            system.sync_data(self._file.fileno())
            self._unsynced_bytes = 0
