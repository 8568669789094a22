"""Measures the log's recent syncs, and how long syncs and commits take. An average since the start would hide a disk
that has become slow."""

from __future__ import annotations

from bisect import bisect_left
from collections import deque
from collections.abc import Mapping
from itertools import accumulate
from typing import Any, Final

__all__ = ["Durations", "RecentSyncs", "log_slow_sync", "sync_totals"]

SLOW_SYNC_S: Final = 1.0
POLLS_KEPT: Final = 300
_BOUNDS_S: Final = [0.001 * 2**power for power in range(14)]


def log_slow_sync(logger: Any, what: str, seconds: float) -> None:
    """Log a synced write if it took longer than `SLOW_SYNC_S`."""
    if seconds > SLOW_SYNC_S:
        logger.warning(f"slow fsync of {what}", duration_s=round(seconds, 3))


def sync_totals(figures: Mapping[str, float]) -> tuple[float, float]:
    """Return the number and the total duration of the log's fsyncs, from an engine's metrics."""
    count = figures.get("log_syncs", figures.get("groups", 0))
    return count, figures.get("log_sync_seconds", figures.get("sync_s_total", 0.0))


class Durations:
    """A latency histogram, built from a cumulative count and total duration that are sampled once a second.

    The Go consensus process (the sidecar) reports only these totals. So each operation is counted at the average
    duration of its second.
    """

    def __init__(self, of: str) -> None:
        self._of = of
        self._counts = [0] * (len(_BOUNDS_S) + 1)
        self._sum_s = 0.0
        self._seen: tuple[float, float] = 0, 0.0

    def note(self, total_count: float, total_s: float) -> None:
        """Add the operations since the last sample. A lower count means that the totals have restarted at 0."""
        before_count, before_s = self._seen if total_count >= self._seen[0] else (0, 0.0)
        count = int(total_count - before_count)
        if count:
            self._counts[bisect_left(_BOUNDS_S, (total_s - before_s) / count)] += count
            self._sum_s += total_s - before_s
        self._seen = total_count, total_s

    def status(self) -> dict[str, Any]:
        """Return the histogram with cumulative buckets, in Prometheus style."""
        buckets = [*zip([*map(str, _BOUNDS_S), "+Inf"], accumulate(self._counts), strict=True)]
        return {"of": self._of, "buckets": buckets, "sum_s": self._sum_s}


class RecentSyncs:
    """Tracks the log's fsync count and duration over the last five minutes. Call `poll` about once a second."""

    def __init__(self) -> None:
        self._totals: deque[tuple[float, float]] = deque([(0, 0.0)], POLLS_KEPT)
        self.durations = Durations("log_syncs")

    def poll(self, figures: Mapping[str, float]) -> None:
        """Take a sample from `figures`, the consensus engine's metrics.

        An engine with its own log may count `log_syncs` and `log_sync_seconds`.
        """
        syncs, seconds = sync_totals(figures)
        if syncs < self._totals[-1][0]:  # a new sidecar counts from 0
            self._totals = deque([(0, 0.0)], POLLS_KEPT)
        self._totals.append((syncs, seconds))
        self.durations.note(*self._totals[-1])

    def metrics(self) -> dict[str, float]:
        syncs_before, seconds_before = self._totals[0]
        syncs, seconds = self._totals[-1]
        return {"syncs": syncs - syncs_before, "sync_s": seconds - seconds_before}
