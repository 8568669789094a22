"""The objects that `AsyncClient` returns: iterators, and leases and locks for `async with` blocks."""

from __future__ import annotations

import asyncio
import os
import sys
from collections import deque
from collections.abc import AsyncIterator
from types import FrameType, TracebackType
from typing import Any, Generic, Literal, TypeVar, overload

from raftkv_client.connections.async_pool import AsyncPool
from raftkv_client.errors import Held
from raftkv_client.steps.batches import Batches
from raftkv_client.steps.keepalive import Renewer, Renewers
from raftkv_client.steps.leases import INHERITED_POLL_S, FencedHandle, Handle, Hold, LostFlag

__all__ = ["AsyncFlag", "AsyncLease", "AsyncLock", "AsyncStream"]

T = TypeVar("T")
L = TypeVar("L", bound="AsyncLease")
S = TypeVar("S", bound="AsyncStream[Any]")


class AsyncStream(Generic[T]):
    """An iterator that fetches more from a node when it needs to. Only one task at a time may use it."""

    def __init__(self, pool: AsyncPool, source: Batches[T]) -> None:
        self._pool = pool
        self._source = source
        self._ready: deque[T] = deque()

    async def begin(self: S) -> S:
        """Ask a node now rather than when the first entry is awaited: `changes = await db.watch("jobs/").begin()`."""
        await self._pool.run(self._source.begin())
        return self

    @property
    def revision(self) -> int:
        """See `Stream.revision`. Raises RuntimeError before the first await."""
        if not self._source.has_begun:
            raise RuntimeError("the revision is not known yet; first await `begin()` or an entry")
        return self._source.revision

    def __aiter__(self) -> AsyncIterator[T]:
        return self

    async def __anext__(self) -> T:
        while not self._ready:
            batch = await self._pool.run(self._source.next_batch())
            if batch is None:
                raise StopAsyncIteration
            self._ready.extend(batch)
        return self._ready.popleft()


class AsyncFlag(LostFlag[asyncio.Event]):
    """A flag that becomes true once the lease or lock is no longer held."""

    async def wait(self) -> None:
        """Wait until the lease or lock is lost."""
        if not self._hold.is_inherited:
            await self._event.wait()
        while not self:  # noqa: ASYNC110 - no event reaches another process
            await asyncio.sleep(INHERITED_POLL_S)


class AsyncLease(Handle):
    """A lease that a task keeps alive while the `async with` block runs."""

    def __init__(self, pool: AsyncPool, renewers: Renewers, hold: Hold) -> None:
        self._pool = pool
        self._renewers = renewers
        self._hold = hold
        self._renewer: Renewer | None = None
        self.lost = AsyncFlag(hold, asyncio.Event())

    async def __aenter__(self: L) -> L:
        """Take the lease or lock. Raises RequestError."""
        await self._take(blocking=True, block=sys._getframe().f_back)
        return self

    async def _take(self, *, blocking: bool, block: FrameType | None = None) -> None:
        self._begin(id(asyncio.current_task()), blocking=blocking, block=block)
        try:
            await self._pool.run(self._hold.acquire(blocking=blocking))
            self.lost = AsyncFlag(self._hold, asyncio.Event())
            home = (os.getpid(), asyncio.get_running_loop())
            self._renewer = self._renewers.keep(home, self._hold, self.lost)
        except BaseException:
            await self._release()
            raise

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Release it. Raises Lost if it was lost meanwhile, unless the block itself raised an exception."""
        if self._hold.is_inherited:
            return
        was_lost = bool(self.lost)
        was_there = await self._release()
        if kind is None and (was_lost or not was_there):
            raise self._lost_error()

    @overload
    async def acquire(self: L, blocking: Literal[True] = True) -> L: ...

    @overload
    async def acquire(self: L, blocking: bool) -> L | bool: ...

    async def acquire(self: L, blocking: bool = True) -> L | bool:
        """Do what `async with` does on entry, for programs that cannot use a block. Raises RequestError.

        blocking: if False, do not wait for another holder, and return True or False: whether it is now held.
        """
        if blocking:
            await self._take(blocking=True)
            return self
        try:
            await self._take(blocking=False)
        except Held:
            return False
        return True

    async def release(self) -> None:
        """Do what `async with` does on exit. Raises Lost if it was lost meanwhile."""
        await self.__aexit__(None, None, None)

    async def _release(self) -> bool:
        """Release it, even if the task is cancelled meanwhile."""
        if self._renewer is not None:
            self._renewer.leave(self._hold)
        self.lost.set()
        try:
            return await asyncio.shield(self._pool.run(self._hold.release()))
        finally:
            self._hold.in_use.release()


class AsyncLock(FencedHandle, AsyncLease):
    """A lock or the leadership of an election, with one holder at a time."""

    async def locked(self) -> bool:
        """Ask the store whether anybody holds it, this program included. Raises RequestError."""
        return await self._pool.run(self._hold.is_locked())
