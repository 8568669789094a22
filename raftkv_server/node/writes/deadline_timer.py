"""One timer for the deadlines of all commands, since a timer for each command would cost too much CPU time."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from math import inf
from typing import Final

__all__ = ["DeadlineTimer"]

INTERVAL_MIN_S: Final = 0.01
"""The precision of deadlines."""


class DeadlineTimer:
    """Calls `on_due` at the earliest deadline that it was given. `now` is the clock of these deadlines."""

    def __init__(self, now: Callable[[], float], on_due: Callable[[], None]) -> None:
        self.now = now
        self.due_at = inf
        self._loop = asyncio.get_running_loop()
        self._on_due = on_due
        self._handle: asyncio.TimerHandle | None = None

    def arm(self, deadline: float) -> None:
        """Make the timer fire at `deadline`, unless it fires earlier already."""
        if deadline < self.due_at:
            self.cancel()
            now = self.now()
            self.due_at = max(deadline, now + INTERVAL_MIN_S)
            self._handle = self._loop.call_later(self.due_at - now, self.fire)

    def fire(self) -> None:
        """Disarm the timer, and call `on_due` now."""
        self.cancel()
        self._on_due()

    def cancel(self) -> None:
        if self._handle is not None:
            self._handle.cancel()
        self._handle = None
        self.due_at = inf
