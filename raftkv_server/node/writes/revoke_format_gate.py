"""Upgrades the store's data format before the first lease revoke whose result depends on it (`format_gate.py`).

The upgrade prevents a downgrade to an older release, so the node first checks the lease. It must see every key that
was attached before the request, also through other members, and therefore waits as for a linearizable read. Once the
store has format 5, revokes no longer wait.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress

from raftkv_core import commands
from raftkv_core.commands.entries import COMMAND_WEIGHT_MAX
from raftkv_core.commands.principal import as_principal
from raftkv_core.errors import RequestError
from raftkv_server.fsm.state import StateMachine
from raftkv_server.node.reads.barrier import ReadBarrier
from raftkv_server.node.writes.batches import Batch
from raftkv_server.node.writes.proposer import RETRY_INTERVAL_S, Proposer

__all__ = ["RevokeFormatGate", "catch_up"]


class RevokeFormatGate:
    def __init__(
        self,
        machine: StateMachine,
        proposer: Proposer,
        barrier: ReadBarrier,
        *,
        can_raise_format: Callable[[], bool],
        now: Callable[[], float],
    ) -> None:
        """Create the gate that upgrades the store's data format version before a lease revoke that needs it.

        The read barrier `barrier` waits until entries are applied, not for a storage commit, and is closed with this
        object. `now` is the clock of the batches' deadlines.
        """
        self._machine = machine
        self._proposer = proposer
        self._barrier = barrier
        self._can_raise_format = can_raise_format
        self._now = now
        self._checking = asyncio.Lock()
        self._tasks: set[asyncio.Task[None]] = set()

    def add(self, batch: Batch, lease: int, principal_id: bytes) -> None:
        """Propose a lease revoke, first upgrading the store's data format if this revoke requires it.

        `batch` holds only the command that revokes `lease`, sent by the user `principal_id`.
        """
        if not self._can_raise_format():
            self._proposer.add(batch)
            return
        task = asyncio.get_running_loop().create_task(
            self._raise_format_if_needed(lease, principal_id, batch.deadline)
        )
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        # the proposer refuses the batch if it has expired or the node is stopping
        task.add_done_callback(lambda _task: self._proposer.add(batch))

    async def close(self) -> None:
        """Cancel the pending lease checks. Stop the proposer first, so that it refuses the revokes."""
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        await self._barrier.close()

    async def _raise_format_if_needed(self, lease: int, principal_id: bytes, deadline: float) -> None:
        """Upgrade the store's data format version on behalf of the revoke's sender, if the revoke requires it."""
        machine = self._machine

        def needs_format() -> bool:
            return self._can_raise_format() and machine.leases.needs_format_5(
                lease, machine.users.principals.get(principal_id)
            )

        if not await catch_up(self._barrier, deadline, self._now):
            return
        if machine.leases.weight(lease) < COMMAND_WEIGHT_MAX and not needs_format():
            return

        async with self._checking:
            await asyncio.sleep(0)  # checking a large lease takes milliseconds, and many revokes share a barrier
            if needs_format():
                with suppress(RequestError):  # if the cause lasts, the proposer reports it for the revoke
                    await self._proposer.propose(
                        as_principal(principal_id, commands.format_5()), deadline - self._now()
                    )


async def catch_up(barrier: ReadBarrier, deadline: float, now: Callable[[], float]) -> bool:
    """Wait until all acknowledged writes are applied locally; return False at the deadline.

    Failures, as during an election, are retried.
    """
    while (timeout_s := deadline - now()) > 0:
        with suppress(RequestError, asyncio.TimeoutError):
            await asyncio.wait_for(barrier.reach("linearizable", timeout_s), timeout_s)
            return True
        await asyncio.sleep(min(RETRY_INTERVAL_S, deadline - now()))
    return False
