"""The objects that `Client` returns: iterators over ranges and changes, and leases and locks for `with` blocks."""

from __future__ import annotations

import os
import threading
from collections import deque
from collections.abc import Iterator
from types import TracebackType
from typing import Generic, TypeVar

from raftkv_client.attempts import clock
from raftkv_client.batches import Batches
from raftkv_client.holding import FencedHandle, Handle, Hold, Raised
from raftkv_client.keeping import Keepers, Keeping
from raftkv_client.sockets import Sockets, Stopped

__all__ = ["Flag", "Lease", "Lock", "Stream", "Watch"]

T = TypeVar("T")
L = TypeVar("L", bound="Lease")


class Stream(Generic[T]):
    """An iterator that fetches more from a node when it needs to. Only one thread at a time may use it."""

    def __init__(self, sockets: Sockets, source: Batches[T]) -> None:
        self._sockets = sockets
        self._source = source
        self._ready: deque[T] = deque()

    def begin(self) -> None:
        """Ask a node now rather than when the first entry is read."""
        self._sockets.run(self._source.begin())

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
            batch = self._sockets.run(self._source.following())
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
            self._sockets.close()
            raise

    def __next__(self) -> T:
        try:
            return super().__next__()
        except Stopped:
            raise StopIteration from None
        except BaseException:
            self._sockets.close()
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
                batch = self._sockets.run(self._source.following(left))
            except Stopped:
                return None
            self._ready.extend(batch or [])
        return self._ready.popleft()

    def close(self) -> None:
        """End the iteration, even if it runs in another thread."""
        self._sockets.stop()


class Flag(Raised[threading.Event]):
    """A flag that becomes true once the lease or lock is no longer held."""

    def wait(self, timeout: float | None = None) -> bool:
        """Wait up to `timeout` seconds until the lease or lock is lost. Return whether it is."""
        return self._event.wait(timeout) or bool(self)


class Lease(Handle):
    """A lease that a thread keeps alive while the `with` block runs."""

    def __init__(self, sockets: Sockets, keepers: Keepers, hold: Hold) -> None:
        self._sockets = sockets
        self._keepers = keepers
        self._hold = hold
        self._keeping: Keeping | None = None
        self._process = 0
        self.lost = Flag(hold, threading.Event())

    def __enter__(self: L) -> L:
        """Take the lease or lock. Raises RequestError."""
        self._begin()
        self._process = os.getpid()
        try:
            self._sockets.run(self._hold.take())
            self.lost = Flag(self._hold, threading.Event())
            self._keeping = self._keepers.keep(self._process, self._hold, self.lost)
        except BaseException:
            self._give_back()
            raise
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Release it. Raises Lost if it was lost meanwhile, unless the block itself raised an exception."""
        if self._process != os.getpid():  # the parent process holds it
            return
        was_lost = bool(self.lost)
        was_there = self._give_back()
        if kind is None and (was_lost or not was_there):
            raise self._loss()

    def acquire(self: L) -> L:
        """Do what `with` does on entry, for programs that cannot use a block. Raises RequestError."""
        return self.__enter__()

    def release(self) -> None:
        """Do what `with` does on exit. Raises Lost if it was lost meanwhile."""
        self.__exit__(None, None, None)

    def _give_back(self) -> bool:
        if self._keeping is not None:
            self._keeping.leave(self._hold)
        self.lost.set()
        try:
            return self._sockets.run(self._hold.give_back())
        finally:
            self._hold.in_use.release()


class Lock(FencedHandle, Lease):
    """A lock or the leadership of an election, with one holder at a time."""
