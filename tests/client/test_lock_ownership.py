"""The rules of a shared lock object: no caller gets the fence of another, or releases another's block."""

from __future__ import annotations

import asyncio
import gc
import inspect
import itertools
import weakref
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, ExitStack, nullcontext
from contextvars import Context
from dataclasses import dataclass
from functools import partial
from typing import Any
from unittest.mock import create_autospec

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule, run_state_machine_as_test

from raftkv_client import AsyncClient, AsyncLock, Client, Held, Lock, Lost
from raftkv_testing.waiting import DEADLINE_S

TTL_S = 600
CALLERS = range(3)
NAMES = map(str, itertools.count())
releases_nothing = partial(pytest.warns, RuntimeWarning, match="nothing was released")


class Threads:
    """Callers that are threads."""

    def __init__(self, url):
        self.client = Client(url, timeout=DEADLINE_S)
        self._threads = [ThreadPoolExecutor(1) for _ in CALLERS]

    def call(self, caller, function):
        return self._threads[caller].submit(function).result()

    def open_block(self, lock):
        stack = ExitStack()
        return partial(stack.enter_context, lock), stack.close

    def close(self):
        self.client.close()
        for thread in self._threads:
            thread.shutdown()


class Tasks:
    """Callers that are tasks of one event loop."""

    def __init__(self, url):
        self.client = AsyncClient(url, timeout=DEADLINE_S)
        self._loop = asyncio.new_event_loop()
        self._queues = [asyncio.Queue() for _ in CALLERS]
        self._tasks = [self._loop.create_task(self._serve(queue)) for queue in self._queues]

    async def _serve(self, queue):
        while True:
            function, done = await queue.get()
            try:
                result = function()
                done.set_result(await result if inspect.isawaitable(result) else result)
            except Exception as error:  # noqa: BLE001 - `call` raises it
                done.set_exception(error)

    def call(self, caller, function):
        self._queues[caller].put_nowait((function, done := self._loop.create_future()))
        return self._loop.run_until_complete(done)

    def open_block(self, lock):
        stack = AsyncExitStack()
        return partial(stack.enter_async_context, lock), stack.aclose

    def close(self):
        for task in self._tasks:
            task.cancel()
        self._loop.run_until_complete(self.client.close())
        self._loop.close()


class TasksWithThreads(Tasks):
    """Callers that are tasks, and run the blocking client's `acquire` in `asyncio.to_thread`."""

    open_block = Threads.open_block

    def __init__(self, url):
        super().__init__(url)
        self._async_client, self.client = self.client, Client(url, timeout=DEADLINE_S)

    def call(self, caller, function):
        if getattr(function, "__name__", "") == "acquire":
            return super().call(caller, lambda: asyncio.to_thread(function.__self__.acquire))
        return super().call(caller, function)

    def close(self):
        self.client.close()
        self.client = self._async_client
        super().close()


@dataclass(eq=False)
class Claim:
    held: Any
    lease: str
    leave: Any
    """Ends its block; None if `acquire` made it."""
    is_broken: bool = False
    may_be_orphaned: bool = False


FAILED = Claim(None, "", None)


