"""Keeps waiting tasks in order, so that waking the first few does not have to visit all others."""

from __future__ import annotations

import asyncio
import itertools
from bisect import bisect_left, bisect_right, insort
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from operator import itemgetter
from typing import Generic, TypeVar

from raftkv_server.locks.queue import Rank

__all__ = ["Wakeups"]

PriorityT = TypeVar("PriorityT", int, Rank)


class Wakeups(Generic[PriorityT]):
    """Futures that tasks wait for, sorted by priority, lowest first. Each future is completed at most once."""

    def __init__(self) -> None:
        self._entries: list[tuple[PriorityT, int, asyncio.Future[None]]] = []
        self._tie_breakers = itertools.count()

    def __bool__(self) -> bool:
        return bool(self._entries)

    @contextmanager
    def register(self, priority: PriorityT) -> Iterator[asyncio.Future[None]]:
        """Yield a future that the `wake` methods complete during the block."""
        wakeup: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        entry = (priority, next(self._tie_breakers), wakeup)
        insort(self._entries, entry)
        try:
            yield wakeup
        finally:
            index = bisect_left(self._entries, entry)
            if index < len(self._entries) and self._entries[index] is entry:
                del self._entries[index]

    def wake(self, priority: PriorityT) -> None:
        """Wake the tasks that have exactly this priority."""
        start = bisect_left(self._entries, priority, key=itemgetter(0))
        self._wake_slice(start, bisect_right(self._entries, priority, key=itemgetter(0)))

    def wake_while(self, is_due: Callable[[PriorityT], bool]) -> None:
        """Wake tasks in order, up to the first whose priority is not due."""
        count = 0
        while count < len(self._entries) and is_due(self._entries[count][0]):
            count += 1
        self._wake_slice(0, count)

    def wake_all(self) -> None:
        self._wake_slice(0, len(self._entries))

    def _wake_slice(self, start: int, end: int) -> None:
        for _priority, _tie_breaker, wakeup in self._entries[start:end]:
            if not wakeup.cancelled():
                wakeup.set_result(None)
        del self._entries[start:end]
