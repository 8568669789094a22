"""Mistakes that admit no second holder.

Some correct programs make the same calls, such as a pooled thread that was refused in one request and releases the
lock in the next. So each refusal must name the remedy.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from functools import partial

import pytest

from raftkv_client import Held

REMEDY = "the result of `with` or `acquire"
releases_nothing = partial(pytest.warns, RuntimeWarning, match="held.release")


def look_up_directly(lock, _name):
    return lock.acquire


@pytest.mark.parametrize("holder_changes", [False, True])
@pytest.mark.parametrize("blocking", [False, True])
def test_thread_that_failed_to_acquire_can_neither_write_nor_release(store, first, blocking, holder_changes):
    """The program ignores that `acquire` raised or returned False."""
    lock = store.lock(wait=0)
    held = first.run(lock.acquire)
    with suppress(Held):
        lock.acquire(blocking)
    if holder_changes:
        first.run(lock.release)
        held = first.run(lock.acquire)
    assert lock.lost
    assert not store.can_write(lock)
    with releases_nothing():
        lock.release()
    held.release()


@pytest.mark.parametrize("attribute", ["fence", "token", "lost"])
def test_reading_lock_attributes_from_a_non_holder_thread_logs_one_hint(store, first, caplog, attribute):
    """The holder's own reads log nothing."""
    lock = store.lock()
    with lock:
        assert not first.run(lock.acquire, False)
        getattr(lock, attribute)
        assert REMEDY not in caplog.text
        for _ in range(2):
            first.run(getattr, lock, attribute)
    assert caplog.text.count(REMEDY) == 1


def test_thread_that_failed_to_acquire_releases_no_semaphore_slot(store, first):
    """A full semaphore admits no third holder."""
    slots = store.semaphore(2)
    holders = [slots.acquire(), slots.acquire()]
    assert not first.run(slots.acquire, False)
    with releases_nothing():
        first.run(slots.release)
    for held in holders:
        held.release()


def test_former_holder_cannot_write_or_release_after_a_forced_release(store, first):
    """A watchdog has released the lock, and another thread holds it now."""
    lock = store.lock()
    lock.acquire()
    first.run(lock.release)
    held = first.run(lock.acquire)
    assert not store.can_write(lock)
    with pytest.raises(RuntimeError, match=REMEDY):
        lock.release()
    held.release()


def test_release_from_another_thread_inside_a_with_block_raises(store, first):
    """The block still holds the lock afterwards."""
    lock = store.lock()
    with lock:
        with pytest.raises(RuntimeError, match=REMEDY):
            first.run(lock.release)
        assert store.can_write(lock)


@pytest.mark.parametrize("look_up", [look_up_directly, getattr], ids=["directly", "by a proxy"])
async def test_task_cancelled_before_its_thread_starts_releases_nothing(store, first, look_up):
    """`acquire` was looked up, but never called."""
    lock = store.lock()
    held = first.run(lambda: lock.acquire(blocking=True))
    with pytest.raises(asyncio.TimeoutError):
        await asyncio.wait_for(asyncio.to_thread(look_up(lock, "acquire")), 0)
    with releases_nothing():
        lock.release()
    held.release()


async def test_task_that_failed_to_acquire_does_not_release_its_subtasks_lock(store):
    """Inspecting the object does not erase the refusal either."""
    lock = store.lock()
    with store.lock():
        assert not look_up_directly(lock, "acquire")(blocking=False)
    held = await asyncio.create_task(asyncio.to_thread(lambda: lock.acquire(blocking=True)))
    assert hasattr(lock, "acquire")
    with releases_nothing():
        lock.release()
    held.release()


async def test_task_whose_wait_timed_out_releases_nothing(store):
    """`wait_for` is inside the `try` whose `finally` releases."""
    lock = store.async_lock()

    async def request():
        try:
            await asyncio.wait_for(lock.acquire(), 0)
        finally:
            await lock.release()

    await lock.acquire()
    with releases_nothing(), pytest.raises(asyncio.TimeoutError):
        await asyncio.create_task(request())
    await lock.release()