class Ownership(RuleBasedStateMachine):
    """Three callers share one object. A model says which claims the store has, and which one each caller sees."""

    def __init__(self, db, make_callers, kind):
        super().__init__()
        self.db, self.callers, self.kind = db, make_callers(), kind
        name, client = next(NAMES), self.callers.client
        if kind == "semaphore":
            self.lock = client.semaphore(name, 2, ttl=TTL_S, wait=0)
        else:
            self.lock = client.lock(name, ttl=TTL_S, wait=0, shared=kind == "shared")
        self.prefix = f"{'semaphores' if kind == 'semaphore' else 'locks'}/{name}/"
        self.places = {"exclusive": 1, "semaphore": 2, "shared": 1_000}[kind]
        self.claims, self.unreleased = [], []
        self.own = dict.fromkeys(CALLERS)

    def list_stored(self):
        return [each for each in self.unreleased if not each.is_broken]

    @rule(caller=st.sampled_from(CALLERS), is_block=st.booleans())
    def take(self, caller, is_block):
        enter, leave = self.callers.open_block(self.lock) if is_block else (self.lock.acquire, None)
        if self.own[caller] in self.unreleased:
            return
        if len(self.list_stored()) >= self.places:
            with pytest.raises(Held):
                self.callers.call(caller, enter)
            self.own[caller] = FAILED
            return
        held = self.callers.call(caller, enter)
        claim = self.own[caller] = Claim(held, held.lease, leave)
        self.claims.append(claim)
        self.unreleased.append(claim)

    def end(self, caller, claim, function):
        with pytest.raises(Lost) if claim.is_broken else nullcontext():
            self.callers.call(caller, function)
        self.unreleased.remove(claim)
        if self.own[caller] is claim:
            self.own[caller] = None

    def refuse(self, caller, function):
        with pytest.raises(RuntimeError, match="not held"):
            self.callers.call(caller, function)

    @rule(caller=st.sampled_from(CALLERS))
    def release_the_shared_object(self, caller):
        own = self.own[caller]
        acquired = [each for each in self.unreleased if not each.leave]
        if own in self.unreleased:
            self.end(caller, own, own.leave or self.lock.release)
        elif own is FAILED or not self.claims:
            with releases_nothing():
                self.callers.call(caller, self.lock.release)
        elif not acquired or (own and (own.leave or self.kind == "exclusive")):
            self.refuse(caller, self.lock.release)
        else:
            self.end(caller, acquired[0], self.lock.release)
            for successor in acquired[1:]:
                successor.may_be_orphaned = self.kind == "exclusive"

    @precondition(lambda self: self.claims)
    @rule(caller=st.sampled_from(CALLERS), age=st.integers(0, 3))
    def end_a_result_or_block(self, caller, age):
        claim = self.claims[-1 - age % len(self.claims)]
        if claim in self.unreleased:
            self.end(caller, claim, claim.leave or claim.held.release)
        else:
            self.refuse(caller, claim.held.release)

    @precondition(list_stored)
    @rule()
    def break_a_claim(self):
        claim = self.list_stored()[0]
        claim.is_broken = self.db.delete(self.prefix + claim.lease)

    @invariant()
    def store_and_callers_agree_with_the_model(self):
        assert {entry.lease for entry in self.db.range(self.prefix)} == {each.lease for each in self.list_stored()}
        oldest = next(iter(self.unreleased), FAILED)
        for caller, own in self.own.items():
            meant = [own or (FAILED if oldest.may_be_orphaned else oldest), *self.claims]
            seen = self.callers.call(caller, lambda: [self.lock.lease, *(each.held.lease for each in self.claims)])
            assert seen == [each.lease if each in self.unreleased else "" for each in meant]

    def teardown(self):
        try:
            for claim in self.unreleased.copy():
                self.end(0, claim, claim.leave or claim.held.release)
        finally:
            self.callers.close()


@pytest.mark.parametrize("examples", [6, pytest.param(60, marks=pytest.mark.long)])
@pytest.mark.parametrize("kind", ["exclusive", "shared", "semaphore"])
@pytest.mark.parametrize("callers", [Threads, Tasks, TasksWithThreads])
def test_lock_ownership_matches_the_model(db, served, store_url, callers, kind, examples):
    """Any order of attempts, releases, ends of blocks and broken claims gives the results of the table."""
    run_state_machine_as_test(
        lambda: Ownership(db, partial(callers, store_url), kind),
        settings=settings(max_examples=examples, stateful_step_count=25, deadline=None),
    )


