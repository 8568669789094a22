"""Correct asyncio programs that share a lock object, of either client."""

from __future__ import annotations

import asyncio
import inspect
import threading
from unittest import mock

import pytest

from raftkv_client import Held, Lost


async def test_tasks_can_acquire_a_lock_through_to_thread(store):
    """Each task writes on a thread, and releases on the event loop."""
    lock = store.lock()

    async def request():
        await asyncio.to_thread(lock.acquire)
        try:
            assert await asyncio.to_thread(store.can_write, lock)
        finally:
            lock.release()

    await asyncio.gather(request(), request(), request())


async def test_task_can_use_its_lock_from_any_executor_thread(store, first, second):
    """A thread's earlier attempts for the task, failed or released, do not matter."""
    lock = store.lock()
    with store.lock():
        assert not await second.run_for_task(lock.acquire, False)
    for taker, writer in ((first, second), (second, first), (first, first)):
        await taker.run_for_task(lock.acquire)
        try:
            assert await writer.run_for_task(store.can_write, lock)
        finally:
            await writer.run_for_task(lock.release)


async def test_second_task_on_the_same_pooled_thread_finds_the_lock_held(store, first):
    """The second task finds the lock held, which is no re-entry."""
    lock = store.lock(wait=0)

    async def acquire():
        return await first.run_for_task(lock.acquire)

    held = await asyncio.create_task(acquire())
    with pytest.raises(Held):
        await acquire()
    held.release()
    await acquire()
    await first.run_for_task(lock.release)


async def test_hasattr_does_not_count_as_an_acquire(store):
    """`hasattr` is no attempt to acquire."""
    lock = store.lock()
    assert hasattr(lock, "acquire")
    assert await asyncio.to_thread(lambda: lock.acquire(blocking=False))
    lock.release()


async def test_inspecting_a_held_lock_does_not_change_its_ownership(store):
    """A subtask still acts for its parent afterwards."""
    lock = store.lock()

    async def job():
        inspect.getmembers(lock)
        assert store.can_write(lock)
        lock.release()

    lock.acquire()
    await asyncio.create_task(job())


async def test_threading_condition_created_in_a_task_works(store, first):
    """uvicorn imports modules inside a task, and threads use their objects later."""
    condition = threading.Condition(store.lock())

    def wait():
        with condition:
            condition.notify()
            return condition.wait(0)

    assert [first.run(wait), wait(), first.run(wait)] == [False] * 3


async def test_bound_semaphore_methods_release_the_calling_threads_slot(store, first, second):
    """Each thread reads and releases its own slot, beside an older holder."""
    slots = store.semaphore(3)
    acquire, release = slots.acquire, slots.release
    with slots:
        for thread in (first, second):
            held = thread.run(acquire)
            assert thread.run(lambda: slots.lease) == held.lease
            thread.run(release)
            assert held.lost


async def test_semaphore_reports_the_lease_of_the_calling_task(store, first):
    """The slot that `to_thread` took belongs to the task."""
    slots = store.semaphore(2)
    assert first.run(lambda: slots.acquire(blocking=False))
    held = await asyncio.to_thread(slots.acquire)
    assert slots.lease == held.lease
    held.release()
    first.run(slots.release)


async def test_task_whose_lock_expired_cannot_write_but_the_next_holder_can(store):
    """Both tasks use the shared object."""
    lock = store.lock()

    async def succeed():
        await asyncio.to_thread(lock.acquire)
        assert store.can_write(lock)
        lock.release()

    store.expire(await asyncio.to_thread(lock.acquire))
    await asyncio.create_task(succeed())
    assert not store.can_write(lock)
    with pytest.raises(Lost):
        lock.release()


async def test_task_whose_lock_expired_cannot_write_from_the_new_holders_thread(store, first, second):
    """A pooled thread does not pass one task's fence to another."""
    lock = store.lock()

    async def succeed():
        return await second.run_for_task(lock.acquire)

    store.expire(await first.run_for_task(lock.acquire))
    successor = await asyncio.create_task(succeed())
    assert not await second.run_for_task(store.can_write, lock)
    with pytest.raises(Lost):
        lock.release()
    successor.release()


async def test_lock_works_under_wait_for_and_shield(store):
    """Both may run the lock's methods in other tasks."""
    lock = store.async_lock()

    async def request():
        for _ in range(2):
            await asyncio.wait_for(lock.acquire(), 60)
            assert store.can_write(lock)
            await asyncio.shield(lock.release())

    await asyncio.gather(request(), request())


async def test_long_lived_worker_task_can_release_locks_acquired_by_request_tasks(store):
    """The first request starts the worker, which so inherits that request's context."""
    lock, jobs, workers = store.async_lock(), asyncio.Queue(), []

    async def work():
        for _ in range(3):
            await jobs.get()
            await lock.release()

    async def request():
        await lock.acquire()
        if not workers:
            workers.append(asyncio.create_task(work()))
        jobs.put_nowait("job")

    for _ in range(3):
        await asyncio.create_task(request())
    await workers[0]


async def test_inspect_recognizes_async_acquire_as_a_coroutine_function(store):
    """Libraries such as tenacity use `inspect` to decide whether to await a function."""
    lock = store.async_lock()
    assert inspect.iscoroutinefunction(lock.acquire)
    assert lock.acquire in [lock.acquire]
    assert next(iter(inspect.signature(lock.acquire).parameters)) == "blocking"


async def test_lock_objects_can_be_mocked(store):
    """Mocks follow the objects' signatures, and spies keep the lock working."""
    lock = store.lock()
    await mock.create_autospec(store.async_lock()).acquire(blocking=False)
    with mock.create_autospec(lock), mock.patch.object(lock, "acquire", wraps=lock.acquire) as spy:
        for _ in range(2):
            lock.acquire()
            assert store.can_write(lock)
            lock.release()
    assert spy.call_count == 2
