"""`locked` holds a lock during each call, and no thread waits for itself in silence."""

from __future__ import annotations

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from functools import wraps
from types import SimpleNamespace

import pytest

from raftkv_client import AsyncClient, Client, Held
from raftkv_testing.waiting import wait_for

TTL_S = 600.0


def test_decorated_function_is_exclusive_across_threads(db):
    """Each call has a lock of its own, so one decorated function serves all threads."""
    inside = threading.Lock()

    @db.locked("a", ttl=TTL_S)
    def count(number):
        assert inside.acquire(blocking=False)
        holders = db.line("a").holders
        inside.release()
        return number * len(holders)

    with ThreadPoolExecutor(3) as threads:
        assert [*threads.map(count, range(6))] == [*range(6)]
    assert (count.__name__, db.line("a").holders) == ("count", [])


def test_lock_name_is_formatted_from_the_arguments(db):
    """Only a call with the name that is held is skipped. Defaults and attributes count."""

    @db.locked("mail-{user.id}-{kind}", ttl=TTL_S, skip=True)
    def send(user, kind="daily"):
        return "sent"

    ann, bob = SimpleNamespace(id=1), SimpleNamespace(id=2)
    with db.lock("mail-1-daily", ttl=TTL_S):
        assert [send(ann), send(user=ann, kind="daily"), send(ann, "weekly"), send(bob)] == [
            None,
            None,
            "sent",
            "sent",
        ]


def test_locked_decorator_with_skip_propagates_errors_of_the_function(db):
    """Not even Held, and the lock is released."""

    @db.locked("a", ttl=TTL_S, skip=True)
    def fail():
        raise Held("another lock", code="held")

    with pytest.raises(Held, match="another lock"):
        fail()
    assert not db.lock("a").locked()


def test_a_coroutine_holds_the_lock_while_it_runs(store_url):
    """A second call is skipped meanwhile, and a task that asks again inside its block is refused."""

    async def scenario():
        async with AsyncClient(store_url) as db:

            @db.locked("job-{number}", ttl=TTL_S, skip=True)
            async def job(number):
                with pytest.raises(Held, match="not reentrant"):
                    await db.lock("job-1").acquire()
                return ["ran", await asyncio.create_task(job(number))]

            assert await job(1) == ["ran", None]

    asyncio.run(scenario())


def test_wrapped_coroutine_is_locked_by_async_client_and_rejected_by_sync_client(db, store_url):
    """An AsyncClient holds the lock while the coroutine runs, and a Client raises TypeError."""

    async def job():
        return db.lock("a").locked()

    hidden = wraps(job)(lambda: job())  # noqa: PLW0108 - a plain function, as many decorators make

    async def scenario():
        async with AsyncClient(store_url) as aio:
            return await aio.locked("a", ttl=TTL_S)(hidden)()

    assert asyncio.run(scenario()) is True
    with pytest.raises(TypeError, match=r"`AsyncClient\.locked`"):
        db.locked("a", ttl=TTL_S)(hidden)()


def test_decorator_misuse_raises_before_any_request():
    """Each of them would otherwise run the function without a lock that works."""
    db, aio = Client("127.0.0.1:1"), AsyncClient("127.0.0.1:1")

    def plain(day): ...

    async def coroutine(): ...

    def generator():
        yield

    for mistake, remedy in (
        (lambda: db.locked(plain), "the lock name is missing"),
        (lambda: db.locked("{dya}")(plain), "the function's parameters are: day"),
        (lambda: db.locked("{day}")(plain)(object()), "use one of its attributes"),
        (lambda: db.locked("{day!r}")(plain)(object()), "use one of its attributes"),
        (lambda: db.locked("{day}")(plain)({"a", "b"}), "a sorted list"),
        (lambda: db.locked("a")(coroutine), r"`AsyncClient\.locked`"),
        (lambda: aio.locked("a")(plain), r"`Client\.locked`"),
        (lambda: db.locked("a")(generator), "take the lock inside it"),
        (lambda: db.locked("a")(contextmanager(generator)), "take the lock inside it"),
    ):
        with pytest.raises(TypeError, match=remedy):
            mistake()


def test_reentering_a_lock_on_the_same_thread_raises(db, store_url):
    """That holds for a second client too. The first lock stays, and readers may still nest."""
    with db.lock("a", ttl=TTL_S), Client(store_url) as other:
        for client in (db, other):
            with pytest.raises(Held, match="same thread or task"), client.lock("a"):
                pass
        assert len(db.line("a").holders) == 1
    with db.lock("a", ttl=TTL_S, shared=True), db.lock("a", ttl=TTL_S, shared=True):
        assert len(db.line("a").holders) == 2


def test_reentering_a_lock_through_asyncio_run_raises(db, store_url):
    """`asyncio.run` inside the block would never return."""

    async def ask():
        async with AsyncClient(store_url) as aio, aio.lock("a"):
            pass

    with db.lock("a", ttl=TTL_S), pytest.raises(Held, match="not reentrant"):
        asyncio.run(ask())


def test_semaphore_with_one_slot_is_not_reentrant(db):
    """Nobody else could free its place."""
    with db.semaphore("a", 1, ttl=TTL_S), pytest.raises(Held, match="not reentrant"), db.semaphore("a", 1):
        pass


def test_recursive_call_of_a_locked_function_raises_a_not_reentrant_error(db):
    """The inner call would otherwise wait forever."""

    @db.locked("a", ttl=TTL_S)
    def recurse():
        recurse()

    with pytest.raises(Held, match="not reentrant"):
        recurse()


def test_second_generator_on_a_thread_waits_for_the_lock_held_by_the_first(db):
    """FastAPI begins a dependency on any thread of its pool, and ends it on another."""

    def dependency():
        with db.lock("a", ttl=TTL_S):
            yield "held"

    with closing(dependency()) as second, ThreadPoolExecutor(1) as thread, closing(dependency()) as first:
        thread.submit(next, first).result()
        waiter = thread.submit(next, second)
        wait_for(lambda: waiter.done() or db.line("a").waiting, "the second claim")
        first.close()
        assert waiter.result() == "held"


def test_possible_self_deadlock_logs_a_warning(db, caplog):
    """It still gets the lock afterwards."""
    first = db.lock("a", ttl=TTL_S).acquire()
    with ThreadPoolExecutor(1) as threads:
        released = threads.submit(
            lambda: (wait_for(lambda: db.line("a").waiting, "the second claim"), first.release())
        )
        with db.lock("a", ttl=TTL_S):
            released.result()
    assert "'a' is held by the same thread or task that asks for it again" in caplog.text