@pytest.mark.parametrize("through_result", [False, True])
def test_thread_that_failed_to_acquire_cannot_use_the_fence_or_release_the_lock(db, through_result):
    """That includes a program that shares the result of `acquire` as its lock object."""
    lock = db.lock("a", ttl=TTL_S)
    assert not db.txn([lock.fence]).succeeded
    with ThreadPoolExecutor(1) as holder:
        held = holder.submit(lock.acquire).result()
        shared = held if through_result else lock
        assert not shared.acquire(blocking=False)
        assert not db.txn([shared.fence]).succeeded
        with releases_nothing() as caught:
            shared.release()
        assert (caught[0].filename, lock.locked()) == (__file__, True)
        holder.submit(held.release).result()


def test_release_is_a_no_op_after_acquire_timed_out_in_a_subtask(store_url):
    """Before Python 3.12, `wait_for` runs `acquire` in a task of its own."""

    async def request(lock):
        with pytest.raises(asyncio.TimeoutError):
            await asyncio.wait_for(asyncio.create_task(lock.acquire()), 0.01)
        await lock.release()

    async def main():
        async with AsyncClient(store_url) as client:
            lock = client.lock("a", ttl=TTL_S)
            held = await lock.acquire()
            with releases_nothing():
                await asyncio.create_task(request(lock))
            await held.release()

    asyncio.run(main())


def test_failed_acquire_in_to_thread_releases_nothing(db):
    """`asyncio.to_thread` runs `acquire` in another context, and only the exception comes back."""
    lock = db.lock("a", ttl=TTL_S, wait=0)
    held = Context().run(lock.acquire)
    with releases_nothing(), pytest.raises(Held):  # noqa: PT012 - the `finally` matters
        try:
            Context().run(lock.acquire)
        finally:
            lock.release()
    held.release()


def test_handle_returned_by_acquire_can_be_reused_as_a_lock(db):
    """A program may keep only that object, and release it on another thread."""
    lock = db.lock("a", ttl=TTL_S).acquire()
    lock.release()
    lock.acquire()
    assert db.txn([lock.fence]).succeeded
    Context().run(lock.release)
    assert not lock.locked()


def test_exit_called_in_a_different_context_releases_only_when_all_holders_have_exited(db):
    """A wrapper calls `__enter__` and `__exit__` itself, each in a context of its own."""
    lock = db.lock("a", ttl=TTL_S, shared=True)
    for _ in range(2):
        Context().run(lock.__enter__)
    lock.__enter__()
    lock.__exit__(None, None, None)
    for holders in (2, 0):
        Context().run(lock.__exit__, None, None, None)
        assert len(db.line("a").holders) == holders


def test_lock_pushed_on_an_exit_stack_is_released_and_garbage_collected(db):
    """Neither `push` nor a failed attempt keeps a lock in memory."""
    lock = db.lock("a", ttl=TTL_S)
    with ExitStack() as stack:
        stack.push(lock.acquire())
        assert not lock.acquire(blocking=False)
    assert not lock.locked()
    ledger = weakref.ref(lock._ledger)
    del lock
    gc.collect()
    assert ledger() is None


@pytest.mark.parametrize("places", [1, 2])
def test_sync_client_raises_instead_of_deadlocking_its_event_loop(db, places):
    """Each task has its own object, and the first one that would have to wait gets an error."""

    async def request():
        with db.lock("a", ttl=TTL_S) if places == 1 else db.semaphore("a", places, ttl=TTL_S):
            await asyncio.sleep(0)

    async def main():
        return await asyncio.gather(*(request() for _ in range(places + 1)), return_exceptions=True)

    *holders, refused = asyncio.run(main())
    assert holders == [None] * places
    assert "another task of this event loop" in str(refused)


def test_locks_can_be_mocked():
    """Mocks with a spec are context managers, and `acquire` of an asynchronous one is awaited."""

    async def main():
        with create_autospec(Lock, instance=True):
            async with (lock := create_autospec(AsyncLock, instance=True)):
                await lock.acquire()
        lock.acquire.assert_awaited_once()

    asyncio.run(main())


