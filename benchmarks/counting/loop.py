"""An event loop with real sockets, simulated time and no threads, so that every run takes the same steps.

`VirtualLoop` of raftkv_testing has no sockets, and the transports need uvloop.
"""

from __future__ import annotations

import asyncio
import heapq
import itertools
import time
import types
from collections.abc import Callable, Generator
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final

import uvloop

__all__ = ["InlineLogExecutor", "SteppedLoop", "settle"]

SETTLE_ITERATIONS: Final = 50
"""More event loop iterations than any request needs."""
EPOCH_S: Final = 1_800_000_000.0


@types.coroutine
def settle() -> Generator[None, None, None]:
    """Let the event loop do all work that needs no timer. Unlike `asyncio.sleep`, this runs no counted code."""
    yield from itertools.repeat(None, SETTLE_ITERATIONS)


@dataclass(order=True)
class _Timer:
    due_s: float
    number: int
    callback: Callable[[], object] | None = field(compare=False)

    def when(self) -> float:
        return self.due_s

    def cancel(self) -> None:
        self.callback = None

    def cancelled(self) -> bool:
        return self.callback is None


class SteppedLoop(uvloop.Loop):
    """A loop whose time passes only in `advance`."""

    def __init__(self) -> None:
        super().__init__()
        self._now_s = 1_000.0
        self._timers: list[_Timer] = []
        self._numbers = itertools.count()

    def replace_clocks(self) -> None:
        """Make the module `time` follow this loop, for the rest of the process."""
        vars(time).update(
            monotonic=self.time, clock_gettime=lambda _clock: self._now_s, time=lambda: EPOCH_S + self._now_s
        )

    async def advance(self, seconds: float) -> None:
        """Let time pass, and run the timers that become due."""
        end_s = self._now_s + seconds
        await settle()
        while self._timers and self._timers[0].due_s <= end_s:
            timer = heapq.heappop(self._timers)
            if timer.callback is not None:
                self._now_s = max(self._now_s, timer.due_s)
                timer.callback()
                await settle()
        self._now_s = end_s

    def time(self) -> float:
        return self._now_s

    def call_at(self, when: float, callback: Any, *args: Any, context: Any = None) -> Any:  # type: ignore[override]
        if when <= self._now_s:
            return self.call_soon(callback, *args, context=context)
        timer = _Timer(when, next(self._numbers), partial(callback, *args))
        heapq.heappush(self._timers, timer)
        return timer

    def call_later(self, delay: float, callback: Any, *args: Any, context: Any = None) -> Any:  # type: ignore[override]
        return self.call_at(self._now_s + delay, callback, *args, context=context)

    def run_in_executor(self, _executor: Any, func: Any, *args: Any) -> Any:  # type: ignore[override]
        async def run() -> Any:
            return func(*args)

        return self.create_task(run())


class InlineLogExecutor:
    """A `SyncExecutor` that writes the log on the event loop."""

    def __init__(self) -> None:
        loop: Any = asyncio.get_running_loop()
        self.submit = self.call_soon = loop.call_soon
        self.call_later = loop.call_later
        self.time = loop.time

    def close(self, timeout_s: float) -> bool:  # noqa: ARG002 - there is no thread to wait for
        return True
