"""Counts the watches of one caller in one worker, and cancels those that a lowered limit no longer allows."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from raftkv_core.errors import Overloaded, RequestError
from raftkv_server._util.watch_guards import Guard
from raftkv_server.rates.messages import Accountant
from raftkv_server.rates.prefix_usage import UsageCounters
from raftkv_server.rates.worker_credit import RateLimiter

__all__ = ["OpenWatch", "WatchCount"]

CLOSING_S: Final = 0.1
"""Time in which other workers report the watches that have just ended."""


class OpenWatch:
    """A watch that counts against its caller's limit. Call the object when the watch closes."""

    __slots__ = ("_close", "_error", "_guards")

    def __init__(self, close: Callable[[OpenWatch], None]) -> None:
        self._close = close
        self._error: Overloaded | None = None
        self._guards: set[Guard] = set()

    def close(self) -> None:
        self._close(self)

    __call__ = close

    def guard(self) -> Guard:
        """Return a context manager that raises Overloaded if a lowered limit cancels this watch."""
        return Guard(self._raise_if_ended, self._guards)

    def end(self, error: Overloaded) -> None:
        self._error = error
        self._close(self)
        for guard in [*self._guards]:
            guard.review()

    def _raise_if_ended(self) -> None:
        if self._error is not None:
            raise self._error


class WatchCount:
    def __init__(self, accountant: Accountant, usage: UsageCounters, worker: int) -> None:
        self._accountant = accountant
        self._tally = usage
        self._worker = worker
        self._open: dict[OpenWatch, None] = {}
        """The open watches, oldest first."""
        self._limit: int | None = None
        self.ending: asyncio.Task[None] | None = None

    def set_limit(self, most: int | None) -> None:
        self._limit = most
        if most is not None and self._open and (self.ending is None or self.ending.done()):
            self.ending = asyncio.ensure_future(self._cancel_excess())

    async def open(self, limiter: RateLimiter | None) -> OpenWatch | None:
        """Register a new watch; return None if the user has reached its limit of watches across all workers.

        `limiter` is the user's rate limiter, or None if the user has no limits.
        """
        limit = self._limit
        if limiter is None or limit is None:
            return self._add()

        if len(self._open) >= limit:
            return None
        watch = await self._open_within_limit(limiter, limit)
        if watch is not None or len(self._open) >= limit:
            return watch
        # The other workers may not yet have reported watches that have just closed, so try once more.
        await asyncio.sleep(CLOSING_S)
        return await self._open_within_limit(limiter, limit)

    async def _open_within_limit(self, limiter: RateLimiter, limit: int) -> OpenWatch | None:
        """Add a watch, and keep it only if the total of all workers is then within `limit`."""
        watch = self._add()
        is_admitted = False
        try:
            is_within_limit = len(self._open) + await self._count_at_other_workers(len(self._open)) <= limit
            # Wait only after the count, or workers would count each other's queued requests as watches.
            if is_within_limit and limiter.is_flooding:
                await limiter.pace()
            is_admitted = is_within_limit
        finally:
            if not is_admitted:
                watch.close()
        return watch if is_admitted else None

    def refusal(self) -> Overloaded:
        return Overloaded(
            f"{self._tally.name} is at its limit of {self._limit or 0:,} watches at this node; cancel some, or ask "
            "an admin to raise the limit",
            code="too_many_watches",
        )

    def _add(self) -> OpenWatch:
        watch = OpenWatch(self._close)
        self._open[watch] = None
        self._tally.count_watches(1)
        return watch

    def _close(self, watch: OpenWatch) -> None:
        if watch in self._open:
            del self._open[watch]
            self._tally.count_watches(-1, is_urgent=self._limit is not None)

    async def _count_at_other_workers(self, own: int) -> int:
        """Report this worker's watch count for the user, and return the total at all other workers."""
        try:
            return await self._accountant.count_watches(self._worker, self._tally.name, own)
        except RequestError as error:
            # While the node is down, a watch may still open and wait for it.
            if error.code != "node_away":
                raise
            return 0

    async def _cancel_excess(self) -> None:
        """Cancel the newest watches until the user is within its limit.

        All workers do so concurrently, so each takes its proportional share of the limit, plus what the others leave
        unused, and counts again.
        """
        while self._open:
            # If the node is busy, count again after the pause.
            with suppress(RequestError):
                total = await self._count_at_other_workers(len(self._open)) + len(self._open)
                limit = self._limit
                if limit is None or total <= limit:
                    return
                own_share = limit * len(self._open) // total
                kept = max(own_share, limit - await self._count_at_other_workers(own_share))
                for watch in [*self._open][kept:]:
                    watch.end(self.refusal())
            await asyncio.sleep(CLOSING_S)