def in_executor(function, *arguments):
    return asyncio.get_running_loop().run_in_executor(None, function, *arguments)


@pytest.mark.parametrize("failure", ["raises", "returns false", "never starts"])
@pytest.mark.parametrize("in_thread", [asyncio.to_thread, in_executor])
def test_failed_acquire_on_a_pooled_thread_releases_nothing(db, in_thread, failure):
    """Two tasks hand `acquire` and `release` to the same pooled thread, and only the holder's release counts."""
    lock = db.lock("a", ttl=TTL_S, wait=0)

    async def request():
        if failure == "raises":
            with pytest.raises((Held, RuntimeError)):
                await in_thread(lock.acquire)
        elif failure == "returns false":
            assert not await in_thread(lock.acquire, False)
        else:
            asyncio.to_thread(lock.acquire).close()
        assert not db.txn([lock.fence]).succeeded
        with releases_nothing():
            await in_thread(lock.release)
        with releases_nothing() as caught:
            lock.release()
        assert caught[0].filename == __file__

    async def main():
        asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(1))
        await in_thread(lock.acquire)
        await asyncio.create_task(request())
        assert db.txn([lock.fence]).succeeded
        await in_thread(lock.release)

    asyncio.run(main())
    assert not lock.locked()


@pytest.mark.parametrize("in_thread", [asyncio.to_thread, in_executor])
def test_release_in_a_thread_is_a_no_op_if_the_calling_task_failed_to_acquire(db, in_thread):
    """Only the task sees the exception. Its next attempt is unaffected."""
    lock = db.lock("a", ttl=TTL_S, wait=0)
    held = Context().run(lock.acquire)

    async def request():
        try:
            await in_thread(lambda: Context().run(lock.acquire))
        finally:
            await in_thread(lock.release)

    async def main():
        with releases_nothing(), pytest.raises(Held):
            await request()
        held.release()
        await request()

    asyncio.run(main())
    assert not lock.locked()


def test_task_that_failed_to_acquire_can_release_only_its_own_later_acquisition(db):
    """A claim made after the failure is kept, unless the task is known to have made it."""
    lock = db.lock("a", ttl=TTL_S, wait=0)
    held = Context().run(lock.acquire)

    def take():
        return lock.acquire()

    async def main():
        try:
            await asyncio.to_thread(take)
        except Held:
            held.release()
            successor = await asyncio.to_thread(take)
            with releases_nothing():
                await asyncio.to_thread(lock.release)
            await asyncio.to_thread(successor.release)
            await asyncio.to_thread(lock.acquire)
            await asyncio.to_thread(lock.release)

    asyncio.run(main())
    assert not lock.locked()


def test_bound_release_method_releases_a_lock_acquired_by_another_caller(db):
    """An earlier claim of the stored `acquire` does not matter."""
    lock = db.lock("a", ttl=TTL_S)

    async def main():
        acquire, release = lock.acquire, lock.release
        for take in (acquire, lambda: lock.acquire(blocking=False)):
            assert await asyncio.to_thread(take)
            await asyncio.to_thread(release)

    asyncio.run(main())
    assert not lock.locked()


def test_release_is_a_no_op_if_it_was_scheduled_before_the_acquire_failed(db):
    """In a busy pool, the attempt may begin after its task has given up and handed over `release`."""
    lock = db.lock("a", ttl=TTL_S)
    held = Context().run(lock.acquire)

    async def main():
        attempt, release = asyncio.to_thread(lock.acquire, False), asyncio.to_thread(lock.release)
        assert not await attempt
        with releases_nothing():
            await release

    asyncio.run(main())
    assert db.txn([held.fence]).succeeded
    held.release()


