"""What becomes of the locks of `AsyncClient` when its event loop or the store stands still."""

from __future__ import annotations

import asyncio
import threading

import pytest

from raftkv_client import AsyncClient, Lost
from raftkv_client.background import abandoned_locks, async_renewal
from raftkv_client.connections.async_pool import AsyncPool
from raftkv_client.connections.blocking_pool import BlockingPool
from raftkv_client.steps import keepalive, leases
from raftkv_client.system import clock
from raftkv_core import commands
from raftkv_testing.waiting import DEADLINE_S, wait_for

TTL_S = 600


@pytest.mark.parametrize("kind", [("lock", "a"), ("semaphore", "a", 2)], ids=["lock", "semaphore"])
def test_lock_is_renewed_while_the_event_loop_is_blocked(served, store_url, monkeypatch, caplog, kind):
    """Renewals go on, even if the loop is stuck in a log handler. One warning comes while it is still blocked."""
    monkeypatch.setattr(keepalive, "RENEWALS", 20_000)

    async def main():
        async with AsyncClient(store_url) as db, getattr(db, kind[0])(*kind[1:], ttl=TTL_S) as held:
            renewal = commands.lease_keepalive([int(held.lease, 16)])
            with caplog.handler.lock:
                monkeypatch.setattr(async_renewal, "clock", lambda: clock() + TTL_S)
                wait_for(lambda: served.store.commands.count(renewal) >= 3, "three renewals")
            wait_for(lambda: "event loop" in caplog.text, "the warning")

    asyncio.run(main())
    assert caplog.text.count("the event loop that holds 'a' has been blocked") == 1


@pytest.mark.parametrize("kind", [("elect", "a", "me"), ("lease",)], ids=["election", "lease"])
def test_election_and_lease_are_lost_while_the_event_loop_is_blocked(served, store_url, monkeypatch, kind):
    """The error names the loop."""

    async def main():
        async with AsyncClient(store_url) as db, getattr(db, kind[0])(*kind[1:], ttl=TTL_S):
            for module in (async_renewal, leases):
                monkeypatch.setattr(module, "clock", lambda: clock() + TTL_S)

    with pytest.raises(Lost, match="event loop that renews it was blocked"):
        asyncio.run(main())


def test_event_loop_renews_the_lock_if_no_thread_can_start(served, store_url, monkeypatch):
    """Python 3.12 starts no thread in a handler of `atexit`."""

    def refuse_thread(*_arguments):
        raise RuntimeError("can't create new thread at interpreter shutdown")

    async def main():
        async with AsyncClient(store_url) as db, db.lock("a", ttl=TTL_S) as held:
            renewal = commands.lease_keepalive([int(held.lease, 16)])
            await asyncio.to_thread(wait_for, lambda: renewal in served.store.commands, "a renewal")

    monkeypatch.setattr(keepalive, "RENEWALS", 20_000)
    monkeypatch.setattr(async_renewal, "renew_on_thread", refuse_thread)
    asyncio.run(main())


def test_lock_renewal_stops_when_the_event_loop_closes(served, store_url, run_loop, monkeypatch):
    """A lock that was never released counts as lost once its loop is closed."""
    monkeypatch.setattr(keepalive, "RENEWALS", 20_000)

    async def main():
        async with AsyncClient(store_url) as db:
            return await db.lock("a", ttl=TTL_S).acquire()

    lock = run_loop(main())
    wait_for(lambda: lock._bound.renewer.has_ended, "the end of the renewals")
    assert lock.lost


@pytest.mark.parametrize("moment", ["grant", "block", "release"])
def test_task_cancelled_on_a_blocked_loop_releases_its_lock(served, store_url, monkeypatch, moment):
    """The task and its loop end during the stall, and the claim goes after it."""
    store_answers, exchange, async_exchange = threading.Event(), BlockingPool.exchange, AsyncPool._exchange

    def stalled(*arguments):
        assert store_answers.wait(DEADLINE_S)
        return exchange(*arguments)

    async def cancel_at(now):
        if now == moment:
            asyncio.current_task().cancel()
            await asyncio.Event().wait()

    async def cancelled(pool, node, data, *rest):
        if data.startswith(b"DELETE"):
            await cancel_at("release")
        answer = await async_exchange(pool, node, data, *rest)
        await cancel_at("grant")
        return answer

    async def main():
        async with AsyncClient(store_url) as db, db.lock("a", ttl=TTL_S):
            await cancel_at("block")

    monkeypatch.setattr(BlockingPool, "exchange", stalled)
    monkeypatch.setattr(AsyncPool, "_exchange", cancelled)
    monkeypatch.setattr(abandoned_locks, "GIVE_UP_S", 0.0)
    with pytest.raises(asyncio.CancelledError):
        asyncio.run(main())
    assert served.get("/v1/locks/a").json()["holders"]
    store_answers.set()
    wait_for(lambda: not served.get("/v1/locks/a").json()["holders"], "the claim's removal")
