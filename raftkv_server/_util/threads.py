"""Helper threads of an event loop: their GIL switch interval and their lifetime."""

from __future__ import annotations

import sys
import threading
import weakref
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from queue import SimpleQueue
from typing import Any, Final

from raftkv_server._util.store_threads import StoreThread

__all__ = ["switch_threads_often", "thread_pool"]

SWITCH_INTERVAL_S: Final = 0.0005
"""How long a thread may keep the GIL that another one wants. By default, each step of a request would wait 5 ms for a
storage commit, a snapshot or another client's list."""


def switch_threads_often() -> None:
    """Shorten the GIL switch interval, so that the event loop and other threads do not delay each other."""
    sys.setswitchinterval(SWITCH_INTERVAL_S)


def thread_pool(count: int, name: str) -> ThreadPoolExecutor:
    """Create a thread pool that keeps accepting work for as long as the calling thread runs."""
    return (_DaemonPool if threading.current_thread().daemon else ThreadPoolExecutor)(count, name)


class _DaemonPool(ThreadPoolExecutor):
    """A pool of daemon threads that works during interpreter shutdown.

    Python's pools refuse work once the main thread has exited, but a program's other threads and its exit handlers
    still need their store. This is a subclass only because asyncio demands one.
    """

    def __init__(self, count: int, name: str) -> None:
        self._jobs: SimpleQueue[Callable[[], None] | None] = SimpleQueue()
        self._is_shut_down = False
        self._daemons = [StoreThread(partial(_work, self._jobs), name) for _ in range(count)]
        for thread in self._daemons:
            thread.start()
        weakref.finalize(self, self._jobs.put, None).atexit = False

    def submit(self, function: Callable[..., Any], /, *arguments: Any, **options: Any) -> Future[Any]:
        if self._is_shut_down:
            raise RuntimeError("the thread pool was shut down")
        future: Future[Any] = Future()
        self._jobs.put(partial(_complete, future, partial(function, *arguments, **options)))
        return future

    def shutdown(self, wait: bool = True, **_options: bool) -> None:
        self._is_shut_down = True
        self._jobs.put(None)
        for thread in self._daemons if wait else ():
            thread.join()


def _work(jobs: SimpleQueue[Callable[[], None] | None]) -> None:
    while job := jobs.get():
        job()
        # The job's result may be large, and must not be kept while the thread is idle.
        del job
    # Pass the stop signal on to the next thread.
    jobs.put(None)


def _complete(future: Future[Any], function: Callable[[], Any]) -> None:
    if future.set_running_or_notify_cancel():
        try:
            future.set_result(function())
        except BaseException as error:  # noqa: BLE001 - raised where the future is awaited
            future.set_exception(error)
