"""Decides how much of the log is retained for other members.

While all members keep up, a short tail is enough, and a restart reads little. For a member that is down, lagging or
receiving a snapshot, the log may grow in proportion to the store, because a larger store makes a snapshot costlier
and slower.
"""

from __future__ import annotations

from typing import Final

from raftkv_core.config import LogSettings
from raftkv_core.interfaces.consensus import LogBudget

__all__ = ["growing_segment_bytes", "log_budget", "tail"]

TAIL_ENTRIES: Final = 10_000
TAIL_BYTES: Final = 256 << 20
ENTRY_COST_BYTES: Final = 1 << 10
"""Replaying a small entry costs about as much as copying this many bytes."""
COPY_BYTES_MIN: Final = 1 << 30
SEGMENT_BYTES_MIN: Final = 512 << 10


def tail(settings: LogSettings) -> tuple[int, int]:
    """Return how many entries and bytes of the Raft log are retained while no member is lagging."""
    return _or(settings.keep_entries, TAIL_ENTRIES), _or(settings.keep_bytes, TAIL_BYTES)


def log_budget(settings: LogSettings, *, store_bytes: int, spare_bytes: int) -> LogBudget:
    """Return how much log may be retained for members that are down or receiving a snapshot.

    `spare_bytes` is the log's current size plus the free space that writes do not need. The log may use half of it,
    leaving the rest for a snapshot's pinned pages and spool file.

    Beyond half the store's size, a snapshot is cheaper than the log. During a snapshot transfer that outpaces the
    writes, less than the store's size is written.
    """
    room_bytes = max(0, spare_bytes) // 2
    away_bytes = min(store_bytes // 2, room_bytes)
    return LogBudget(
        away_entries=_or(settings.keep_entries, max(TAIL_ENTRIES, away_bytes // ENTRY_COST_BYTES)),
        away_bytes=_or(settings.keep_bytes, away_bytes),
        copy_bytes=min(max(COPY_BYTES_MIN, 2 * store_bytes), room_bytes),
    )


def growing_segment_bytes(settings: LogSettings, directory_bytes: int) -> int:
    """Return the segment size for a log whose segments start small and grow with the data directory.

    The size is a power of two, at most a sixteenth of `directory_bytes`. The segments are part of that directory, so
    with a larger share their own size would make them keep growing.
    """
    return min(settings.segment_bytes, max(SEGMENT_BYTES_MIN, 1 << (directory_bytes // 32).bit_length()))


def _or(setting: int, automatic: int) -> int:
    return automatic if setting < 0 else setting
