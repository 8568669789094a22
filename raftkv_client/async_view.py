"""A local cache of a key prefix for asyncio (`AsyncClient.view`), which a background task keeps up to date."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from contextlib import closing
from inspect import isawaitable
from typing import Final, TypeVar, cast

from raftkv_client.base_view import BaseView
from raftkv_client.connections.async_pool import AsyncPool
from raftkv_client.connections.blocking_pool import BlockingPool
from raftkv_client.connections.local import background_work
from raftkv_client.connections.tracing import leave_trace
from raftkv_client.snapshots import Snapshot
from raftkv_client.steps.view_sync import Follower
from raftkv_client.values import Seconds, seconds

__all__ = ["AsyncView"]

V = TypeVar("V")
_REMEDY: Final = "use the blocking view, `Client.view()`, which needs no event loop"


class AsyncView(BaseView[V]):
    """A read-only mapping that is kept up to date by a watch inside `async with`.

    Reads are not awaited; callbacks may be async.

    If its event loop has ended, or belongs to the parent process, it continues in the next loop that uses it. The
    first read there blocks until it has fetched the changes that the view has missed.

    A view gets no updates while its loop is stopped, as between two calls of `loop.run_until_complete`. Begin each
    such job with `await view.wait_for()`.
    """

    def __init__(self, follower: Follower[V]) -> None:
        self._is_started = False
        self._is_starting = False
        self._task: asyncio.Task[None] | None = None
        self._callback: asyncio.Task[None] | None = None
        self._waiters: set[asyncio.Future[None]] = set()
        self._inherited: list[object] = []
        self._restart_mutex = threading.RLock()
        super().__init__(follower)

    async def begin(self) -> AsyncView[V]:
        """Read the keys and start watching them, as `async with` does.

        Also works after `close`. Raises RequestError.
        """
        self._notice_fork()
        is_closing = self._is_closed and self._is_following
        if self._is_starting or is_closing:
            raise RuntimeError("another task is starting or closing the view")

        if self._is_closed or not self._is_started:
            self._is_closed = self._is_started = False
            pool = AsyncPool()
            self._is_starting = True
            try:
                await pool.run(self._follower.begin())
            finally:
                self._is_starting = False
                pool.close()

            self._is_started = True
            # The first start runs no callbacks. Only a restart has changes to announce.
            if self._task is None:
                self._notified_state = self._follower.state
        elif self._needs_task:
            # The view was left open in an earlier event loop. Once it has a task, no read would catch up.
            self._refresh_for_read()

        self._start_task()
        return self

    async def __aenter__(self) -> AsyncView[V]:
        return await self.begin()

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def close(self) -> None:
        """Stop watching for changes. The view can still be read, and its `age` grows."""
        self._is_closed = True
        self._notice_fork()
        self._wake()
        if asyncio.current_task() is self._callback:
            # Cancelling the view's task would cut the calling callback short. That task ends after the callback.
            return

        task = self._task
        if task is not None and task.get_loop() is asyncio.get_running_loop():
            was_running = task.cancel()
            if was_running:
                await asyncio.wait([task])

        # The event loop closes the connection in its next iteration.
        await asyncio.sleep(0)

    def snapshot(self) -> Snapshot[V]:
        """Return the cached keys as they are now, as a mapping that never changes. See `View.snapshot`.

        Raises RuntimeError, as every read does, before the view has been started, and if no event loop updates the
        view and it cannot catch up.
        """
        self._require_start()
        self._notice_fork()
        if not self._is_closed and not self._is_updating:
            self._refresh_for_read()
        return cast("Snapshot[V]", self._follower.state.snapshot)

    async def wait_for(self, revision: int | None = None, timeout: Seconds = 30.0) -> None:
        """Wait until the view has reached `revision`, and its callbacks have run. See `View.wait_for`."""
        self._require_start()
        self._start_task()
        timeout = seconds(timeout)
        is_reached = self._make_catch_up_check(revision, is_in_callback=asyncio.current_task() is self._callback)
        loop = asyncio.get_running_loop()
        until = loop.time() + timeout
        while not is_reached():
            if loop.time() >= until:
                raise self._timeout_error(timeout)
            waiter = loop.create_future()
            self._waiters.add(waiter)
            try:
                await asyncio.wait([waiter], timeout=until - loop.time())
            finally:
                self._waiters.discard(waiter)

    def _after_fork(self) -> None:
        # Freeing the parent's task would take its socket out of the epoll set that both processes share.
        self._inherited.append(self._task)
        self._task = None
        self._waiters = set()
        self._restart_mutex = threading.RLock()

    def _require_start(self) -> None:
        if not self._is_started:
            raise RuntimeError("the view has not read its keys yet; use it in `async with`, or await `begin()`")

    @property
    def _is_following(self) -> bool:
        return not (self._task is None or self._task.done() or self._task.get_loop().is_closed())

    @property
    def _is_updating(self) -> bool:
        """Whether the view has a task, and that task's event loop is running."""
        task = self._task
        return task is not None and not task.done() and task.get_loop().is_running()

    @property
    def _needs_task(self) -> bool:
        return self._is_started and not self._is_closed and not self._is_following

    def _refresh_for_read(self) -> None:
        """Bring the keys up to date, although no event loop has been updating them. Raises RuntimeError."""
        follower = self._follower
        if self._is_following:
            # The task continues if its loop runs again, so nothing else may update the keys.
            if not follower.is_connected:
                raise RuntimeError(f"the view is out of date, because its event loop is not running; {_REMEDY}")
            return

        # Outside an event loop no task can start, so without the interval each read would send a request.
        if _is_in_event_loop() or follower.age > follower.interval:
            self._restart()
            if follower.error is not None:
                raise RuntimeError(
                    f"the view's event loop has ended, and the view cannot catch up: {follower.error}. "
                    f"To keep reading during an outage, {_REMEDY}"
                ) from follower.error

    def _resume(self) -> None:
        self._notice_fork()
        if self._needs_task and _is_in_event_loop():
            self._restart()

    def _restart(self) -> None:
        """Fetch the changes that the view has missed, and then start its task if this thread runs an event loop.

        The requests block, because reads are not awaited, and a short-lived loop may end before the task has run.
        """
        with self._restart_mutex:
            if not self._needs_task:
                # Another thread has restarted the view meanwhile.
                return
            state = self._follower.state
            unannounced = frozenset() if state is self._notified_state else state.changed
            with closing(BlockingPool()) as pool, background_work():
                pool.run(self._follower.catch_up(unannounced))
            if _is_in_event_loop():
                self._start_task()

    def _start_task(self) -> None:
        """Start the task that watches for changes, if the view is open and has no such task."""
        self._notice_fork()
        with self._restart_mutex:
            if self._needs_task:
                self._task = asyncio.get_running_loop().create_task(self._follow())

    async def _follow(self) -> None:
        """Apply changes and run their callbacks, until the view is closed."""
        leave_trace()
        pool = AsyncPool()
        try:
            await self._run_callbacks()
            while not self._is_closed:
                with background_work():
                    await pool.run(self._follower.advance())
                await self._run_callbacks()
        finally:
            pool.close()

    async def _run_callbacks(self) -> None:
        """Run the callbacks for the current state one after the other, then wake the callers of `wait_for`."""
        state = self._follower.state
        for callback in self._due_callbacks(state):
            # In a task of its own, so that a CancelledError from the callback does not end the view.
            self._callback = asyncio.ensure_future(self._call(callback, state.changed))
            try:
                await asyncio.wait([self._callback])
            finally:
                self._callback.cancel()
        self._notified_state = state
        self._wake()

    async def _call(self, callback: Callable[[frozenset[str]], object], names: frozenset[str]) -> None:
        try:
            result = callback(names)
            if isawaitable(result):
                await result
        except Exception as error:  # noqa: BLE001 - the caller's function may raise anything
            self._log_failure(callback, error)

    def _wake(self) -> None:
        while self._waiters:
            self._waiters.pop().set_result(None)


def _is_in_event_loop() -> bool:
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return False
    return True
