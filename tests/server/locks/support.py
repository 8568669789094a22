"""Helpers for tests of claims on a store in simulated time."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any

from raftkv_server.locks import Claim, Claims, HolderInfo
from raftkv_testing.in_memory_store import MachineStore
from raftkv_testing.simulation.virtual import run_virtual

Work = Callable[[MachineStore, Claims], Coroutine[Any, Any, None]]


def on_a_store(work: Work) -> None:
    async def run() -> None:
        store = MachineStore()
        await work(store, Claims(store, b"locks"))
        await asyncio.sleep(60)
        await store.close()

    run_virtual(run())


def keys(store: MachineStore) -> set[bytes]:
    """Return all keys in the store."""
    present: dict[bytes, bool] = {}
    for change in store.all_changes(0):
        present[change.key] = change.record is not None
    return {key for key, there in present.items() if there}


async def claim(claims: Claims, name: str = "a", *, wait_s: float = 1_000.0, holders: int = 1) -> Claim:
    return await claims.claim(name, HolderInfo(holder="me", holders=holders), ttl_ms=9_000, wait_s=wait_s)
