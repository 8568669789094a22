"""An event that is set once, and that no interrupt can leave locked.

`threading.Event` takes its mutex in Python code. Ctrl-C at that moment leaves it taken, and other threads hang.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from contextlib import suppress
from functools import partial

__all__ = ["Latch"]


class Latch:
    """A one-shot event that any thread may set, and that threads and tasks of any event loop may wait for."""

    def __init__(self) -> None:
        self._is_set = False
        self._wakers: set[Callable[[], object]] = set()

    def is_set(self) -> bool:
        return self._is_set

    def set(self) -> None:
        self._is_set = True
        for wake in self._wakers.copy():
            # The waiter may be awake already, or its event loop may be closed.
            with suppress(RuntimeError):
                wake()

    def wait(self, timeout: float | None = None) -> bool:
        """Wait up to `timeout` seconds, and return whether the latch is set."""
        gate = threading.Lock()
        gate.acquire()
        wake = gate.release
        self._wakers.add(wake)
        try:
            if not self._is_set:
                gate.acquire(timeout=-1 if timeout is None else max(0.0, timeout))
        finally:
            self._wakers.discard(wake)
        return self._is_set

    async def wait_async(self, timeout: float | None = None) -> None:
        """Like `wait`, for a task."""
        import asyncio  # noqa: PLC0415 - it would slow down every start

        loop = asyncio.get_running_loop()
        woken = asyncio.Event()
        wake = partial(loop.call_soon_threadsafe, woken.set)
        self._wakers.add(wake)
        timer = None if timeout is None else loop.call_later(timeout, woken.set)
        try:
            if not self._is_set:
                await woken.wait()
        finally:
            self._wakers.discard(wake)
            if timer:
                timer.cancel()
