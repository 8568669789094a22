"""Ctrl-C on one thread keeps no other thread from the store, and leaves no lock held."""

from __future__ import annotations

import gc
import sys
import threading
from itertools import count

import pytest

from raftkv_client import Client
from raftkv_testing.waiting import DEADLINE_S


def interrupt_after_mutex(number, function):
    """Raise KeyboardInterrupt just after the function has taken so many mutexes. Returns False if it takes fewer."""
    taken = count(1)

    def profile(_frame, event, called):
        if event == "c_return" and called.__name__ in ("acquire", "__enter__") and next(taken) == number:
            raise KeyboardInterrupt

    gc.disable()  # finalizers take mutexes too
    sys.setprofile(profile)
    try:
        function()
    except KeyboardInterrupt:
        return True
    finally:
        sys.setprofile(None)
        gc.enable()
    return False


def test_interrupted_connect_leaves_no_mutex_locked(tmp_path):
    """Another thread can connect after each such interrupt."""
    with Client(f"file:{tmp_path}", timeout=DEADLINE_S) as db:
        db.put("a", "1")
        connected = threading.Semaphore(0)

        def connect():
            db._operations.nodes.local.connect(DEADLINE_S).close()

        number = 1
        while interrupt_after_mutex(number, connect):
            threading.Thread(target=lambda: (connect(), connected.release()), daemon=True).start()
            assert connected.acquire(timeout=DEADLINE_S)
            number += 1
        assert number > 1


@pytest.mark.long
@pytest.mark.parametrize("thread_name", ["raftkv-node", "raftkv-host"])
def test_interrupted_open_releases_the_directory_lock(tmp_path, monkeypatch, thread_name):
    """Ctrl-C in `Thread.start` can leave a thread that has an id, but never runs. The next call opens the store."""
    start = threading.Thread.start

    def interrupt_start(thread):
        if thread.name == thread_name:
            thread.run = lambda: None
        start(thread)
        if thread.name == thread_name:
            raise KeyboardInterrupt

    with Client(f"file:{tmp_path}", timeout=DEADLINE_S) as db:
        with monkeypatch.context() as patch:
            patch.setattr(threading.Thread, "start", interrupt_start)
            with pytest.raises(KeyboardInterrupt):
                db.get("a")
        assert db.add("a") == 1


def interrupt_block_exit(number, lock):
    """Run a block, and interrupt the nth function that its `__exit__` enters. Returns False if there are fewer."""
    entered = count()

    def profile(frame, event, _argument):
        # Python ignores an interrupt in a callback of `weakref`, so only the client's own functions count.
        is_in_client = frame.f_globals["__name__"].startswith("raftkv_client")
        if event == "call" and is_in_client and next(entered) == number:
            raise KeyboardInterrupt

    gc.disable()
    try:
        with lock:
            sys.setprofile(profile)
    except KeyboardInterrupt:
        return True
    finally:
        sys.setprofile(None)
        gc.enable()
    return False


def test_interrupted_block_exit_releases_the_lock(tmp_path):
    """Only an interrupt before the first statement of `__exit__` leaves it held, and `release()` then frees it."""
    with Client(f"file:{tmp_path}", timeout=DEADLINE_S) as db:
        lock = db.lock("job", ttl=3_600, wait=DEADLINE_S / 2)
        assert interrupt_block_exit(0, lock)
        assert lock.locked()
        lock.release()

        # These calls cover the bookkeeping before the request. Each round must first acquire the same lock again.
        for number in range(1, 30):
            assert interrupt_block_exit(number, lock)
        with lock:
            pass
