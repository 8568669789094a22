"""One lock object serves all threads or tasks of a program, as those of `threading` and `asyncio` do."""

from __future__ import annotations

import asyncio
import os
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from contextvars import Context, copy_context
from unittest import mock

import pytest

from raftkv_client import AsyncClient, Held, Lost, async_handles
from raftkv_client.connections.async_pool import AsyncPool
from raftkv_testing.waiting import DEADLINE_S, wait_for

TTL_S = 600


def test_shared_lock_object_is_exclusive_across_threads(db, store_url):
    """A counter under the lock stays exact, and each thread has a valid fence."""
    lock = db.lock("a", ttl=TTL_S)
    db.put("count", "0")

    def count(_number):
        with lock:
            db.put("count", json=db.get("count").json() + 1)
            return db.txn([lock.fence]).succeeded

    with ThreadPoolExecutor(4) as threads:
        assert all(threads.map(count, range(8)))
    assert (db.get("count").text, lock.locked()) == ("8", False)


def test_shared_lock_object_is_exclusive_across_tasks(store_url, run_loop):
    """Each task has its own token, also in `to_thread`, and cannot enter twice."""

    async def work(lock):
        async with lock:
            with pytest.raises(RuntimeError, match="not reentrant"):
                await lock.acquire()
            return await asyncio.to_thread(lambda: lock.token)

    async def main():
        async with AsyncClient(store_url, timeout=DEADLINE_S) as db:
            lock = db.lock("a", ttl=TTL_S)
            return await asyncio.gather(*(work(lock) for _ in range(4)))

    assert len(set(run_loop(main()))) == 4


@pytest.mark.parametrize("kind", ["semaphore", "shared"])
def test_three_threads_can_hold_one_semaphore_or_shared_lock_object_at_once(db, kind):
    """Three threads are inside at once, and their helper threads see each one's own lease."""
    lock = db.semaphore("a", 3, ttl=TTL_S) if kind == "semaphore" else db.lock("a", ttl=TTL_S, shared=True)
    together = threading.Barrier(3, timeout=DEADLINE_S)

    def work(_number):
        with lock as held, ThreadPoolExecutor(1) as helper:
            together.wait()
            assert helper.submit(lambda: held.lease).result() == lock.lease
            return lock.lease

    with ThreadPoolExecutor(3) as threads:
        assert len(set(threads.map(work, range(3)))) == 3
    assert list(db.range()) == []


def test_another_thread_can_read_the_fence_and_release_the_lock(db):
    """A thread without a claim sees the holder's fence, and can release the lock once."""
    lock = db.lock("a", ttl=TTL_S, wait=0.01)
    with ThreadPoolExecutor(1) as thread:
        assert thread.submit(lock.acquire).result() == lock
    assert not lock.lost
    assert db.txn([lock.fence]).succeeded
    lock.release()
    assert not lock.locked()
    with pytest.raises(RuntimeError, match="not held"):
        lock.release()


def test_workers_release_slots_that_a_producer_acquired(db):
    """One thread may call a semaphore's `acquire` several times."""
    places = db.semaphore("a", 2, ttl=TTL_S)
    assert [places.acquire(blocking=False) for _ in range(3)] == [True, True, False]
    with ThreadPoolExecutor(2) as workers:
        list(workers.map(lambda _number: places.release(), range(2)))
    assert list(db.range()) == []


def test_each_acquire_result_releases_its_own_slot(db):
    """No result stands for a later place."""
    semaphore = db.semaphore("a", 3, ttl=TTL_S)
    places = [semaphore.acquire() for _ in range(3)]
    while places:
        assert {entry.lease for entry in db.range()} == {place.lease for place in places}
        places.pop(0).release()
    assert list(db.range()) == []


@pytest.mark.parametrize("error", [Lost, RuntimeError], ids=["broken", "released"])
def test_former_holder_cannot_release_its_successors_lock(db, error):
    """A block whose claim is gone neither gets the next thread's fence nor releases that thread's claim."""
    lock = db.lock("a", ttl=TTL_S)
    with ThreadPoolExecutor(1) as thread:
        with pytest.raises(error), lock as held:  # noqa: PT012 - what is in the block matters
            if error is Lost:
                db.delete(f"locks/a/{lock.lease}")
            else:
                thread.submit(Context().run, held.release).result()
            successor = thread.submit(lock.acquire).result()
            was_fenced_off = not db.txn([lock.fence]).succeeded
        assert was_fenced_off
        assert db.txn([successor.fence]).succeeded
        successor.release()


