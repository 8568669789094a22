"""Executors without threads: stepped by hand, or in simulated time.

`SteppedExecutor` is for the log. It runs jobs only when the test says so, in the order that the test chooses.
`SimulatedExecutor` is for the log too; its jobs take simulated time on the loop of a simulated node. While it is
`stalled` or the node is frozen, the disk does not respond. `SimulatedThread` does the same for a node's other threads
(`loop.run_in_executor` on a `VirtualLoop`): storage commits and streams.
"""

from __future__ import annotations

import asyncio
import heapq
import itertools
from collections import deque
from collections.abc import Callable
from concurrent.futures import Executor, Future
from dataclasses import dataclass, field
from typing import Any

from raftkv_testing.simulation.clock import SimulatedClock, SimulatedTimer

__all__ = ["SimulatedCrash", "SimulatedExecutor", "SimulatedThread", "SteppedExecutor"]


class SimulatedCrash(BaseException):
    """The machine has crashed. Not an Exception, so that the code under test does not catch it."""


@dataclass(order=True)
class _Timer:
    at: float
    number: int
    callback: Callable[[], None] = field(compare=False)
    cancelled: bool = field(default=False, compare=False)

    def cancel(self) -> None:
        self.cancelled = True


class SteppedExecutor:
    """Implements `raftkv_server.wal.SyncExecutor` in one thread. Jobs run only when a test calls a method below."""

    def __init__(self) -> None:
        self.now = 0.0
        self.stalled = False
        """While set, jobs do not run, as if the disk did not respond."""
        self._jobs: deque[Callable[[], None]] = deque()
        self._callbacks: deque[Callable[[], None]] = deque()
        self._timers: list[_Timer] = []
        self._numbers = itertools.count()

    def submit(self, job: Callable[[], None]) -> None:
        self._jobs.append(job)

    def call_soon(self, callback: Callable[[], None]) -> None:
        self._callbacks.append(callback)

    def call_later(self, delay_s: float, callback: Callable[[], None]) -> _Timer:
        timer = _Timer(self.now + delay_s, next(self._numbers), callback)
        heapq.heappush(self._timers, timer)
        return timer

    def time(self) -> float:
        return self.now

    def close(self, timeout_s: float) -> bool:  # noqa: ARG002
        while self.work():
            pass
        return not self._jobs

    def work(self) -> bool:
        """Run one job without its callbacks; return whether there was one."""
        if self.stalled or not self._jobs:
            return False
        self._jobs.popleft()()
        return True

    def tell(self) -> bool:
        """Run the pending callbacks; return whether there were any."""
        due = len(self._callbacks)
        for _ in range(due):
            self._callbacks.popleft()()
        return due > 0

    def step(self) -> bool:
        """Run one job and the pending callbacks; return whether there was anything to do."""
        worked = self.work()
        return self.tell() or worked

    def run(self) -> None:
        """Step until nothing is left to do."""
        while self.step():
            pass

    def advance(self, seconds: float) -> None:
        """Advance the time and fire the timers that are due."""
        end = self.now + seconds
        while self._timers and self._timers[0].at <= end:
            timer = heapq.heappop(self._timers)
            self.now = max(self.now, timer.at)
            if not timer.cancelled:
                timer.callback()
        self.now = end


class _SimulatedWorker:
    """Runs jobs in simulated time, one after the other. It can stall, and dies with its node."""

    def __init__(self, clock: SimulatedClock, latency_s: Callable[[], float]) -> None:
        self._clock = clock
        self._latency_s = latency_s
        self._jobs: deque[Any] = deque()
        self._busy = False
        self._stalled = False
        self._dead = False

    @property
    def stalled(self) -> bool:
        """While set, no job runs."""
        return self._stalled

    @stalled.setter
    def stalled(self, stalled: bool) -> None:
        self._stalled = stalled
        self._schedule_next()

    def die(self) -> None:
        """End the process: no job and no callback runs from now on."""
        self._dead = True
        self._jobs.clear()

    def _schedule_next(self) -> None:
        if self._jobs and not (self._busy or self._stalled or self._dead):
            self._busy = True
            self._clock.call_later(self._until_done_s(), self._work)

    def _until_done_s(self) -> float:
        return self._latency_s()

    def _work(self) -> None:
        """Run the job that is due."""
        raise NotImplementedError


class SimulatedExecutor(_SimulatedWorker):
    """Implements `SyncExecutor` on a simulated node: each job takes `latency_s()` seconds of its clock."""

    def __init__(
        self, clock: SimulatedClock, latency_s: Callable[[], float], on_crash: Callable[[], None] = lambda: None
    ) -> None:
        """`on_crash` is called if a job raises `SimulatedCrash`, because the machine crashed during it."""
        super().__init__(clock, latency_s)
        self._on_crash = on_crash

    def submit(self, job: Callable[[], None]) -> None:
        self._jobs.append(job)
        self._schedule_next()

    def call_soon(self, callback: Callable[[], None]) -> None:
        self._clock.call_later(0, lambda: None if self._dead else callback())

    def call_later(self, delay_s: float, callback: Callable[[], None]) -> SimulatedTimer:
        return self._clock.call_later(delay_s, lambda: None if self._dead else callback())

    def time(self) -> float:
        return self._clock.monotonic()

    def close(self, timeout_s: float) -> bool:  # noqa: ARG002 - blocking takes no simulated time
        while self._jobs and not self._stalled:
            self._do()
        return not self._jobs

    def _work(self) -> None:
        self._busy = False
        if self._jobs and not self._stalled:
            self._do()
        self._schedule_next()

    def _do(self) -> None:
        try:
            self._jobs.popleft()()
        except SimulatedCrash:
            self.die()
            self._on_crash()


class SimulatedThread(_SimulatedWorker, Executor):
    """One thread of a simulated node, for `run_in_executor` on a `VirtualLoop`. It runs jobs one after the other.

    A job takes `latency_s()` seconds of the node's clock. It runs after half of that time, and its result arrives
    after the other half. If the node dies in between, the job is done but the node never learns of it.
    """

    def submit(self, fn: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:  # noqa: ARG002
        raise AssertionError("the simulated executor does not support submit(); use loop.run_in_executor()")

    def run(self, future: asyncio.Future[Any], job: Callable[[], Any]) -> None:
        """Run a job like `run_in_executor`: `future` receives its result or exception."""
        if not self._dead:
            self._jobs.append((future, job))
            self._schedule_next()
        elif asyncio.current_task() is not None:
            future.cancel()  # a cancelled task that cleans up would wait forever

    def _until_done_s(self) -> float:
        return self._latency_s() / 2

    def _work(self) -> None:
        """Run the next job now, and pass its outcome to its future after the second half of the latency."""
        if self._dead or self._stalled:
            self._busy = False
            return

        future, job = self._jobs.popleft()
        try:
            result = job()
            error = None
        except Exception as raised:  # noqa: BLE001 - passed on to the future
            result = None
            error = raised

        self._clock.call_later(self._latency_s() / 2, lambda: self._resolve(future, result, error))

    def _resolve(self, future: asyncio.Future[Any], result: Any, error: Exception | None) -> None:
        """Complete the future of a finished job, unless the node has died, and schedule the next job."""
        self._busy = False
        if self._dead:
            return
        if future.done():
            pass  # cancelled meanwhile
        elif error is None:
            future.set_result(result)
        else:
            future.set_exception(error)
        self._schedule_next()
