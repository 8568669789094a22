"""Holds the position of one watch in the history, and the pages that the feed has queued for it."""

from __future__ import annotations

import asyncio
from collections import deque

from raftkv_core.values import ChangesPage

__all__ = ["WatchPosition"]


class WatchPosition:
    """One watch's revision and queue of pages. The feed updates it and calls `wake`; the watch waits in `woken`."""

    __slots__ = (
        "_due",
        "_loop",
        "_timer",
        "after",
        "is_patient",
        "live_after",
        "pages",
        "queued",
        "sent_revision",
        "waiter",
    )

    def __init__(self, after: int, live_after: int | None, *, is_patient: bool) -> None:
        self._loop = asyncio.get_running_loop()
        self._timer: asyncio.TimerHandle | None = None
        self._due = 0.0
        self.after = after
        """The client has received every change up to this revision."""
        self.sent_revision = after
        """The progress reported to the client. The feed may advance `after` beyond it, over unchanged revisions."""
        self.live_after = live_after
        """The feed delivers all changes above this revision, and the watch reads those up to it. None until the node
        has confirmed the subscription."""
        self.is_patient = is_patient
        self.pages: deque[tuple[int, ChangesPage]] = deque()
        """The queued pages, each with the feed's total of delivered bytes up to and including that page."""
        self.queued = 0
        """The revision of the newest page in `pages`, or of the last one taken from there."""
        self.waiter: asyncio.Future[bool] | None = None

    @property
    def is_live(self) -> bool:
        """Whether the watch has caught up, and gets its events from the shared `Feed` instead of storage."""
        return self.live_after is not None and self.after >= self.live_after

    def needs(self, revision: int) -> bool:
        """Return whether a change at `revision` still has to be queued for this watch."""
        return self.live_after is not None and revision > max(self.after, self.live_after, self.queued)

    def woken(self, timeout_s: float) -> asyncio.Future[bool]:
        """Wait until the watch is woken. The result is False after `timeout_s`, which must be the same each time.

        One timer is reused, and rescheduled when it fires early: a timer per wait would cost more than the event.
        """
        waiter = self.waiter = self._loop.create_future()
        self._due = self._loop.time() + timeout_s
        if self._timer is None:
            self._timer = self._loop.call_at(self._due, self._on_timer, self._due)
        return waiter

    def _on_timer(self, due: float) -> None:
        if self._due > due:
            self._timer = self._loop.call_at(self._due, self._on_timer, self._due)
        else:
            self._timer = None
            self.wake(has_news=False)

    def close(self) -> None:
        """Close the watch, so that the feed delivers nothing more to it."""
        self.live_after = None
        if self._timer is not None:
            self._timer.cancel()

    def wake(self, has_news: bool = True) -> None:
        if self.waiter is not None and not self.waiter.done():
            self.waiter.set_result(has_news)
