"""An event loop with simulated time, which jumps to the next timer whenever nothing can run.

    run_virtual(work())             # an hour of `asyncio.sleep` takes no real time

Everything runs in one thread, in a reproducible order: this loop has no sockets, signals or threads.
`run_in_executor` runs functions on the loop, at its next iteration, in no time; with a `SimulatedThread` they take
simulated time.

Instead of hanging, a test fails with an AssertionError if a wait can never end, if the loop never lets time pass, or
if the work takes too many simulated seconds.
"""

from __future__ import annotations

import asyncio
import itertools
from asyncio.base_events import BaseEventLoop
from collections import deque
from collections.abc import Callable, Coroutine
from contextvars import Context, copy_context
from functools import partial
from heapq import heappop, heappush
from typing import Any, Final, TypeVar

from raftkv_testing.simulation.executor import SimulatedThread

__all__ = ["VirtualLoop", "run_virtual"]

T = TypeVar("T")

TURNS_MAX: Final = 100_000
"""Maximum number of loop iterations without time passing; more indicate an endless loop."""

WHEN, NUMBER, CALLBACK, ARGUMENTS, CONTEXT = range(5)
"""The indexes of the fields in a `_Handle`."""


class _Handle(list[Any]):
    """Replaces asyncio's handles: time, number, callback, arguments, context. It is a list, so that C code creates
    and sorts handles: a simulation needs tens of thousands per second."""

    __slots__ = ()

    def cancel(self) -> None:
        self[CALLBACK] = None
        self[ARGUMENTS] = ()

    def cancelled(self) -> bool:
        return self[CALLBACK] is None

    def when(self) -> float:
        return float(self[WHEN])


class VirtualLoop(BaseEventLoop):
    """An event loop with simulated time; see the module."""

    def __init__(self) -> None:
        super().__init__()
        self.ends_at: float | None = None
        """Latest simulated time that the loop may reach."""
        self._now = 0.0
        self._iterations_without_time = 0
        self._timers: list[_Handle] = []
        self._count = itertools.count().__next__
        self.create_future = partial(asyncio.Future, loop=self)  # type: ignore[method-assign]

    get_debug = staticmethod(bool)
    """Returns False. Every future calls this, so it is a builtin that runs no Python code."""

    def time(self) -> float:
        return self._now

    def call_soon(  # type: ignore[override]
        self, callback: Callable[..., Any], *args: Any, context: Context | None = None
    ) -> _Handle:
        handle = _Handle((0.0, 0, callback, args, copy_context() if context is None else context))
        self._ready.append(handle)  # type: ignore[attr-defined]
        return handle

    call_soon_threadsafe = call_soon  # type: ignore[assignment]
    """The same as `call_soon`, since there are no other threads. asyncio calls it to finalize async generators."""

    def call_at(  # type: ignore[override]
        self, when: float, callback: Callable[..., Any], *args: Any, context: Context | None = None
    ) -> _Handle:
        """Timers for the same time fire in the order in which they were set."""
        timer = _Handle((when, self._count(), callback, args, copy_context() if context is None else context))
        heappush(self._timers, timer)
        return timer

    def call_later(  # type: ignore[override]
        self, delay: float, callback: Callable[..., Any], *args: Any, context: Context | None = None
    ) -> _Handle:
        context = copy_context() if context is None else context
        timer = _Handle((self._now + delay, self._count(), callback, args, context))
        heappush(self._timers, timer)
        return timer

    def _run_once(self) -> None:
        """Run iterations until the loop is stopped. There are no external events to poll."""
        while True:
            self._turn()
            if self._stopping:  # type: ignore[attr-defined]
                return

    def _turn(self) -> None:
        """Run one iteration of the event loop. If no callback is ready, the clock first jumps to the next timer."""
        ready: deque[_Handle] = self._ready  # type: ignore[attr-defined]
        timers = self._timers
        # The timers are a heap, earliest first. A cancelled timer or callback has None as its callback.
        while timers and timers[0][CALLBACK] is None:
            heappop(timers)

        if not ready and not self._stopping:  # type: ignore[attr-defined]
            if not timers:
                raise AssertionError("deadlock: no task can run and no timer is set")
            if timers[0][WHEN] > self._now:
                self._advance_clock_to(timers[0][WHEN])

        now = self._now
        while timers and timers[0][WHEN] <= now:
            ready.append(heappop(timers))

        self._iterations_without_time += 1
        if self._iterations_without_time > TURNS_MAX:
            self._iterations_without_time = 0
            raise AssertionError(f"the loop ran {TURNS_MAX:,} iterations without time passing: a task never waits")

        # Callbacks that these schedule run in the next iteration.
        for _ in range(len(ready)):
            _when, _number, callback, args, context = ready.popleft()
            if callback is None:
                continue
            try:
                context.run(callback, *args)
            except (SystemExit, KeyboardInterrupt):
                raise
            except BaseException as error:  # noqa: BLE001 - like asyncio
                self.call_exception_handler({"message": f"Exception in callback {callback!r}", "exception": error})

    def _advance_clock_to(self, when: float) -> None:
        self._now = when
        self._iterations_without_time = 0
        if self.ends_at is not None and when > self.ends_at:
            raise AssertionError(f"the simulation is not done after {self.ends_at:,} simulated seconds")

    def run_in_executor(self, executor: Any, func: Callable[..., T], *args: Any) -> asyncio.Future[T]:  # type: ignore[override]
        """Run the function on the loop, because a single thread keeps the order reproducible."""
        future: asyncio.Future[T] = self.create_future()
        if isinstance(executor, SimulatedThread):
            executor.run(future, partial(func, *args))
        else:
            self.call_soon(_run_into, future, func, args)
        return future


def _run_into(future: asyncio.Future[T], func: Callable[..., T], args: tuple[Any, ...]) -> None:
    if future.cancelled():
        return
    try:
        future.set_result(func(*args))
    except Exception as error:  # noqa: BLE001 - passed on to the future
        future.set_exception(error)


def run_virtual(work: Coroutine[Any, Any, T], *, limit_s: float = 3_600.0) -> T:
    """Run `work` on a new loop, and cancel the tasks that it leaves behind.

    Raises AssertionError if it takes more than `limit_s` simulated seconds.
    """
    loop = VirtualLoop()
    loop.ends_at = limit_s
    try:
        return loop.run_until_complete(work)
    finally:
        loop.ends_at = None
        try:
            loop.run_until_complete(_cancel_rest())
        finally:
            loop.close()


async def _cancel_rest() -> None:
    # This repeats, because a cancelled task may start others.
    while left := asyncio.all_tasks() - {asyncio.current_task()}:
        for task in left:
            task.cancel()
        await asyncio.gather(*left, return_exceptions=True)
    await asyncio.get_running_loop().shutdown_asyncgens()
