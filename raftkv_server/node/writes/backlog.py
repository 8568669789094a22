"""Counts the commands that a proposer has accepted and not yet completed, and holds those that are still queued."""

from __future__ import annotations

import asyncio
from collections import deque
from operator import attrgetter

from raftkv_server.node.writes.batches import Batch
from raftkv_server.node.writes.txn_throttle import CostlyQueue

__all__ = ["Backlog"]


class Backlog:
    """Holds the commands that wait to be proposed, and limits their number and size.

    There are two queues: `costly` for commands that may take long to apply, and `queue` for all others. The counters
    `commands` and `bytes` also include commands that were proposed but are not applied yet.
    """

    def __init__(self, commands_max: int, bytes_max: int) -> None:
        self.queue: deque[Batch] = deque()
        self.costly = CostlyQueue()
        self.commands = 0
        self.bytes = 0
        self._commands_max = commands_max
        self._bytes_max = bytes_max
        self._drained: asyncio.Future[None] | None = None

    def count_fitting(self, batch: Batch) -> int:
        """Return how many of the batch's commands fit within the limits on pending commands and bytes."""
        factor = 2 if batch.renews else 1  # capacity is reserved for lease renewals
        free_commands = factor * self._commands_max - self.commands
        free_bytes = factor * self._bytes_max - self.bytes
        count = len(batch.commands)
        if count <= free_commands and batch.bytes <= free_bytes:
            return count
        return batch.fitting(free_commands, free_bytes, count)

    def add_pending(self, batch: Batch) -> None:
        """Count a batch's commands and bytes against the limits on pending writes, without queuing the batch."""
        self.commands += len(batch.commands)
        self.bytes += batch.bytes

    def remove_pending(self, commands: int, size_bytes: int) -> None:
        """Stop counting commands against the limits on pending writes, because they have succeeded or failed."""
        self.commands -= commands
        self.bytes -= size_bytes
        if self._drained is not None and not self.commands and not self._drained.done():
            self._drained.set_result(None)

    def append(self, batch: Batch) -> None:
        """Add a batch to the end of its queue, regardless of the limits."""
        self.add_pending(batch)
        if batch.cost:
            self.costly.add(batch)
        else:
            self.queue.append(batch)

    def requeue(self, batches: list[Batch]) -> None:
        """Queue the batches of a log entry that will never be applied, to propose them again.

        They go to the head of the queue in their original order, except expensive ones, which have their own queue.
        """
        for batch in batches:
            self.add_pending(batch)
            if batch.cost:
                self.costly.add(batch)

        retried = [batch for batch in batches if not batch.cost]
        # An earlier entry may have failed just before this one, and its batches must stay ahead.
        while self.queue and self.queue[0].retry_order:
            retried.append(self.queue.popleft())
        retried.sort(key=attrgetter("retry_order"))
        self.queue.extendleft(reversed(retried))

    def take_expired(self, now: float) -> list[Batch]:
        """Remove and return the queued batches whose deadline has passed, except those in the `costly` queue."""
        expired = [batch for batch in self.queue if batch.deadline <= now]
        if expired:
            self.queue = deque([batch for batch in self.queue if batch.deadline > now])
        return expired

    async def wait_until_empty(self, timeout_s: float) -> None:
        """Return when no command is queued or in flight, or after `timeout_s`."""
        if self.commands:
            self._drained = asyncio.get_running_loop().create_future()
            await asyncio.wait([self._drained], timeout=timeout_s)
