"""Warns of jobs whose last run was recorded by a clock that was ahead: no host runs them until that date.

Such a record is never reset automatically. This host's clock may be the wrong one, and a reset would repeat a run.
"""

from __future__ import annotations

import shlex
from collections.abc import Iterable
from datetime import datetime
from typing import Final

from raftkv_client.contrib.leadership import log

__all__ = ["FutureRuns"]

SKEW_S: Final = 60.0


class FutureRuns:
    """Tracks the newest recorded run, so that all jobs are read only if there is something to report."""

    def __init__(self, next_step: str) -> None:
        """`next_step` completes the remedy, after the job's key was deleted."""
        self._next_step = next_step
        self._newest_run_s = 0.0

    def note(self, last_run: datetime) -> None:
        self._newest_run_s = max(self._newest_run_s, last_run.timestamp())

    def warn(self, now_s: float, last_runs: Iterable[tuple[str, datetime]]) -> None:
        """Warn of each job whose last run is dated in the future, by more than the tolerated clock skew.

        `last_runs` yields each job's key and last run. It is read only if `note` has seen such a date.
        """
        latest_plausible_s = now_s + SKEW_S
        if self._newest_run_s <= latest_plausible_s:
            return
        # This keeps the warnings from repeating until `note` sees a future date again.
        self._newest_run_s = 0.0
        for key, last_run in last_runs:
            if last_run.timestamp() > latest_plausible_s:
                log.warning(
                    "the last run of %r is dated %s, in the future, so the job may not run until then. Check the "
                    "clocks of all hosts. If this host's is right, run `raftkv delete %s` and %s",
                    key,
                    last_run.isoformat(" ", "seconds"),
                    shlex.quote(key) if key.isprintable() else "KEY",
                    self._next_step,
                )
