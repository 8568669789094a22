"""Holds back disk space for a full disk, and counts the space that is left outside of storage.

Storage and the node's log keep reserves of their own, which this module refills. It also keeps one for an engine's
own log, and a small one for the files that the node writes at its next start.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from pathlib import Path
from typing import Final

from raftkv_core.interfaces.storage import Storage
from raftkv_server.node.storage.non_durable_storage import SnapshotFile
from raftkv_server.wal import DurableLog
from raftkv_server.wal.reserve import Reserve

__all__ = ["START_RESERVE_BYTES", "DiskReserves"]

START_RESERVE_BYTES: Final = 256 << 10
"""Space for the small files of a start, such as the pid file. Storage releases its reserve only after those."""


class DiskReserves:
    """The disk space held back for a full disk, and the space that the next snapshot file will need."""

    def __init__(
        self,
        storage: Storage,
        snapshot_file: SnapshotFile | None,
        free: Callable[[Path], int],
        start_reserve: Reserve | None,
    ) -> None:
        """Manage the emergency disk space of `storage`; `free` returns the free bytes in a directory.

        Pass `snapshot_file` for a non-durable storage, which is saved in a snapshot file.
        """
        self._storage = storage
        self._snapshot_file = snapshot_file
        self._free = free
        self._start_reserve = start_reserve
        self._engine_reserve: Reserve | None = None
        self.log: DurableLog | None = None
        """The write-ahead log; None until a consensus engine has opened it."""

    def use_engine_log(self, reserve: Reserve) -> None:
        """Manage the `reserve` for an engine's own log. Its size is the free space that this log needs."""
        self._engine_reserve = reserve
        self._release_for_engine_log(reserve)

    def free_bytes(self, directory: Path) -> int:
        """Return the free space that growth may use outside of storage.

        Space for refilling the log's reserve and for the next snapshot file is not available. If the log has the
        space that it needs to continue, and storage reuses its own space, the log's disk sets no limit; otherwise
        space freed by deletes in storage could never be used again.
        """
        free = self._free(directory)
        can_log_continue = False
        if self.log is not None:
            free -= self.log.reserve_missing_bytes
            can_log_continue = free >= self.log.wanted_bytes
        elif self._engine_reserve is not None:
            can_log_continue = free >= self._engine_reserve.size

        if self._snapshot_file is not None:
            return max(0, free - self._snapshot_file.needed_bytes())
        return sys.maxsize if can_log_continue else max(0, free)

    def follow(self, *, low: bool) -> None:
        """Reserve emergency disk space again, unless space is low. Call it about once a second."""
        if self._snapshot_file is not None:
            self._snapshot_file.is_space_low = low
        if self._start_reserve is not None:
            # A node that is low on space needs this reserve most, and it is too small to make space lower.
            self._start_reserve.hold()
        if self._engine_reserve is not None:
            self._release_for_engine_log(self._engine_reserve)
        if low:
            return

        self._storage.restore_reserve()
        if self.log is not None:
            self.log.restore_reserve()
        if self._engine_reserve is not None:
            self._restore_engine_reserve(self._engine_reserve)

    def _release_for_engine_log(self, reserve: Reserve) -> None:
        """Release the reserve before the engine's log runs out of space, because the engine cannot do that itself."""
        if self._free(reserve.directory) < reserve.size:
            reserve.release()

    def _restore_engine_reserve(self, reserve: Reserve) -> None:
        leaves_enough_for_log = self._free(reserve.directory) >= reserve.size + reserve.missing_bytes
        if reserve.missing_bytes and leaves_enough_for_log:
            reserve.hold()
