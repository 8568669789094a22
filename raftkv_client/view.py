"""A local cache of a key prefix (`Client.view`), which a background thread keeps up to date."""

from __future__ import annotations

import os
import threading
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from inspect import iscoroutinefunction
from typing import Final, TypeVar

from raftkv_client.base_view import BaseView, F
from raftkv_client.connections.blocking_pool import BlockingPool, Stopped
from raftkv_client.connections.local import background_work
from raftkv_client.connections.retry_loop import clock
from raftkv_client.connections.tracing import leave_trace
from raftkv_client.forks import is_uwsgi_master, start_daemon
from raftkv_client.steps.view_sync import Follower
from raftkv_client.values import Seconds, seconds

__all__ = ["View"]

V = TypeVar("V")
CATCH_UP_S: Final = 1.0
"""How long reads in a new child process wait for a view that is behind: it may not have been updated since the
fork.
"""


class _ThreadRole(threading.local):
    """Marks the thread that updates a `View`.

    `current_thread()` is unsuitable: its result changes when gevent patches late.
    """

    is_follower = False


class View(BaseView[V]):
    """A read-only mapping that a thread keeps in sync with the store until it is closed, also in forked children.

    Do not modify the decoded values, because all readers share them. One call of `items()` sees a single revision.
    `dict(view)` and `**view` read key by key, so apply them to a `snapshot()`.

    If its values are out of date after a fork, the child's first reads wait up to a second for fresh ones.
    """

    def __init__(self, follower: Follower[V]) -> None:
        """Read the keys and start watching them. Raises RequestError."""
        pool = BlockingPool()
        try:
            pool.run(follower.begin())
        except BaseException:
            pool.close()
            raise
        self._catch_up_until = 0.0
        super().__init__(follower)
        self._start(pool)

    def __enter__(self) -> View[V]:
        if self._is_closed:
            raise RuntimeError("the view is closed; create a new one with the client's `view()`")
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Stop watching for changes. The view can still be read, and its `age` grows."""
        self._is_closed = True
        self._notice_fork()
        self._pool.stop()
        with self._mutex:
            self._progress.notify_all()

    def on_change(self, callback: F) -> F:
        if iscoroutinefunction(callback):
            raise TypeError(f"callback {callback!r} is async; pass a plain function, or use a view of AsyncClient")
        return super().on_change(callback)

    def wait_for(self, revision: int | None = None, timeout: Seconds = 30.0) -> None:
        """Wait until the view has reached `revision`, and its callbacks have run.

        Raises Unavailable at the timeout.

        revision: what a write returned. Without it, wait for every write that was acknowledged before this call. That
            takes up to the view's `interval`, and so does a revision that changed no key of the view.
        """
        self._notice_fork()
        timeout = seconds(timeout)
        is_reached = self._make_catch_up_check(revision, is_in_callback=self._role.is_follower)
        if is_uwsgi_master():
            self._follow_here(is_reached, timeout)
        with self._mutex:
            if not self._progress.wait_for(is_reached, min(timeout, threading.TIMEOUT_MAX)):
                raise self._timeout_error(timeout)

    def _start(self, pool: BlockingPool) -> None:
        """Create this process's locks and start the update thread, unless the view is closed or in a uWSGI master."""
        self._pool = pool
        self._mutex = threading.RLock()
        """The condition's lock. It is acquired directly, as Ctrl-C in a Condition's `with` can leave it locked."""
        self._progress = threading.Condition(self._mutex)
        self._role = _ThreadRole()
        self._follower_lock = threading.Lock()
        if not (self._is_closed or is_uwsgi_master()):
            start_daemon(partial(self._follow, pool), f"view of {self._follower.prefix!r}")

    def _reload(self) -> None:
        """Interrupt the current poll, and wait until a new thread has listed the keys again. For test fixtures."""
        # Holding the mutex delays the new thread's request until the wait has begun.
        with self._mutex:
            self._pool.stop()
            self._pool = BlockingPool()
            self._progress.notify_all()
            start_daemon(partial(self._follow, self._pool, must_list=True), f"view of {self._follower.prefix!r}")
            self.wait_for()

    def _after_fork(self) -> None:
        """Restart the update thread right after a fork, since a worker may be idle for hours before its first
        read.
        """
        self._catch_up_until = clock() + CATCH_UP_S
        # Under gevent, the parent's thread is a greenlet, which survives the fork and must be stopped.
        self._pool.stop()
        self._start(BlockingPool())

    def _resume(self) -> None:
        """Restart the updates after a fork. In a new child, wait up to `CATCH_UP_S` for a stale view to catch up."""
        self._notice_fork()
        if self._catch_up_until and not self._role.is_follower:
            follower = self._follower
            with self._mutex:
                self._progress.wait_for(
                    lambda: self._is_closed or follower.error or follower.age <= follower.interval + CATCH_UP_S,
                    self._catch_up_until - clock(),
                )
            self._catch_up_until = 0.0

    def _follow(self, pool: BlockingPool, *, must_list: bool = False) -> None:
        """Apply changes and run their callbacks, until the view is closed or `pool` is replaced. Runs on a thread."""
        leave_trace()
        self._role.is_follower = True
        try:
            with suppress(Stopped), self._follower_lock:
                self._follower.must_list |= must_list
                while not self._is_closed and pool is self._pool:
                    self._run_callbacks()
                    with background_work():
                        pool.run(self._follower.advance(), partial(self._pause, pool))
        finally:
            pool.close()

    def _follow_here(self, is_reached: Callable[[], bool], timeout: float) -> None:
        """Update the view on the calling thread until `is_reached`, since a uWSGI master must not start threads."""
        until = clock() + timeout
        self._role.is_follower = True
        try:
            while not is_reached():
                if clock() >= until:
                    raise self._timeout_error(timeout)
                self._pool.run(self._follower.advance())
                self._run_callbacks()
        finally:
            self._role.is_follower = False

    def _run_callbacks(self) -> None:
        """Run the callbacks for the current state, logging their errors, then wake the callers of `wait_for`."""
        state = self._follower.state
        process = os.getpid()
        for callback in self._due_callbacks(state):
            try:
                callback(state.changed)
            except BaseException as error:  # noqa: BLE001 - even `sys.exit` would only end this thread
                self._log_failure(callback, error)
            # If the callback has forked, the child already has a new update thread.
            if os.getpid() != process:
                raise Stopped

        with self._mutex:
            self._notified_state = state
            self._progress.notify_all()

    def _pause(self, pool: BlockingPool, pause_s: float) -> None:
        with self._mutex:
            if self._progress.wait_for(lambda: self._is_closed or pool is not self._pool, pause_s):
                raise Stopped
