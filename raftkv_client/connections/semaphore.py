"""A semaphore for asyncio with a timeout, which serves its waiters in order.

asyncio's own has no timeout, and before Python 3.11 it lets some waiters overtake others.
"""

from __future__ import annotations

import asyncio
from collections import deque

__all__ = ["FifoSemaphore"]


class FifoSemaphore:
    """An asyncio semaphore that wakes its waiters in FIFO order, and whose `acquire` takes a timeout."""

    def __init__(self, number: float) -> None:
        """Create a semaphore for `number` concurrent holders; `math.inf` means no limit."""
        self._free = number
        self._waiting: deque[asyncio.Future[bool]] = deque()

    async def acquire(self, timeout: float) -> bool:
        """Wait for the semaphore. Returns False after the timeout."""
        if self._free:
            self._free -= 1
            return True

        loop = asyncio.get_running_loop()
        waiter: asyncio.Future[bool] = loop.create_future()
        self._waiting.append(waiter)
        timer = loop.call_later(timeout, _wake, waiter, False)
        try:
            return await waiter
        except asyncio.CancelledError:
            # The task may have been given the semaphore just as it was cancelled.
            if not waiter.cancelled() and waiter.result():
                self.release()
            raise
        finally:
            timer.cancel()

    def release(self) -> None:
        while self._waiting:
            if _wake(self._waiting.popleft(), True):
                return
        self._free += 1


def _wake(waiter: asyncio.Future[bool], is_given: bool) -> bool:
    """Wake a waiting task with whether it got the semaphore. Returns False if the task no longer waits."""
    if waiter.done():
        return False
    waiter.set_result(is_given)
    return True
