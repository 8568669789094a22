"""Finalizers and signal handlers may use a store at any moment, and the store never waits for itself."""

from __future__ import annotations

import asyncio
import sys
import threading
from concurrent.futures import Future, ThreadPoolExecutor

import pytest
from raftkv_storage_memory import tables

from raftkv_client import AsyncClient, Client, Unavailable
from raftkv_testing.waiting import DEADLINE_S, wait_for
from tests.ops.local.programs import python


@pytest.fixture
def db(tmp_path):
    with Client(f"file:{tmp_path}", timeout=DEADLINE_S) as client:
        client.put("a", "1")
        yield client


def node_of(db):
    return db._operations.nodes.local._shared.store._host.node


def on_store_thread(db, function):
    """Call a function on the thread of the store's event loop, as the garbage collector may."""
    result = Future()

    def call():
        try:
            result.set_result(function())
        except Exception as error:  # noqa: BLE001 - raised on the test's thread
            result.set_exception(error)

    node_of(db)._call_soon(call)
    return result.result(DEADLINE_S / 2)


def test_request_on_the_stores_thread_is_refused_as_not_applied(db):
    """The error names the cause, and a lock request without a time limit does not retry."""
    for request in (lambda: db.delete("a"), db.lock("job").acquire):
        with pytest.raises(Unavailable, match="finalizer") as refused:
            on_store_thread(db, request)
        assert (refused.value.code, refused.value.outcome) == ("would_deadlock", "not_applied")
    assert db.get("a").text == "1"


def test_get_on_the_stores_thread_does_not_wait_for_another_get(db):
    """It is served directly, or refused from the moment another thread has the view's lock."""
    reads = node_of(db).direct_reads
    wait_for(lambda: on_store_thread(db, lambda: reads.get(b"a")), "a direct read on the store's thread")
    with reads._view_lock, pytest.raises(Unavailable, match="finalizer"):
        on_store_thread(db, lambda: db.get("a"))


def test_lock_released_on_the_stores_thread_is_freed_before_its_ttl(db):
    """A background thread sends the request."""
    held = db.lock("job", ttl=3_600).acquire()
    on_store_thread(db, held.release)
    wait_for(lambda: not db.lock("job").locked(), "the release")


def test_other_threads_and_other_stores_are_not_refused(db, tmp_path):
    """A thread's name does not matter, and one store's thread may call another store."""
    with ThreadPoolExecutor(1, "raftkv-node") as pool:
        assert pool.submit(db.add, "count").result() == 1
    with Client(f"file:{tmp_path}/other", timeout=DEADLINE_S) as other:
        assert on_store_thread(db, lambda: other.add("count")) == 1


def test_async_close_on_a_stores_thread_does_not_wait_for_the_store(tmp_path):
    """A finalizer may close the last client with `asyncio.run`."""
    db = AsyncClient(f"file:{tmp_path}", timeout=DEADLINE_S)

    async def write():
        await db.put("a", "1")
        db._pool.close()

    asyncio.run(write())
    node = node_of(db)
    closed = Future()
    node._call_soon(lambda: node._loop.run_in_executor(None, lambda: closed.set_result(asyncio.run(db.close()))))
    closed.result(DEADLINE_S)
    assert node.has_ended.wait(DEADLINE_S)


FINALIZERS_EVERYWHERE = """if True:
    import gc, os, sys, threading
    from raftkv_client import Client, Unavailable

    db = Client(sys.argv[1], timeout=3_600)
    program, refused = threading.get_ident(), set()

    class Garbage:
        def __init__(self):
            self.cycle = self

        def __del__(self):
            # Python 3.10 can collect before a thread's first statement, where no thread can be recognized.
            is_before_first_statement = sys.version_info < (3, 11) and sys._getframe().f_back is None
            if threading.get_ident() != program and not is_before_first_statement:
                try:
                    db.add("finalized")
                except Unavailable as error:
                    refused.add(error.code)
            Garbage()

    gc.set_threshold(1, 1, 1_000_000)
    for _ in range(20):
        # A collection during its constructor can move an object to the oldest generation, which ends its chain.
        Garbage()
        db.add("count")
    print(db.get("count").text, len(list(db.range("count"))), *refused, flush=True)
    os._exit(0)
"""


@pytest.mark.long
@pytest.mark.parametrize("scheme", ["file", "memory"])
def test_store_opens_and_serves_while_finalizers_call_it_on_all_its_threads(tmp_path, monkeypatch, scheme):
    """The garbage collector runs all the time, also while the threads start."""
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    assert python("-c", FINALIZERS_EVERYWHERE, f"{scheme}:{tmp_path}/store") == (0, "20 1 would_deadlock\n", "")


def test_request_that_interrupts_the_opening_of_its_store_is_refused(tmp_path, monkeypatch):
    """The interrupted call then opens the store."""
    start = threading.Thread.start
    codes = []

    def call_store_and_start(thread):
        if thread.name == "raftkv-node":
            with pytest.raises(Unavailable) as refused:
                db.add("count")
            codes.append(refused.value.code)
        start(thread)

    monkeypatch.setattr(threading.Thread, "start", call_store_and_start)
    with Client(f"file:{tmp_path}", timeout=DEADLINE_S) as db:
        assert db.add("count") == 1
    assert codes == ["would_deadlock"]


def test_signal_handler_can_use_a_memory_store_during_a_get(tmp_path):
    """The handler's get and write succeed while the interrupted get is inside the storage engine."""
    db = Client(f"memory:{tmp_path}", timeout=DEADLINE_S)
    db.put("a", "1")
    handled = []

    def handle_signal(frame, event, _argument):
        if event == "call" and frame.f_code is tables._row_at.__code__ and not handled:
            handled.extend([db.get("missing"), db.add("count")])

    def get_until_interrupted():
        sys.setprofile(handle_signal)
        while not handled:
            db.get("missing")

    # A daemon thread lets the test fail, instead of hanging, if the handler deadlocks.
    thread = threading.Thread(target=get_until_interrupted, daemon=True)
    thread.start()
    thread.join(DEADLINE_S)
    assert handled == [None, 1]