def test_two_requests_on_the_same_pool_thread_cannot_both_hold_the_lock(db):
    """FastAPI begins dependencies on any thread, each in its request's context, and ends them on another."""
    lock = db.lock("a", ttl=TTL_S)

    def dependency():
        with lock:
            yield "held"

    with closing(dependency()) as second, ThreadPoolExecutor(1) as thread, closing(dependency()) as first:
        thread.submit(Context().run, next, first).result()
        waiter = thread.submit(Context().run, next, second)
        wait_for(lambda: waiter.done() or db.line("a").waiting, "the second claim")
        first.close()
        assert waiter.result() == "held"
    assert not lock.locked()


def test_forked_child_releases_only_its_own_slot(db):
    """A surplus `release` in the child leaves the parent's claim too."""
    with db.semaphore("a", 2, ttl=TTL_S) as places:
        if not (child := os.fork()):
            holders = 0
            try:
                with places:
                    holders = len(list(db.range()))
                places.release()
            finally:
                os._exit(holders)
        assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 2
        assert [entry.lease for entry in db.range()] == [places.lease]


@pytest.mark.parametrize("ending", ["with", "finally"])
def test_thread_of_a_cancelled_task_cannot_use_the_next_holders_fence(db, store_url, ending):
    """A cancellation does not end `to_thread`. That thread must not write with the next holder's fence."""
    left_behind = []

    async def work(held):
        left_behind.extend([held, copy_context()])
        asyncio.current_task().cancel()
        await asyncio.Event().wait()

    async def request(lock):
        if ending == "with":
            async with lock as held:
                await work(held)
        else:
            held = await lock.acquire()
            try:
                await work(held)
            finally:
                await lock.release()

    async def main():
        async with AsyncClient(store_url, timeout=DEADLINE_S) as client:
            lock = client.lock("a", ttl=TTL_S)
            await asyncio.wait([asyncio.create_task(request(lock))])
            held, context = left_behind
            async with lock:
                assert db.txn([lock.fence]).succeeded
                assert not db.txn([context.run(lambda: lock.fence)]).succeeded
                assert context.run(lambda: held.lost)
                assert not db.txn([held.fence]).succeeded  # also without the task's context

    asyncio.run(main())


def test_worker_does_not_release_the_slot_of_a_with_block(db):
    """`with` and `acquire` may be mixed on one semaphore, and leave no place taken."""
    places = db.semaphore("a", 2, ttl=TTL_S)
    with places, ThreadPoolExecutor(1) as producer, ThreadPoolExecutor(1) as worker:
        producer.submit(Context().run, places.acquire).result()
        worker.submit(Context().run, places.release).result()
        assert [entry.lease for entry in db.range()] == [places.lease]
    assert list(db.range()) == []


def test_a_block_may_release_its_lock_and_take_it_again(db):
    """The result of `with` follows the block's new claim, but not that of a later use."""
    lock = db.lock("a", ttl=TTL_S)
    with lock as held:
        for each in (lock, lock, held):
            each.release()
            each.acquire()
            assert db.txn([held.fence, lock.fence]).succeeded
    lock.acquire()
    assert held.lost
    lock.release()


@pytest.mark.parametrize("helpers", [1, 2])
def test_helper_thread_can_reacquire_the_lock_of_a_with_block(db, helpers):
    """The block gets the new claim and releases it. Helpers use the result of `with`."""
    lock = db.lock("a", ttl=TTL_S)
    with lock as held, ThreadPoolExecutor(1) as first, ThreadPoolExecutor(1) as second:
        for _ in range(2):
            first.submit(held.release).result()
            taken = (first if helpers == 1 else second).submit(held.acquire)
            assert db.txn([taken.result().fence, held.fence, lock.fence]).succeeded
    assert not lock.locked()


def test_helper_thread_keeps_its_own_semaphore_slot(db):
    """Releasing a block's lock does not give it the block's place in a semaphore."""
    lock, places = db.lock("a", ttl=TTL_S), db.semaphore("b", 2, ttl=TTL_S)

    def help_out():
        with places as place:
            held.release()
            return places.lease == place.lease

    with lock as held, places, ThreadPoolExecutor(1) as helper:
        assert helper.submit(help_out).result()
        lock.acquire()


def test_handle_returned_by_with_statement_equals_the_lock_object(db):
    """It is the same key of a dictionary, and a test can patch `lost`."""
    lock = db.lock("a", ttl=TTL_S)
    with lock as held:
        assert held in {lock}
        assert held != db.lock("a")
        with mock.patch.object(held, "lost", True):
            assert held.lost
        assert not held.lost


def test_patched_lost_flag_does_not_affect_later_acquisitions(db, monkeypatch):
    """`monkeypatch` undoes a patch by assigning the old flag, which must not stand for later claims."""
    lock = db.lock("a", ttl=TTL_S)
    with lock, monkeypatch.context() as patches:
        patches.setattr(lock, "lost", True)
    with lock:
        assert not lock.lost


