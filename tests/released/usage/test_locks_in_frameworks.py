"""Correct programs whose framework decides on which thread, and in which context, each part runs."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from contextvars import Context

import pytest

from raftkv_client import Lost


def advance(dependency):
    """Run a part of a dependency in a context of its own, as FastAPI does."""
    return Context().run(next, dependency, None)


def entering(lock):
    with lock as held:
        yield held


def acquiring(lock):
    held = lock.acquire()
    try:
        yield held
    finally:
        with suppress(Lost):
            lock.release()


def wrapping(lock):
    try:
        yield lock.__enter__()
    finally:
        lock.__exit__(None, None, None)


@pytest.mark.parametrize("quick", [0, 1])
@pytest.mark.parametrize("dependency", [entering, wrapping])
def test_shared_lock_stays_held_when_another_request_finishes(store, dependency, quick):
    """The end of one request does not release the claim of a slower reader."""
    lock = store.lock(shared=True)
    requests = [dependency(lock), dependency(lock)]
    held = [advance(each) for each in requests]
    advance(requests[quick])
    assert store.can_write(held[1 - quick])
    advance(requests[1 - quick])


def test_semaphore_exit_in_a_different_context_logs_a_hint(store, caplog):
    """A direct `__exit__` in another context does not identify its slot."""
    slots = store.semaphore(2)
    requests = [wrapping(slots), wrapping(slots)]
    for request in requests * 2:
        advance(request)
    assert "contextlib.contextmanager" in caplog.text


def test_request_whose_lock_expired_cannot_write_after_the_next_holder_finishes(store):
    """A later request can write again."""
    lock = store.lock()
    slow, quick, later = acquiring(lock), acquiring(lock), acquiring(lock)
    store.expire(advance(slow))
    advance(quick)
    advance(quick)
    assert not store.can_write(lock)
    advance(slow)
    advance(later)
    assert store.can_write(lock)
    advance(later)


@pytest.mark.long
# The FastAPI that is pinned for Python 3.10 imports the deprecated module.
@pytest.mark.filterwarnings("ignore:The opentelemetry._logs module is deprecated:DeprecationWarning")
@pytest.mark.parametrize("dependency", [entering, acquiring, wrapping])
async def test_fastapi_dependency_holds_the_lock(store, dependency):
    """Concurrent handlers write with the shared object's fence."""
    from fastapi import Depends, FastAPI

    app, lock, writes = FastAPI(), store.lock(), []

    def hold():
        yield from dependency(lock)

    @app.get("/", dependencies=[Depends(hold)])
    def handle():
        writes.append(store.can_write(lock))

    scope = {"type": "http", "method": "GET", "path": "/", "query_string": b"", "headers": []}
    await asyncio.gather(*(app(dict(scope), asyncio.Queue().get, asyncio.Queue().put) for _ in range(4)))
    assert writes == [True] * 4


@pytest.mark.long
async def test_lock_works_across_django_sync_to_async_calls(store):
    """Under ASGI, a middleware acquires and releases the lock around the view."""
    from asgiref.sync import ThreadSensitiveContext, sync_to_async

    lock = store.lock()

    async def request():
        async with ThreadSensitiveContext():
            await sync_to_async(lock.acquire)()
            assert await sync_to_async(store.can_write)(lock)
            await sync_to_async(lock.release)()

    await asyncio.gather(request(), request(), request())


@pytest.mark.long
def test_greenlets_share_a_lock(run_script):
    """Under gevent, another greenlet may release the lock."""
    from raftkv_testing.local_cluster import LocalCluster

    program = """
        from gevent import monkey
        monkey.patch_all()
        import sys, gevent
        from raftkv_client import Client

        def request():
            with lock:
                assert db.txn([lock.fence]).succeeded
            lock.acquire()
            gevent.spawn(lock.release).get()

        db = Client(sys.argv[1])
        lock = db.lock("a")
        gevent.joinall([gevent.spawn(request) for _ in range(4)], raise_error=True)
        print(lock.locked())
    """
    with LocalCluster(nodes=1) as cluster:
        assert run_script(program, cluster.url) == "False\n"
