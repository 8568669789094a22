"""Batches a user's lease renewals from one event loop iteration, across streams, into one command."""

from __future__ import annotations

import asyncio
from collections.abc import Collection
from typing import Final

from raftkv_core import commands
from raftkv_core.values import raise_for_status
from raftkv_server.auth import Forbidden, LimitedStore

__all__ = ["Renewals"]

LEASES_MAX: Final = 1_000

_Renewed = tuple[int, dict[int, int]]
"""The revision, and each lease's time to live in ms; 0 if it has expired or was revoked."""


class _Batch:
    def __init__(self) -> None:
        self.leases: set[int] = set()
        self.waiters: list[asyncio.Future[_Renewed | None]] = []


class Renewals:
    def __init__(self) -> None:
        self._open_batches: dict[LimitedStore, _Batch] = {}

    async def renew(self, store: LimitedStore, leases: Collection[int]) -> _Renewed:
        """Renew leases in a shared batch. If the batch fails, the other streams retry alone. Raises RequestError."""
        group = self._open_batches.get(store)
        if group is None:
            renewed = await self._run_batch(store, leases)
        elif len(group.leases) + len(leases) <= LEASES_MAX:
            group.leases.update(leases)
            waiter = asyncio.get_running_loop().create_future()
            group.waiters.append(waiter)
            renewed = await waiter
        else:
            renewed = None
        return renewed or await _propose(store, leases)

    async def _run_batch(self, store: LimitedStore, leases: Collection[int]) -> _Renewed | None:
        """Let other streams join for one loop iteration, then renew for all. None tells each to renew alone."""
        group = self._open_batches[store] = _Batch()
        renewed = None
        try:
            group.leases.update(leases)
            try:
                await asyncio.sleep(0)
            finally:
                del self._open_batches[store]
            if group.waiters:
                renewed = await _propose(store, group.leases)
        except Forbidden:  # perhaps for another stream's lease
            return None
        finally:
            for waiter in group.waiters:
                if not waiter.done():
                    waiter.set_result(renewed)

        return renewed


async def _propose(store: LimitedStore, leases: Collection[int]) -> _Renewed:
    store.begin_request()
    outcome = raise_for_status(await store.propose(commands.lease_keepalive([*leases])))
    return outcome.revision, dict(zip(leases, outcome.payload, strict=True))