def test_lost_property_can_be_mocked_on_the_lock_class(db):
    """A test does that if the program makes its own lock object."""
    lock = db.lock("a", ttl=TTL_S)
    with mock.patch.object(type(lock), "lost", mock.PropertyMock(return_value=True)), lock as held:
        assert held.lost


def test_fence_is_unchanged_when_a_helper_thread_takes_another_lock(db):
    """It runs in the holder's context, as with `to_thread`, and must not get the fence of an older reader."""
    lock, context = db.lock("a", ttl=TTL_S, shared=True), Context()

    def write():
        with db.lock("b", ttl=TTL_S):
            return db.txn([lock.fence]).succeeded

    with lock, ThreadPoolExecutor(1) as helper:
        db.delete(f"locks/a/{context.run(lock.acquire).lease}")
        assert not helper.submit(context.run, write).result()
        with pytest.raises(Lost):
            context.run(lock.release)  # Django's `sync_to_async` gives the helper's context back to the holder
        assert db.txn([lock.fence]).succeeded


def test_failed_reacquire_does_not_release_the_new_holder(db):
    """The end of the block does not release the claim of the thread that came between."""
    lock = db.lock("a", ttl=TTL_S)
    with ThreadPoolExecutor(1) as thread:
        with pytest.raises(RuntimeError, match="not held"), lock:  # noqa: PT012 - what is in the block matters
            lock.release()
            successor = thread.submit(Context().run, lock.acquire).result()
            assert not lock.acquire(blocking=False)
        assert db.txn([successor.fence]).succeeded
        successor.release()


def test_blocking_lock_raises_instead_of_deadlocking_its_event_loop(db):
    """The second task gets an error, as the first could never continue."""
    lock = db.lock("a", ttl=TTL_S, wait=0.01)

    async def request():
        with lock:
            await asyncio.sleep(0)

    async def main():
        return await asyncio.gather(request(), request(), return_exceptions=True)

    first, second = Context().run(asyncio.run, main())
    assert first is None
    assert isinstance(second, RuntimeError)
    assert "AsyncClient" in str(second)


def test_reentering_an_async_lock_still_raises_after_the_task_used_a_sync_lock(db, store_url):
    """Re-entry still raises after the task has used a blocking lock."""

    async def main():
        async with AsyncClient(store_url) as client, client.lock("a", ttl=TTL_S, wait=0.01) as lock:
            db.lock("b", ttl=TTL_S).acquire().release()
            with pytest.raises(RuntimeError, match="not reentrant"):
                await lock.acquire()

    asyncio.run(main())


@pytest.mark.parametrize("wait", [None, 0.01, 0])
def test_many_waiting_tasks_use_few_connections(store_url, run_loop, monkeypatch, wait):
    """All enter a shared lock together, however short their `wait`, and only two at a time wait in the store."""
    exchange, open_claims, counts = AsyncPool._exchange, set(), []

    async def count_claims(pool, node, data, *rest):
        if data.startswith(b"POST /v1/locks"):
            open_claims.add(data)
            counts.append(len(open_claims))
        answer = await exchange(pool, node, data, *rest)
        open_claims.discard(data)
        return answer

    async def main():
        async with AsyncClient(store_url, timeout=DEADLINE_S) as db:
            lock = db.lock("a", ttl=TTL_S, shared=True, wait=wait)
            holders = await asyncio.gather(*(lock.acquire() for _ in range(8)))
            assert len((await db.line("a")).holders) == 8
            for held in holders:
                await held.release()

    monkeypatch.setattr(async_handles, "WAITERS_MAX", 2)
    monkeypatch.setattr(AsyncPool, "_exchange", count_claims)
    run_loop(main())
    assert max(counts) <= (2 if wait is None else 4)  # two more may ask without waiting


def test_tasks_waiting_in_the_local_lock_queue_get_a_held_error_on_timeout(db, store_url, monkeypatch):
    """Each gets `Held` after its `wait`, and later tasks can take the lock."""

    async def main():
        async with AsyncClient(store_url, timeout=DEADLINE_S) as client:
            lock = client.lock("a", ttl=TTL_S, wait=0.02)
            async with client.lock("a", ttl=TTL_S):
                errors = await asyncio.gather(*(lock.acquire() for _ in range(4)), return_exceptions=True)
            assert [type(error) for error in errors] == [Held] * 4
            await asyncio.to_thread(wait_for, lambda: not list(db.range()), "the end of all claims")
            await (await lock.acquire()).release()

    monkeypatch.setattr(async_handles, "WAITERS_MAX", 1)
    asyncio.run(main())
