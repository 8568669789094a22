"""The clock of one simulated node, which also controls whether the node runs.

    clock = SimulatedClock()
    clock.freeze()                  # SIGSTOP, or a suspended machine: nothing reaches the node any more
    clock.thaw(suspended=True)      # the node resumes; CLOCK_BOOTTIME counted the pause, CLOCK_MONOTONIC did not

The clock reads the time of the running event loop, which is simulated on a `VirtualLoop`. All events for a simulated
node (from its clock, network or disk) pass through `when_running`, so a frozen node does nothing. The exception is
timers that a consensus engine sets directly on the event loop, as with `asyncio.wait_for`: they bypass this clock,
and fire even while the node is frozen.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

__all__ = ["SimulatedClock", "SimulatedTimer"]

WAKE_S: Final = 0.001
"""Seconds between a thaw and the delivery of delayed events."""


class SimulatedTimer:
    """A delayed call."""

    __slots__ = ("_callback", "_clock", "cancelled")

    def __init__(self, clock: SimulatedClock, callback: Callable[[], None]) -> None:
        self.cancelled = False
        self._clock = clock
        self._callback = callback

    def cancel(self) -> None:
        self.cancelled = True

    def due(self) -> None:
        """Fire the timer unless it was cancelled. If the node is frozen, defer that until it resumes."""
        if self._clock.frozen:
            self._clock.when_running(self.due)
        elif not self.cancelled:
            self._callback()


class SimulatedClock:
    """A simulated node's `Clock`, which can be offset, drift and freeze."""

    def __init__(self, *, ahead_s: float = 0.0, rate: float = 1.0) -> None:
        """The clock is `ahead_s` ahead of the loop's and runs `rate` times as fast."""
        self._loop = asyncio.get_running_loop()
        self._ahead_s = ahead_s
        self._rate = rate
        self._missed_s = 0.0
        self._frozen_at: float | None = None
        self._held: list[Callable[[], object]] = []

    @property
    def frozen(self) -> bool:
        return self._frozen_at is not None

    def boottime(self) -> float:
        return self._ahead_s + self._loop.time() * self._rate

    def monotonic(self) -> float:
        return self._ahead_s + self._loop.time() * self._rate - self._missed_s

    async def sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds / self._rate)
        if self.frozen:
            running = asyncio.Event()
            self.when_running(running.set)
            await running.wait()

    def call_later(self, seconds: float, callback: Callable[[], None]) -> SimulatedTimer:
        """Set a timer that does not fire while the node is frozen. For simulated components."""
        timer = SimulatedTimer(self, callback)
        self._loop.call_later(seconds / self._rate, timer.due)
        return timer

    def when_running(self, callback: Callable[[], object]) -> None:
        """Call `callback` now or, if the simulated node is frozen, when it resumes."""
        if self.frozen:
            self._held.append(callback)
        else:
            callback()

    def freeze(self) -> None:
        """Pause the node, like SIGSTOP."""
        if self._frozen_at is None:
            self._frozen_at = self.boottime()

    def thaw(self, *, suspended: bool = False) -> None:
        """Resume the node. With `suspended`, the whole machine was suspended, so `monotonic` did not advance."""
        if self._frozen_at is None:
            return
        if suspended:
            self._missed_s += self.boottime() - self._frozen_at
        self._frozen_at = None
        held = self._held
        self._held = []
        for callback in held:  # not at once: a new request may arrive before them
            self._loop.call_later(WAKE_S, self.when_running, callback)
