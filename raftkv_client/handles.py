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

from raftkv_client.connections.attempts import clock
from raftkv_client.connections.sockets import BlockingPool, Stopped
from raftkv_client.errors import Held
from raftkv_client.steps.batches import Batches
from raftkv_client.steps.keepalive import Renewer, Renewers
from raftkv_client.steps.leases import INHERITED_POLL_S, FencedHandle, Handle, Hold, LostFlag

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

    def __iter__(self) -> Iterator[T]:
        return self

    def __next__(self) -> T:
        while not self._ready:
            batch = self._pool.run(self._source.next_batch())
            if batch is None:
                raise StopIteration
            self._ready.extend(batch)
        return self._ready.popleft()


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
                batch = self._pool.run(self._source.next_batch(left))
            except Stopped:
                return None
            self._ready.extend(batch or [])
        return self._ready.popleft()

    def close(self) -> None:
        """End the iteration, even if it runs in another thread."""
        self._pool.stop()


class Flag(LostFlag[threading.Event]):
    """A flag that becomes true once the lease or lock is no longer held."""

    def wait(self, timeout: float | None = None) -> bool:
        """Wait up to `timeout` seconds until the lease or lock is lost. Return whether it is."""
        if not self._hold.is_inherited:
            return self._event.wait(timeout) or bool(self)
        until = clock() + (math.inf if timeout is None else timeout)
        while not self and (left := until - clock()) > 0:
            time.sleep(min(left, INHERITED_POLL_S))
        return bool(self)


class Lease(Handle):
    """A lease that a thread keeps alive while the `with` block runs."""

    def __init__(self, pool: BlockingPool, renewers: Renewers, hold: Hold) -> None:
        self._pool = pool
        self._renewers = renewers
        self._hold = hold
        self._renewer: Renewer | None = None
        self.lost = Flag(hold, threading.Event())

    def __enter__(self: L) -> L:
        """Take the lease or lock. Raises RequestError."""
        self._take(blocking=True, block=sys._getframe().f_back)
        return self

    def _take(self, *, blocking: bool, block: FrameType | None = None) -> None:
        self._begin(threading.get_ident(), blocking=blocking, block=block)
        try:
            self._pool.run(self._hold.acquire(blocking=blocking))
            self.lost = Flag(self._hold, threading.Event())
            self._renewer = self._renewers.keep(os.getpid(), self._hold, self.lost)
        except BaseException:
            self._release()
            raise

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Release it. Raises Lost if it was lost meanwhile, unless the block itself raised an exception."""
        if self._hold.is_inherited or self._renewer is None:  # this process has never held it
            return
        was_lost = bool(self.lost)
        was_there = self._release()
        if kind is None and (was_lost or not was_there):
            raise self._lost_error()

    @overload
    def acquire(self: L, blocking: Literal[True] = True) -> L: ...

    @overload
    def acquire(self: L, blocking: bool) -> L | bool: ...

    def acquire(self: L, blocking: bool = True) -> L | bool:
        """Do what `with` does on entry, for programs that cannot use a block. Raises RequestError.

        blocking: if False, do not wait for another holder, and return True or False: whether it is now held.
        """
        if blocking:
            self._take(blocking=True)
            return self
        try:
            self._take(blocking=False)
        except Held:
            return False
        return True

    def release(self) -> None:
        """Do what `with` does on exit. Raises Lost if it was lost meanwhile."""
        self.__exit__(None, None, None)

    def _release(self) -> bool:
        if self._renewer is not None:
            self._renewer.leave(self._hold)
        self.lost.set()
        try:
            return self._pool.run(self._hold.release())
        finally:
            self._hold.in_use.release()


class Lock(FencedHandle, Lease):
    """A lock or the leadership of an election, with one holder at a time."""

    def locked(self) -> bool:
        """Ask the store whether anybody holds it, this program included. Raises RequestError."""
        return self._pool.run(self._hold.is_locked())
