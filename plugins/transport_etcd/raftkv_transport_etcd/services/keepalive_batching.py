"""Batches a user's lease renewals from one event loop iteration, across streams, into one command."""

from __future__ import annotations

import asyncio
from collections.abc import Collection
from typing import Final

from raftkv_core import commands
from raftkv_core.values import raise_for_status
from raftkv_server.auth import Forbidden, LimitedStore

__all__ = ["RenewalBatcher"]

LEASES_MAX: Final = 1_000

_Renewed = tuple[int, dict[int, int]]
"""The revision, and each lease's time to live in ms; 0 if it has expired or was revoked."""


class _Batch:
    def __init__(self) -> None:
        self.leases: set[int] = set()
        self.waiters: list[asyncio.Future[_Renewed | None]] = []


class RenewalBatcher:
    def __init__(self) -> None:
        self._open_batches: dict[LimitedStore, _Batch] = {}

    async def renew(self, store: LimitedStore, leases: Collection[int]) -> _Renewed:
        """Renew leases in a shared batch. If the batch fails, the other streams retry alone. Raises RequestError."""
        batch = self._open_batches.get(store)
        if batch is None:
            renewed = await self._run_batch(store, leases)
        elif len(batch.leases) + len(leases) <= LEASES_MAX:
            batch.leases.update(leases)
            waiter = asyncio.get_running_loop().create_future()
            batch.waiters.append(waiter)
            renewed = await waiter
        else:
            renewed = None
        return renewed or await _propose_renewal(store, leases)

    async def _run_batch(self, store: LimitedStore, leases: Collection[int]) -> _Renewed | None:
        """Let a user's other streams add leases for one event loop iteration, then renew all in one command.

        This stream and the others get the same result. None tells each of them to renew its own leases alone.
        """
        batch = _Batch()
        self._open_batches[store] = batch
        renewed = None
        try:
            batch.leases.update(leases)
            try:
                await asyncio.sleep(0)
            finally:
                del self._open_batches[store]
            if batch.waiters:
                # Other streams have joined. Without any, the result stays None, and this stream renews alone.
                renewed = await _propose_renewal(store, batch.leases)
        except Forbidden:
            # The forbidden lease may belong to another stream, which must not fail this one.
            return None
        finally:
            for waiter in batch.waiters:
                is_cancelled = waiter.done()
                if not is_cancelled:
                    waiter.set_result(renewed)

        return renewed


async def _propose_renewal(store: LimitedStore, leases: Collection[int]) -> _Renewed:
    store.begin_request()
    outcome = raise_for_status(await store.propose(commands.lease_keepalive([*leases])))
    return outcome.revision, dict(zip(leases, outcome.payload, strict=True))
