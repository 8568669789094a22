"""Reserves disk space in a file, so that the node can finish its work when the disk is full."""

from __future__ import annotations

from pathlib import Path
from typing import Final

from raftkv_server.wal.disk import Disk
from raftkv_server.wal.segments import is_full

__all__ = ["RESERVE_NAME", "Reserve"]

RESERVE_NAME: Final = "reserve"


class Reserve:
    """A file that holds back disk space for when the disk is full. `held_bytes` is 0 if it could not be allocated."""

    def __init__(self, disk: Disk, directory: Path, size: int) -> None:
        self.held_bytes = 0
        self._disk = disk
        self.directory = directory
        self._path = directory / RESERVE_NAME
        self.size = size

    @property
    def missing_bytes(self) -> int:
        return self.size - self.held_bytes

    def hold(self) -> bool:
        """Allocate the file that reserves `size` bytes of disk space. Returns False if the disk is too full."""
        if self.size == 0:
            # No reserve is wanted, but an earlier run may have left its file.
            self.release()
        if self.held_bytes == self.size:
            return True

        try:
            self._allocate_file()
        except OSError as error:
            # A partly allocated file must not take up the remaining space.
            self._disk.remove(self._path)
            if not is_full(error):
                raise
            return False

        self.held_bytes = self.size
        return True

    def _allocate_file(self) -> None:
        exists = self._path.name in self._disk.names(self.directory)
        file = self._disk.open(self._path, create=not exists)
        try:
            file.allocate(self.size)
        finally:
            file.close()

    def release(self) -> None:
        """Free the reserved space."""
        self._disk.remove(self._path)
        self.held_bytes = 0
