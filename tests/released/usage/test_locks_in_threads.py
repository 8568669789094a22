"""Correct programs that use a lock object like those of `threading`."""

from __future__ import annotations

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager

import pytest


def test_threads_share_a_lock(store):
    """A counter under the lock stays exact."""
    lock, db = store.lock(), store.db
    db.put("count", json=0)

    def count(_number):
        with lock:
            db.put("count", json=db.get("count").json() + 1)
            return store.can_write(lock)

    with ThreadPoolExecutor(3) as pool:
        assert all(pool.map(count, range(6)))
    assert db.get("count").json() == 6


def test_thread_can_acquire_after_a_failed_attempt(store, first):
    """An earlier refusal does not affect a thread's own claim."""
    lock = store.lock()
    with lock:
        assert not first.run(lock.acquire, False)
    assert first.run(lock.acquire, False)
    assert first.run(store.can_write, lock)
    first.run(lock.release)


def test_worker_thread_can_use_and_release_the_callers_lock(store, first):
    """A request takes the lock, and a background job finishes the work."""
    lock = store.lock()
    for _ in range(3):
        assert lock.acquire(blocking=False)
        assert first.run(store.can_write, lock)
        first.run(lock.release)


def test_timer_thread_can_release_the_lock(store):
    """Each release runs on a new thread."""
    lock = store.lock()
    for _ in range(2):
        lock.acquire()
        timer = threading.Timer(0, lock.release)
        timer.start()
        timer.join()


def test_semaphore_bounds_an_executor(store):
    """The producer takes the slots, and callbacks release them."""
    slots = store.semaphore(2)
    with ThreadPoolExecutor(3) as pool:
        for _ in range(6):
            slots.acquire()
            pool.submit(store.list_claims).add_done_callback(lambda _job: slots.release())


@pytest.mark.parametrize("enters_condition", [True, False])
def test_condition_times_out(store, enters_condition):
    """The block holds the lock again after `wait`."""
    lock = store.lock()
    condition = threading.Condition(lock)
    with condition if enters_condition else lock:
        assert not condition.wait(0)
        assert store.can_write(lock)
    with pytest.raises(RuntimeError, match="un-acquired"):
        condition.notify()


def test_condition_wakes_a_consumer(store, first):
    """The producer gets the lock while the consumer waits."""
    condition, items = threading.Condition(store.lock()), []

    def produce():
        with condition:
            items.append(1)
            condition.notify()

    with condition:
        producer = first.submit(produce)
        assert condition.wait_for(lambda: items, 60)
    producer.result()


def test_lock_can_be_released_and_reacquired_inside_its_with_block(store, first):
    """Another thread holds the lock in between."""
    lock = store.lock()
    with lock:
        lock.release()
        first.run(lock.acquire)
        first.run(lock.release)
        lock.acquire()
        assert store.can_write(lock)


def test_lock_entered_by_an_exit_stack_decorator_lets_concurrent_calls_write(store):
    """Concurrent calls each have a valid fence."""
    lock = store.lock()

    @contextmanager
    def guard():
        with ExitStack() as stack:
            stack.enter_context(lock)
            yield

    with ThreadPoolExecutor(3) as pool:
        assert all(pool.map(guard()(store.can_write), [lock] * 4))


def test_bound_exit_method_releases_only_the_calling_threads_shared_lock(store, first):
    """One reader's exit leaves the other reader's claim."""
    lock = store.lock(shared=True)
    enter, leave = lock.__enter__, lock.__exit__
    held = enter()
    first.run(enter)
    first.run(leave, None, None, None)
    assert store.can_write(held)
    leave(None, None, None)


@pytest.mark.long
def test_signal_handler_can_release_the_lock(run_script):
    """The handler interrupts the block that holds the lock."""
    program = """
        import os, signal
        from raftkv_client import Client

        def stop(*_):
            lock.release()
            print(lock.locked(), flush=True)
            os._exit(0)

        lock = Client("memory:").lock("a")
        signal.signal(signal.SIGTERM, stop)
        with lock:
            signal.raise_signal(signal.SIGTERM)
    """
    assert run_script(program) == "False\n"


@pytest.mark.long
def test_atexit_handler_can_release_a_lock_held_by_a_daemon_thread(run_script):
    """A leader's thread never leaves its block."""
    program = """
        import atexit, threading
        from raftkv_client import Client

        def lead():
            with lock:
                is_leading.set()
                threading.Event().wait()

        lock, is_leading = Client("memory:").lock("a"), threading.Event()
        threading.Thread(target=lead, daemon=True).start()
        is_leading.wait()
        atexit.register(lambda: print(lock.locked()))
        atexit.register(lock.release)
    """
    assert run_script(program) == "False\n"
