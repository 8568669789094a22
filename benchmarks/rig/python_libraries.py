"""One adapter for each Python client of RaftKV and etcd, so that the workloads are written once.

All adapters have coroutines. Those of a blocking library block, and each of its callers gets a thread. A library is
imported only when it is used, as etcd's are installed in another environment.
"""

from __future__ import annotations

import asyncio
import queue
import threading
import time
from collections.abc import AsyncIterable, AsyncIterator, Awaitable, Callable, Mapping
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from importlib import import_module
from typing import Any, ClassVar, Final, Protocol
from urllib.parse import urlsplit

__all__ = ["LIBRARIES", "Library"]

CONTENT_TYPE: Final = "application/json"
LOCK_TTL_S: Final = 10
EVENT_TIMEOUT_S: Final = 60

NextEvent = Callable[[], Awaitable[float]]
"""Waits for the next event of a watch, and returns the time at which it arrived."""


class Library(Protocol):
    is_blocking: ClassVar[bool]

    def __init__(self, url: str) -> None: ...

    async def put(self, key: str, value: bytes) -> None: ...

    async def put_typed(self, key: str, value: bytes) -> None:
        """Put a value with a content type, if the store has them. RaftKV keeps it in the row's attributes."""

    async def get(self, key: str) -> bytes: ...

    async def list_values(self, prefix: str) -> list[bytes]: ...

    def lock(self, name: str) -> AbstractAsyncContextManager[object]: ...

    async def watch(self, key: str) -> NextEvent:
        """Return once the watch has begun."""


class RaftkvClient:
    is_blocking: ClassVar[bool] = True

    def __init__(self, url: str) -> None:
        self._db = import_module("raftkv_client").Client(url)

    async def put(self, key: str, value: bytes) -> None:
        self._db.put(key, value)

    async def put_typed(self, key: str, value: bytes) -> None:
        self._db.put(key, value, content_type=CONTENT_TYPE)

    async def get(self, key: str) -> bytes:
        return bytes(self._db.get(key).value)

    async def list_values(self, prefix: str) -> list[bytes]:
        return [entry.value for entry in self._db.range(prefix)]

    @asynccontextmanager
    async def lock(self, name: str) -> AsyncIterator[None]:
        with self._db.lock(name, ttl=LOCK_TTL_S):
            yield

    async def watch(self, key: str) -> NextEvent:
        changes = self._db.watch(key=key)
        arrivals = _ThreadArrivals()

        def follow() -> None:
            for change in changes:
                arrivals.record(change)

        threading.Thread(target=follow, daemon=True).start()
        return arrivals.next


class RaftkvAsyncClient:
    is_blocking: ClassVar[bool] = False

    def __init__(self, url: str) -> None:
        self._db = import_module("raftkv_client").AsyncClient(url)

    async def put(self, key: str, value: bytes) -> None:
        await self._db.put(key, value)

    async def put_typed(self, key: str, value: bytes) -> None:
        await self._db.put(key, value, content_type=CONTENT_TYPE)

    async def get(self, key: str) -> bytes:
        entry = await self._db.get(key)
        return bytes(entry.value)

    async def list_values(self, prefix: str) -> list[bytes]:
        return [entry.value async for entry in self._db.range(prefix)]

    def lock(self, name: str) -> Any:
        return self._db.lock(name, ttl=LOCK_TTL_S)

    async def watch(self, key: str) -> NextEvent:
        changes = self._db.watch(key=key)
        await changes.begin()
        return _TaskArrivals(changes).next


class Pyetcd:
    is_blocking: ClassVar[bool] = True

    def __init__(self, url: str) -> None:
        address = urlsplit(url)
        self._db = import_module("pyetcd").client(address.hostname, address.port)

    async def put(self, key: str, value: bytes) -> None:
        self._db.put(key, value)

    put_typed = put

    async def get(self, key: str) -> bytes:
        value, _metadata = self._db.get(key)
        return bytes(value)

    async def list_values(self, prefix: str) -> list[bytes]:
        return [row.value for row in self._db.get_prefix_response(prefix).kvs]

    @asynccontextmanager
    async def lock(self, name: str) -> AsyncIterator[None]:
        lock = self._db.lock(name, ttl=LOCK_TTL_S)
        lock.acquire(timeout=None)
        yield
        lock.release()

    async def watch(self, key: str) -> NextEvent:
        arrivals = _ThreadArrivals()
        self._db.add_watch_callback(key, arrivals.record)
        return arrivals.next


class Aetcd:
    is_blocking: ClassVar[bool] = False

    def __init__(self, url: str) -> None:
        address = urlsplit(url)
        self._db = import_module("aetcd").Client(address.hostname, address.port)

    async def put(self, key: str, value: bytes) -> None:
        await self._db.put(key.encode(), value)

    put_typed = put

    async def get(self, key: str) -> bytes:
        row = await self._db.get(key.encode())
        return bytes(row.value)

    async def list_values(self, prefix: str) -> list[bytes]:
        return [row.value for row in await self._db.get_prefix(prefix.encode())]

    @asynccontextmanager
    async def lock(self, name: str) -> AsyncIterator[None]:
        lock = self._db.lock(name.encode(), ttl=LOCK_TTL_S)
        await lock.acquire(timeout=None)
        yield
        await lock.release()

    async def watch(self, key: str) -> NextEvent:
        events = await self._db.watch(key.encode())
        return _TaskArrivals(events).next


class _ThreadArrivals:
    """The times of the events that another thread receives."""

    def __init__(self) -> None:
        self._times: queue.SimpleQueue[float] = queue.SimpleQueue()

    def record(self, _event: object) -> None:
        self._times.put(time.perf_counter())

    async def next(self) -> float:
        return self._times.get(timeout=EVENT_TIMEOUT_S)


class _TaskArrivals:
    """Receives events in a task, and keeps their times."""

    def __init__(self, events: AsyncIterable[object]) -> None:
        self._times: asyncio.Queue[float] = asyncio.Queue()
        self._task = asyncio.create_task(self._follow(events))

    async def _follow(self, events: AsyncIterable[object]) -> None:
        async for _event in events:
            self._times.put_nowait(time.perf_counter())

    async def next(self) -> float:
        return await asyncio.wait_for(self._times.get(), EVENT_TIMEOUT_S)


LIBRARIES: Final[Mapping[str, type[Library]]] = {
    "Client": RaftkvClient,
    "AsyncClient": RaftkvAsyncClient,
    "pyetcd": Pyetcd,
    "aetcd": Aetcd,
}
