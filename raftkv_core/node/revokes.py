"""Raises the store's format before the first revoke whose result depends on it (`formats.py`).

Raising it ends the way back to an older release, so the node first looks at the lease. It must see every key that was
attached before the request, also through other members, and therefore waits as for a linearizable read. Once the
store has format 5, revokes no longer wait.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress

from raftkv_core.errors import RequestError
from raftkv_core.machine import commands
from raftkv_core.machine.state import StateMachine
from raftkv_core.node.barrier import ReadBarrier
from raftkv_core.node.batches import Batch
from raftkv_core.node.proposer import Proposer

__all__ = ["Revokes"]


class Revokes:
    def __init__(
        self,
        machine: StateMachine,
        proposer: Proposer,
        barrier: ReadBarrier,
        *,
        can_raise_format: Callable[[], bool],
        now: Callable[[], float],
    ) -> None:
        """`now` is the clock of the batches' deadlines."""
        self._machine = machine
        self._proposer = proposer
        self._barrier = barrier
        self._can_raise_format = can_raise_format
        self._now = now
        self._looking = asyncio.Lock()
        self._tasks: set[asyncio.Task[None]] = set()

    def add(self, batch: Batch, lease: int, author: bytes) -> None:
        """Pass a batch of one revoke to the proposer, at once or after looking at its lease."""
        if not self._can_raise_format():
            self._proposer.add(batch)
            return
        task = asyncio.get_running_loop().create_task(self._look_and_add(batch, lease, author))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _look_and_add(self, batch: Batch, lease: int, author: bytes) -> None:
        """A failed step does not refuse the revoke: if the cause lasts, the proposer reports it."""
        machine = self._machine
        timeout_s = batch.deadline - self._now()
        with suppress(RequestError, asyncio.TimeoutError):
            await asyncio.wait_for(self._barrier.reach("linearizable", timeout_s), timeout_s)
        try:
            async with self._looking:
                await asyncio.sleep(0)  # a look may take milliseconds, and many revokes share a barrier
                by = machine.names.authors.get(author)
                if self._can_raise_format() and machine.leases.needs_format_5(lease, by):
                    with suppress(RequestError):
                        await self._proposer.propose(commands.format_5(), batch.deadline - self._now())
        finally:
            self._proposer.add(batch)
