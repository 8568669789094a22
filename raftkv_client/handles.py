"""The objects that `Client` returns: iterators over ranges and changes, and leases and locks for `with` blocks."""

from __future__ import annotations

import math
import os
import sys
import threading
import time
from collections import deque
from collections.abc import Iterator
from types import FrameType, TracebackType
from typing import Generic, Literal, TypeVar, overload

from raftkv_client.background.abandoned import release_later
from raftkv_client.base_handles import FencedHandle, Handle, Turn
from raftkv_client.connections.attempts import clock
from raftkv_client.connections.local import background_work
from raftkv_client.connections.sockets import BlockingPool, Stopped
from raftkv_client.errors import Held
from raftkv_client.latch import Latch
from raftkv_client.steps.batches import Batches
from raftkv_client.steps.keepalive import Renewers
from raftkv_client.steps.leases import INHERITED_POLL_S, Hold, LostFlag
from raftkv_client.values import warn_of_truth

__all__ = ["Flag", "Lease", "Lock", "Stream", "Watch"]

T = TypeVar("T")
L = TypeVar("L", bound="Lease")


class Stream(Generic[T]):
    """An iterator that fetches more from a node when it needs to. Only one thread at a time may use it."""

    def __init__(self, pool: BlockingPool, source: Batches[T]) -> None:
        self._pool = pool
        self._source = source
        self._ready: deque[T] = deque()

    def begin(self) -> None:
        """Ask a node now rather than when the first entry is read."""
        self._pool.run(self._source.begin())

    @property
    def revision(self) -> int:
        """The revision at which a range was read. For a watch, the last revision whose changes were all returned:
        pass it as `after` to continue there with another watch."""
        self.begin()
        return self._source.revision

    def __bool__(self) -> bool:
        if self._source.is_range and not self._ready:
            warn_of_truth("a range is true even if it has no keys; test `next(entries, None)`")
        return True

    def __iter__(self) -> Iterator[T]:
        return self

    def __next__(self) -> T:
        while not self._ready:
            batch = self._fetch()
            if batch is None:
                raise StopIteration
            self._ready.extend(batch)
        return self._ready.popleft()

    def _fetch(self, wait: float = math.inf) -> list[T] | None:
        with background_work(self._source.has_reached_store):
            return self._pool.run(self._source.next_batch(wait))


class Watch(Stream[T]):
    """Iterates over changes until it is closed. It uses its own connection, so it delays no other call."""

    def begin(self) -> None:
        """Start watching. `watch()` has already done this."""
        try:
            super().begin()
        except BaseException:
            self._pool.close()
            raise

    def __next__(self) -> T:
        try:
            return super().__next__()
        except Stopped:
            raise StopIteration from None
        except BaseException:
            self._pool.close()
            raise

    def wait(self, timeout: float) -> T | None:
        """Return the next change, or None if none arrives within `timeout` seconds or the watch is closed. Raises
        RequestError."""
        until = clock() + timeout
        while not self._ready:
            left = until - clock()
            if left <= 0:
                return None
            try:
                batch = self._fetch(left)
            except Stopped:
                return None
            self._ready.extend(batch or [])
        return self._ready.popleft()

    def close(self) -> None:
        """End the iteration, even if it runs in another thread."""
        self._pool.stop()


class Flag(LostFlag[Latch]):
    """A flag that becomes true once the lease or lock is no longer held."""

    def wait(self, timeout: float | None = None) -> bool:
        """Wait up to `timeout` seconds until the lease or lock is lost. Return whether it is."""
        if not self._hold.is_inherited:
            return self._event.wait(timeout) or bool(self)
        until = clock() + (math.inf if timeout is None else timeout)
        while not self and (left := until - clock()) > 0:
            time.sleep(min(left, INHERITED_POLL_S))
        return bool(self)


class Lease(Handle[Flag]):
    """A lease that a thread keeps alive while the `with` block runs. Threads may share the object."""

    def __init__(self, pool: BlockingPool, renewers: Renewers, hold: Hold) -> None:
        super().__init__(hold, Flag(hold, Latch()))
        self._pool = pool
        self._renewers = renewers

    def __enter__(self: L) -> L:
        """Take the lease or lock. Raises RequestError."""
        return self._take(blocking=True, block=sys._getframe().f_back)

    def _take(self: L, *, blocking: bool, block: FrameType | None = None) -> L:
        hold = self._template.copy_for(threading.get_ident(), block)
        turn = Turn(hold, Flag(hold, Latch()))
        task = _find_running_task()
        self._begin(turn, task or threading.current_thread(), blocking=blocking)
        if task and blocking and any(each.hold.owner == hold.owner for each in self._own_turns()):
            raise RuntimeError(
                f"{hold.what} is already in use on this thread, and waiting would block its event loop for ever; "
                "tasks can share only the locks of an AsyncClient"
            )
        try:
            self._pool.run(hold.acquire(blocking=blocking))
            turn.renewer = self._renewers.keep(os.getpid(), hold, turn.lost)
            return self._admit(turn)
        except BaseException:
            if turn in self._turns:
                self._turns.remove(turn)
            self._release(turn)
            raise

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Release it. Raises Lost if it was lost meanwhile, unless the block itself raised an exception."""
        self._leave(sys._getframe().f_back, kind)

    def _leave(self, block: FrameType | None, raised: type[BaseException] | None) -> None:
        if self._last.hold is self._template:  # it was never held
            return
        if turn := self._remove_turn(block):
            was_kept = self._release(turn)
            if raised is None and not was_kept:
                raise turn.lost_error()

    @overload
    def acquire(self: L, blocking: Literal[True] = True) -> L: ...

    @overload
    def acquire(self: L, blocking: bool) -> L | bool: ...

    def acquire(self: L, blocking: bool = True) -> L | bool:
        """Do what `with` does on entry, for programs that cannot use a block. Raises RequestError.

        blocking: if False, do not wait for another holder, and return True or False: whether it is now held.
        """
        if blocking:
            return self._take(blocking=True)
        try:
            self._take(blocking=False)
        except Held:
            return False
        return True

    def release(self) -> None:
        """Do what `with` does on exit. Raises Lost if it was lost meanwhile."""
        self._leave(None, None)

    def _release(self, turn: Turn[Flag]) -> bool:
        """Return whether it was held until now."""
        try:
            was_lost = turn.end()
            with background_work():  # a new store has nothing to release
                return self._pool.run(turn.hold.release()) and not was_lost
        finally:
            turn.hold.end()  # an interrupt may have come first
            if turn.hold.needs_release:
                release_later(turn.hold)


class Lock(FencedHandle[Flag], Lease):
    """A lock or the leadership of an election, with one holder at a time."""

    def locked(self) -> bool:
        """Ask the store whether anybody holds it, this program included. Raises RequestError."""
        return self._pool.run(self._template.is_locked())


def _find_running_task() -> object:
    """Return the task that calls this, or None. Importing asyncio would slow down every start."""
    current_task = getattr(sys.modules.get("asyncio"), "current_task", None)
    try:
        return current_task() if current_task else None
    except RuntimeError:  # no event loop runs on this thread
        return None
