"""Decides when the log is trimmed, and how far."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from raftkv_core.config import LogSettings
from raftkv_core.interfaces.consensus import MemberStatus
from raftkv_server.node.storage.log_retention import growing_segment_bytes, tail
from raftkv_server.wal import DurableLog
from raftkv_server.wal.format import FRAME_ALIGN

__all__ = ["LogTrimmer"]

TRIM_EVERY_ENTRIES: Final = 1_000


class LogTrimmer:
    """Decides when to trim the log.

    Trimming can be costly, so it waits for `TRIM_EVERY_ENTRIES` or a full segment.
    """

    def __init__(self, settings: LogSettings, *, is_replicated: bool) -> None:
        self.segment_bytes = settings.segment_bytes
        self._settings = settings
        self._is_replicated = is_replicated
        self._entries_max = TRIM_EVERY_ENTRIES
        self._trimmed_index = self._trimmed_at_bytes = self._committed_index = 0

    def fit(self, directory_bytes: int) -> None:
        """Scale the log's segment size and entry limit to the size of the data directory.

        The limit assumes the worst case of one padded frame per entry.
        """
        self.segment_bytes = growing_segment_bytes(self._settings, directory_bytes)
        self._entries_max = self.segment_bytes // FRAME_ALIGN

    def needs_commit(self, index: int, *, is_storage_durable: bool) -> bool:
        """Return whether the caller should make `index` durable so that the log can be trimmed; true every few
        segments.
        """
        segments = 2 if is_storage_durable else 8  # a snapshot file costs more
        if index - self._committed_index < segments * self._entries_max:
            return False
        self._committed_index = index
        return True

    def next_trim(self, durable_index: int, logged_bytes: int, log: DurableLog | None) -> int | None:
        """Return the index up to which the caller must trim the Raft log now; None if no trim is due.

        `log` is None if the consensus engine keeps its own log.
        """
        index = self._droppable(durable_index, log)
        entries = index - self._trimmed_index
        new_bytes = logged_bytes - self._trimmed_at_bytes
        if entries <= 0 or (entries < self._entries_max and new_bytes < self.segment_bytes):
            return None
        self._trimmed_index = index
        self._trimmed_at_bytes = logged_bytes
        return index

    def trim_without_tail(self, durable_index: int, members: Sequence[MemberStatus]) -> int | None:
        """Return the index up to which the caller must trim the log on a full disk; None if it is trimmed that far.

        Only the entries that storage has not synced, or that a reachable member lacks, stay.
        """
        matched = (member.match_index for member in members if member.reachable and member.match_index is not None)
        index = min((durable_index, *matched))
        if index <= self._trimmed_index:
            return None
        self._trimmed_index = index
        return index

    def _droppable(self, durable_index: int, log: DurableLog | None) -> int:
        """Return the highest index that may be trimmed: the durable index, less a bounded tail for slow followers."""
        if not self._is_replicated:
            return durable_index
        keep_entries, keep_bytes = tail(self._settings)
        beyond_bytes = 0 if log is None else log.index_behind(keep_bytes)
        return min(durable_index, max(durable_index - keep_entries, beyond_bytes))
