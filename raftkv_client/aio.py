"""The asyncio client: the methods of `Client`, to be awaited."""

from __future__ import annotations

import asyncio
import os
from collections import deque
from collections.abc import AsyncIterator, Callable, Coroutine, Sequence
from functools import partial
from types import TracebackType
from typing import Any, Concatenate, Generic, ParamSpec, TypeVar

from raftkv_client import batches, holding
from raftkv_client.async_pool import AsyncPool
from raftkv_client.attempts import Steps
from raftkv_client.batches import Batches
from raftkv_client.bulk import batch, delete_range, put_many
from raftkv_client.holding import Claim, FencedHandle, Handle, Hold, Raised
from raftkv_client.keeping import Keepers, Keeping
from raftkv_client.methods import showing
from raftkv_client.nodes import Nodes
from raftkv_client.operations import Operations

__all__ = ["AsyncClient", "AsyncFlag", "AsyncLease", "AsyncLock", "AsyncStream"]

P = ParamSpec("P")
T = TypeVar("T")
H = TypeVar("H", bound=Hold)
L = TypeVar("L", bound="AsyncLease")
S = TypeVar("S", bound="AsyncStream[Any]")


def _awaited(
    operation: Callable[Concatenate[Operations, P], Steps[T]],
) -> Callable[Concatenate[AsyncClient, P], Coroutine[Any, Any, T]]:
    @showing(operation)
    async def method(self: AsyncClient, /, *args: P.args, **kwargs: P.kwargs) -> T:  # async def: mocks check for it
        return await self._pool.run(operation(self._operations, *args, **kwargs))

    return method


def _iterated(
    source: Callable[Concatenate[Operations, P], Batches[T]],
) -> Callable[Concatenate[AsyncClient, P], AsyncStream[T]]:
    @showing(source, AsyncStream)
    def method(self: AsyncClient, /, *args: P.args, **kwargs: P.kwargs) -> AsyncStream[T]:
        pool = self._waiting if source is batches.watch else self._pool
        return AsyncStream(pool, source(self._operations, *args, **kwargs))

    return method


def _held(
    kind: Callable[[AsyncPool, Keepers, H], L], hold: Callable[Concatenate[Operations, P], H]
) -> Callable[Concatenate[AsyncClient, P], L]:
    """Make a method of AsyncClient that returns a lease or a lock for an `async with` block."""

    @showing(hold, kind)
    def method(self: AsyncClient, /, *args: P.args, **kwargs: P.kwargs) -> L:
        made = hold(self._operations, *args, **kwargs)
        return kind(self._waiting if isinstance(made, Claim) else self._renewing, self._keepers, made)

    return method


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
            batch = await self._pool.run(self._source.following())
            if batch is None:
                raise StopAsyncIteration
            self._ready.extend(batch)
        return self._ready.popleft()


class AsyncFlag(Raised[asyncio.Event]):
    """True once the lease or lock is no longer held."""

    async def wait(self) -> None:
        """Wait until it is lost."""
        await self._event.wait()


class AsyncLease(Handle):
    """A lease that a task keeps alive while the `async with` block runs."""

    def __init__(self, pool: AsyncPool, keepers: Keepers, hold: Hold) -> None:
        self._pool = pool
        self._keepers = keepers
        self._hold = hold
        self._keeping: Keeping | None = None
        self.lost = AsyncFlag(hold, asyncio.Event())

    async def __aenter__(self: L) -> L:
        """Take the lease or lock. Raises RequestError."""
        self._begin()
        try:
            await self._pool.run(self._hold.take())
            self.lost = AsyncFlag(self._hold, asyncio.Event())
            home = (os.getpid(), asyncio.get_running_loop())
            self._keeping = self._keepers.keep(home, self._hold, self.lost)
        except BaseException:
            await self._give_back()
            raise
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Release it. Raises Lost if it was lost meanwhile, unless the block itself raised an exception."""
        was_lost = bool(self.lost)
        was_there = await self._give_back()
        if kind is None and (was_lost or not was_there):
            raise self._loss()

    async def acquire(self: L) -> L:
        """Do what `async with` does on entry. Raises RequestError."""
        return await self.__aenter__()

    async def release(self) -> None:
        """Do what `async with` does on exit. Raises Lost if it was lost meanwhile."""
        await self.__aexit__(None, None, None)

    async def _give_back(self) -> bool:
        """Release it, even if the task is cancelled meanwhile."""
        if self._keeping is not None:
            self._keeping.leave(self._hold)
        self.lost.set()
        try:
            return await asyncio.shield(self._pool.run(self._hold.give_back()))
        finally:
            self._hold.in_use.release()


class AsyncLock(FencedHandle, AsyncLease):
    """A lock or the leadership of an election, with one holder at a time."""


def _start(pool: AsyncPool, keeping: Keeping) -> Callable[[], object]:
    """Start a task that keeps leases alive, and return the function that stops it."""
    task = asyncio.ensure_future(pool.run(keeping.rounds()))
    task.add_done_callback(lambda _task: keeping.end())
    return task.cancel


class AsyncClient:
    """Client of a RaftKV cluster. Create one per program: it works in any event loop; close it in each."""

    def __init__(
        self,
        urls: str | Sequence[str] | None = None,
        *,
        token: str | None = None,
        token_file: str | None = None,
        ca_file: str | None = None,
        timeout: float = 30.0,
        connections: int = 64,
    ) -> None:
        """Takes the parameters of `Client`, and `connections`.

        connections: maximum per node. Further calls queue for one, within their timeout. Watches and calls that wait
            for a lock use extra connections, because they would block the others for long.
        """
        if connections < 1:
            raise ValueError(f"connections must be at least 1, not {connections}")
        credentials = partial(type(self), token=token, token_file=token_file, ca_file=ca_file)
        self._same = partial(credentials, urls, timeout=timeout, connections=connections)
        self._operations = Operations(Nodes(urls, token, token_file, ca_file), timeout)
        self._pool = AsyncPool(connections)
        self._renewing = AsyncPool(connections)
        """Renewals have their own connections: behind a queue of other calls, they would come too late."""
        self._waiting = AsyncPool()
        self._keepers = Keepers(self._operations, partial(_start, self._renewing))

    def __repr__(self) -> str:
        return f"AsyncClient({str(self._operations.nodes)!r})"

    def __reduce__(self) -> tuple[Callable[[], AsyncClient], tuple[()]]:
        """Pickling and copying create a new client: two clients must never share idempotency keys."""
        return self._same, ()

    async def __aenter__(self) -> AsyncClient:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def close(self) -> None:
        """Close the idle connections of this event loop. The client remains usable."""
        for pool in (self._pool, self._renewing, self._waiting):
            pool.close()
        await asyncio.sleep(0)  # the loop closes them in its next iteration

    get = _awaited(Operations.get)
    put = _awaited(Operations.put)
    delete = _awaited(Operations.delete)
    add = _awaited(Operations.add)
    txn = _awaited(Operations.txn)
    batch = _awaited(batch)
    put_many = _awaited(put_many)
    delete_range = _awaited(delete_range)
    leader = _awaited(Operations.leader)
    line = _awaited(Operations.line)
    keep_alive = _awaited(Operations.keep_alive)
    range = _iterated(batches.range)
    watch = _iterated(batches.watch)
    lease = _held(AsyncLease, holding.lease)
    semaphore = _held(AsyncLease, holding.semaphore)
    lock = _held(AsyncLock, holding.lock)
    elect = _held(AsyncLock, holding.elect)