def test_task_can_acquire_on_one_pool_thread_and_release_on_another(db):
    """What a thread did in earlier calls does not matter."""
    lock = db.lock("a", ttl=TTL_S, wait=0)

    async def main():
        run = asyncio.get_running_loop().run_in_executor
        with ThreadPoolExecutor(1) as first, ThreadPoolExecutor(1) as second:
            for taking, releasing in ((first, second), (second, first)):
                await run(taking, lock.acquire)
                await run(releasing, lock.release)

    asyncio.run(main())
    assert not lock.locked()


def test_bound_release_method_works_only_for_the_thread_that_holds_the_lock(db):
    """A module may keep a lock's methods, and uvicorn imports modules inside a task."""
    lock = db.lock("a", ttl=TTL_S)

    async def main():
        acquire, release = lock.acquire, lock.release
        with ThreadPoolExecutor(1) as holder, ThreadPoolExecutor(1) as loser:
            for _ in range(2):
                assert holder.submit(acquire, False).result()
                assert not loser.submit(acquire, False).result()
                with releases_nothing():
                    loser.submit(release).result()
                holder.submit(release).result()

    asyncio.run(main())
    assert not lock.locked()


def test_release_after_a_failed_nested_acquire_keeps_the_outer_lock_held(db):
    """A function with `finally: release()` is called by a holder."""
    lock = db.lock("a", ttl=TTL_S)
    with lock:
        assert not lock.acquire(blocking=False)
        with releases_nothing():
            lock.release()
        assert db.txn([lock.fence]).succeeded
    assert not lock.locked()


def test_tasks_sharing_a_bound_acquire_method_cannot_release_each_others_lock(db):
    """Neither a task that failed nor a former holder releases the holder, and the former holder's fence fails."""
    lock = db.lock("a", ttl=TTL_S, wait=0)

    async def fail(acquire):
        try:
            await asyncio.to_thread(acquire)
        finally:
            await asyncio.to_thread(lock.release)

    async def main():
        acquire = lock.acquire
        first = await asyncio.to_thread(acquire)
        with releases_nothing(), pytest.raises(Held):
            await asyncio.create_task(fail(acquire))
        assert db.delete(f"locks/a/{first.lease}")
        successor = await asyncio.create_task(asyncio.to_thread(acquire))
        assert not db.txn([lock.fence]).succeeded
        with pytest.raises(Lost):
            await asyncio.to_thread(lock.release)
        successor.release()

    asyncio.run(main())


def test_bound_release_method_releases_a_lock_acquired_on_the_second_attempt(db):
    """The failed first call of a stored `acquire` does not keep the claim of its second call."""
    lock = db.lock("a", ttl=TTL_S)
    held = Context().run(lock.acquire)

    async def main():
        acquire, release = lock.acquire, lock.release
        assert not await asyncio.to_thread(acquire, False)
        held.release()
        assert await asyncio.to_thread(acquire, False)
        await asyncio.to_thread(release)

    asyncio.run(main())
    assert not lock.locked()


def test_with_block_can_reacquire_its_lock_through_to_thread(db):
    """A task's block follows the claim that `to_thread` makes for it, and releases that claim."""
    lock = db.lock("a", ttl=TTL_S)

    async def main():
        with lock as held:
            for _ in range(2):
                await asyncio.to_thread(lock.release)
                await asyncio.to_thread(lock.acquire)
                assert db.txn([held.fence, lock.fence]).succeeded

    asyncio.run(main())
    assert not lock.locked()


@pytest.mark.parametrize("in_thread", [asyncio.to_thread, in_executor])
def test_task_whose_lock_was_released_for_it_cannot_release_the_next_holders_lock(db, in_thread):
    """A release that another task runs on a thread does not count as the owner's release."""
    lock = db.lock("a", ttl=TTL_S)

    async def release(held):
        await in_thread(held.release)

    async def main():
        await asyncio.create_task(release(await in_thread(lock.acquire)))
        successor = Context().run(Lock.acquire, lock)
        with pytest.raises(RuntimeError, match="not held"):
            await in_thread(lock.release)
        successor.release()

    asyncio.run(main())
