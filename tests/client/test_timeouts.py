"""`acquire(timeout=…)`, and timeouts that are given as a `timedelta`."""

from __future__ import annotations

import asyncio
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import pytest

from raftkv_client import AsyncClient, Client, Held
from raftkv_testing.waiting import DEADLINE_S, wait_for
from tests.support.loops import on_a_loop

SHORT, LONG = timedelta(milliseconds=10), timedelta(seconds=DEADLINE_S)


@pytest.mark.parametrize("timeout", [0, -0.5, SHORT])
def test_acquire_returns_false_after_its_timeout(db, timeout):
    """The failed caller leaves the queue, and cannot release the holder of the same object."""
    lock = db.lock("job")
    with lock as held, ThreadPoolExecutor(1) as pool:
        assert pool.submit(lock.acquire, timeout=timeout).result() is False
        with pytest.warns(RuntimeWarning, match="nothing was released"):
            pool.submit(lock.release).result()
        assert db.txn([held.fence]).succeeded
        wait_for(lambda: not db.line("job").waiting, "an empty queue")


def test_acquire_timeout_overrides_the_locks_wait_setting_for_one_call(db):
    """The caller gets a handle once the lock is free, and later calls use `wait` again."""
    lock = db.lock("job", wait=0)
    with ThreadPoolExecutor(1) as pool, db.lock("job"):
        waiter = pool.submit(lock.acquire, timeout=LONG)
        wait_for(lambda: db.line("job").waiting, "the waiter")
    assert db.txn([waiter.result().fence]).succeeded
    with pytest.raises(Held):
        lock.acquire(timeout=-1)
    with pytest.raises(ValueError, match="not both"):
        lock.acquire(blocking=False, timeout=1)
    waiter.result().release()


@on_a_loop
async def test_async_acquire_returns_the_handle_or_false(store_url, db):
    """A blocking client that would stall the holder's loop still gets an error."""
    async with AsyncClient(store_url, timeout=LONG) as client:
        lock = client.lock("job")
        held = await asyncio.create_task(lock.acquire(timeout=LONG))
        assert await lock.acquire(timeout=SHORT) is False
        with pytest.raises(RuntimeError, match="another task"):
            db.lock("job").acquire(timeout=SHORT)
        assert (await client.txn([held.fence])).succeeded
        await held.release()
        async with client.view("a") as view:
            await view.wait_for(await client.put("a", "1", timeout=LONG), LONG)
            assert view == {"": "1"}


def test_timeouts_accept_a_timedelta(store_url):
    """That holds for the client, its calls, and the waits of views and leases."""
    with Client(store_url, timeout=LONG) as db, db.view() as view, db.lease() as lease:
        view.wait_for(db.put_many({"a": "1"}, timeout=LONG), LONG)
        assert [entry.key for entry in db.range(timeout=LONG)] == list(view) == ["a"]
        assert lease.lost.wait(SHORT) is False
