"""A scheduler that the test drives, and a job for it."""

from __future__ import annotations

from apscheduler.schedulers.base import BaseScheduler

JOB = "time:time"


class ByHand(BaseScheduler):
    """Looks for due jobs only when the test says so."""

    def wakeup(self) -> None:
        pass

    def shutdown(self, wait: bool = True) -> None:
        super().shutdown(wait)

    def turn(self) -> None:
        if (timetable := self._lookup_jobstore("default")._runs._timetable) is not None:
            timetable.view.wait_for(max([0, *(each.revision for each in self.db.range("jobs/"))]))
        self._process_jobs()
