"""Measures the log's recent syncs. An average since the start would hide a disk that has become slow."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Mapping
from typing import Final

__all__ = ["RecentSyncs"]

POLLS_KEPT: Final = 300


class RecentSyncs:
    """Call `poll` about once a second; the metrics then cover five minutes."""

    def __init__(self, figures: Callable[[], Mapping[str, float]]) -> None:
        """`figures` returns those of the engine. An engine with its own log may count `log_syncs` and
        `log_sync_seconds`."""
        self._figures = figures
        self._totals: deque[tuple[float, float]] = deque([(0, 0.0)], POLLS_KEPT)

    def poll(self) -> None:
        figures = self._figures()
        syncs = figures.get("log_syncs", figures.get("groups", 0))
        if syncs < self._totals[-1][0]:  # a new sidecar counts from 0
            self._totals = deque([(0, 0.0)], POLLS_KEPT)
        self._totals.append((syncs, figures.get("log_sync_seconds", figures.get("sync_s_total", 0.0))))

    def metrics(self) -> dict[str, float]:
        (syncs_before, seconds_before), (syncs, seconds) = self._totals[0], self._totals[-1]
        return {"syncs": syncs - syncs_before, "sync_s": seconds - seconds_before}
