"""Logs where a slow write spent its time: in the queue, in the commit, or waiting for storage."""

from __future__ import annotations

from collections.abc import Callable
from math import inf
from typing import Final, NamedTuple

from raftkv_server._util.slow_log import SlowLog

__all__ = ["SlowWrites", "WaitTotals"]

SAMPLES_PER_THRESHOLD: Final = 4
"""Reading the totals for each entry would be too costly. A sample is reused for this part of the threshold."""

_EXPLANATIONS: Final = {
    "queue": "earlier writes were in flight, or there was no leader",
    "commit": "a majority was slow to sync it to disk: check the members' disks, the network and elections",
    "storage": "applying was paused until the storage engine caught up",
}


class WaitTotals(NamedTuple):
    """Cumulative seconds spent waiting for the log and for storage since the node started."""

    log_sync_s: float = 0.0
    """Spent in completed syncs of this node's log."""
    storage_s: float = 0.0
    """For which applying was paused, because the write buffer was full."""


class SlowWrites:
    def __init__(self, log: SlowLog, read_totals: Callable[[], WaitTotals]) -> None:
        self.threshold_s = log.threshold_s
        self._log = log
        self._read_totals = read_totals
        self._sample = WaitTotals()
        self._sample_until = -inf

    def sample(self, now: float) -> WaitTotals:
        """Return recently sampled cumulative wait times, to store with an entry when it is submitted."""
        if now >= self._sample_until:
            self._sample = self._read_totals()
            self._sample_until = now + self.threshold_s / SAMPLES_PER_THRESHOLD
        return self._sample

    def report(
        self, outcome: str, commands: int, duration_s: float, engine_s: float = 0.0, before: WaitTotals | None = None
    ) -> None:
        """Log a slow write that took `duration_s` in total.

        If the write reached the consensus engine, `engine_s` is the time since it did, and `before` holds the wait
        totals sampled at that time.
        """
        after = self._read_totals()
        before = before or after
        storage_s = min(engine_s, after.storage_s - before.storage_s)
        phases = {"queue": max(0.0, duration_s - engine_s), "commit": engine_s - storage_s, "storage": storage_s}
        longest = max(phases, key=phases.__getitem__)
        log_sync_s = min(engine_s, max(0.0, after.log_sync_s - before.log_sync_s))  # a new sidecar counts from 0
        is_own_disk = longest == "commit" and log_sync_s > phases["commit"] / 2
        hint = f"this node's disk spent {log_sync_s:.1f} s syncing the log" if is_own_disk else _EXPLANATIONS[longest]

        self._log.log(
            waited_for=longest,
            duration_s=round(duration_s, 3),
            **{f"{phase}_s": round(seconds, 3) for phase, seconds in phases.items()},
            commands=commands,
            outcome=outcome,
            hint=hint,
        )
