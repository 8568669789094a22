"""Deadlines for many futures with a single timer: one timer each would cost more than the operations themselves.

deadlines.watch((loop.time() + 5.0, future, lambda _future: Unavailable("too late")))
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any, Final

__all__ = ["Deadlines"]

SWEEP_S: Final = 0.1
"""Maximum time between checks. It bounds how late a timeout fires, and how long finished futures are kept."""

Watched = tuple[float, asyncio.Future[Any], Callable[[asyncio.Future[Any]], Exception]]


class Deadlines:
    """Fails futures that are not done in time."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._watched: list[Watched] = []
        self._timer: asyncio.TimerHandle | None = None
        self.watch: Callable[[Watched], None] = self._begin
        """Watch `(deadline, future, error)`: if the future is not done at `deadline` (the loop's time), it gets the
        exception `error(future)`. While the timer is running, this is a plain `list.append`, for speed."""

    def _begin(self, first: Watched) -> None:
        self._watched.append(first)
        self.watch = self._watched.append
        self._arm(first[0])

    def _sweep(self) -> None:
        """Fail the futures that are overdue, and set the timer for the others."""
        now = self._loop.time()
        left = []
        for entry in self._watched:
            deadline, future, error = entry
            if future.done():
                continue
            if deadline <= now:
                future.set_exception(error(future))
            else:
                left.append(entry)
        self._watched[:] = left
        if left:
            self._arm(min([deadline for deadline, _future, _error in left]))
        else:
            self.close()

    def close(self) -> None:
        """Forget all watched futures. New ones can be added afterwards."""
        self._watched.clear()
        self.watch = self._begin
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _arm(self, soonest: float) -> None:
        self._timer = self._loop.call_at(min(soonest, self._loop.time() + SWEEP_S), self._sweep)
