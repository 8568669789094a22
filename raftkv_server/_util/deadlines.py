"""Deadlines for many futures with a single timer: one timer each would cost more than the operations themselves.

deadlines.watch((loop.time() + 5.0, future, lambda _future: Unavailable("too late")))
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from math import inf
from typing import Any, Final

__all__ = ["Deadlines"]

SWEEP_S: Final = 0.1
"""Interval between deadline checks while many futures are added. It bounds how late a timeout fires."""
QUIET_FUTURES_MAX: Final = 8
QUIET_SWEEP_S: Final = 1.0
"""Maximum time between checks with at most `QUIET_FUTURES_MAX` futures, or no new ones, as in an idle worker.

It bounds how long finished futures are kept.
"""

Watched = tuple[float, asyncio.Future[Any], Callable[[asyncio.Future[Any]], Exception]]


class Deadlines:
    """Fails futures that are not done in time."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._watched: list[Watched] = []
        self._timer: asyncio.TimerHandle | None = None
        self._due = inf
        self.watch: Callable[[Watched], None] = self._add
        """Watch `(deadline, future, error)`: if the future is not done at `deadline` (the loop's time), it gets the
        exception `error(future)`. Once there are many, this is a plain `list.append`, for speed."""

    def _add(self, entry: Watched) -> None:
        self._watched.append(entry)
        is_busy = len(self._watched) > QUIET_FUTURES_MAX
        if is_busy:
            self.watch = self._watched.append
        due = min(entry[0], self._loop.time() + (SWEEP_S if is_busy else QUIET_SWEEP_S))
        if due < self._due:
            self._set_timer(due)

    def _sweep(self) -> None:
        """Fail the futures whose deadlines have passed, forget the finished ones, and set the timer for the rest."""
        now = self._loop.time()
        pending = []
        for entry in self._watched:
            deadline, future, make_error = entry
            if future.done():
                continue
            if deadline <= now:
                future.set_exception(make_error(future))
            else:
                pending.append(entry)

        self._watched[:] = pending
        if not pending:
            self.close()
            return

        # Under load, `watch` is a bare `list.append`. Restore the full method, so new entries can advance the timer.
        self.watch = self._add
        next_deadline = min(deadline for deadline, _future, _make_error in pending)
        # Sweeping before a distant deadline frees the futures that finish meanwhile.
        self._set_timer(min(next_deadline, now + QUIET_SWEEP_S))

    def close(self) -> None:
        """Forget all watched futures. New ones can be added afterwards."""
        self._watched.clear()
        self.watch = self._add
        self._due = inf
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _set_timer(self, due: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = self._loop.call_at(due, self._sweep)
        self._due = due
