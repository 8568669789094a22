"""A priority queue of APScheduler jobs by next run time, so that the leader need not scan all jobs."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Iterable
from heapq import heappop, heappush

from raftkv_client.view import View

__all__ = ["Timetable"]


class Timetable:
    """A heap of next run times, kept in sync with a view of the store. Calls `wake` on changes. Not thread-safe."""

    def __init__(self, view: View[float], wake: Callable[[], None]) -> None:
        self.view = view
        self._times: dict[str, float] = {}
        self._heap: list[tuple[float, str]] = []
        """(next run time, job name) pairs. Outdated pairs are dropped when they reach the top or become too many."""
        self._changed_name_batches: deque[Iterable[str]] = deque()
        view.on_change(self._changed_name_batches.append)
        view.on_change(lambda _names: wake())
        self._changed_name_batches.append(list(view))
        view._follower.changes_in_place = True

    def first(self) -> tuple[float, str]:
        """Return the earliest next run time and its job's name. The time is infinite if no job is scheduled."""
        # The view's thread only queues the names of changed jobs, because the heap is not thread-safe.
        while self._changed_name_batches:
            for name in self._changed_name_batches.popleft():
                self.move(name, self.view.get(name, math.inf))

        # Moving or removing a job leaves its old heap entry behind, so outdated entries are dropped here.
        while self._heap:
            time_s, name = self._heap[0]
            if self._times.get(name) == time_s:
                return time_s, name
            heappop(self._heap)
        return math.inf, ""

    def move(self, name: str, time_s: float) -> None:
        """Reschedule a job in memory only. The next change of its key overrides this time."""
        if math.isfinite(time_s):
            self._times[name] = time_s
            heappush(self._heap, (time_s, name))
        else:
            self._times.pop(name, None)
        if len(self._heap) > 2 * len(self._times):
            self._heap = sorted((at, each) for each, at in self._times.items())
