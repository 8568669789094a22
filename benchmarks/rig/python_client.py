"""Loads one member with a Python client, checks the responses, and prints the measurement as JSON.

    python -m benchmarks.rig.python_client LIBRARY OPERATION CALLERS URL SECONDS TREE

RaftKV's client is imported from TREE, so that each copy of the repository is measured with its own.
"""

from __future__ import annotations

import asyncio
import itertools
import json
import os
import statistics
import sys
import threading
import time
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from random import Random
from typing import Final

from benchmarks.rig.python_libraries import LIBRARIES, Library

PREFIX: Final = "python/"
TYPED_PREFIX: Final = "typed/"
KEYS: Final = [f"{PREFIX}{number:04}" for number in range(1_000)]
VALUE: Final = b"v" * 256
WARM_UP_S: Final = 0.1


class Operations:
    """Each operation returns the time at which it was complete."""

    def __init__(self, db: Library) -> None:
        self._db = db
        self._dice = Random(0)
        self._name = f"run/{time.time_ns()}"
        self._holding = threading.Lock()
        self._lock_requests = itertools.count()

    async def prepare(self, operation: str) -> None:
        if len(await self._db.list_values(PREFIX)) < len(KEYS):
            for key in KEYS:
                await self._db.put(key, VALUE)
        if operation == "list_typed" and len(await self._db.list_values(TYPED_PREFIX)) < len(KEYS):
            for key in KEYS:
                await self._db.put_typed(key.replace(PREFIX, TYPED_PREFIX), VALUE)
        if operation == "event":
            self._next_event = await self._db.watch(self._name)

    async def put(self) -> float:
        await self._db.put(self._dice.choice(KEYS), VALUE)
        return time.perf_counter()

    async def get(self) -> float:
        if await self._db.get(self._dice.choice(KEYS)) != VALUE:
            raise RuntimeError("a get returned a wrong value")
        return time.perf_counter()

    async def mixed(self) -> float:
        operation = self._dice.choice((self.get, self.put))
        return await operation()

    async def list_typed(self) -> float:
        return await self.list(TYPED_PREFIX)

    async def list(self, prefix: str = PREFIX) -> float:
        if await self._db.list_values(prefix) != [VALUE] * len(KEYS):
            raise RuntimeError("a list returned wrong values")
        return time.perf_counter()

    async def lock(self) -> float:
        async with self._db.lock(self._name):
            if not self._holding.acquire(blocking=False):
                raise RuntimeError("two callers hold the lock")
            await asyncio.sleep(0)
            self._holding.release()
        return time.perf_counter()

    async def new_lock(self) -> float:
        """Contend briefly for a lock that only one other request ever uses, like two workers for one job."""
        async with self._db.lock(f"{self._name}/{next(self._lock_requests) // 2}"):
            await asyncio.sleep(0)
        return time.perf_counter()

    async def event(self) -> float:
        await self._db.put(self._name, VALUE)
        return await self._next_event()


Operation = Callable[[], Awaitable[float]]


async def repeat(operation: Operation, until: float) -> list[float]:
    """Run the operation at least once, and return the duration of each run."""
    durations = []
    while True:
        began = time.perf_counter()
        durations.append(await operation() - began)
        if time.perf_counter() >= until:
            return durations


async def run_callers(operation: Operation, callers: int, seconds: float, *, in_threads: bool) -> list[float]:
    until = time.perf_counter() + seconds
    runs: list[Awaitable[list[float]]]
    if in_threads:
        runs = [asyncio.to_thread(asyncio.run, repeat(operation, until)) for _ in range(callers)]
    else:
        runs = [repeat(operation, until) for _ in range(callers)]
    return [duration for durations in await asyncio.gather(*runs) for duration in durations]


async def measure(db: Library, operation_name: str, callers: int, seconds: float) -> dict[str, float]:
    """The rate of one caller is the inverse of the mean duration: an event may arrive before its put returns."""
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(callers))
    operations = Operations(db)
    await operations.prepare(operation_name)
    operation = getattr(operations, operation_name)
    await run_callers(operation, callers, WARM_UP_S, in_threads=db.is_blocking)

    began = time.perf_counter()
    cpu_before_s = time.process_time()
    durations = await run_callers(operation, callers, seconds, in_threads=db.is_blocking)
    cpu_s = time.process_time() - cpu_before_s
    elapsed_s = sum(durations) if callers == 1 else time.perf_counter() - began

    durations.sort()
    return {
        "rate": len(durations) / elapsed_s,
        "p50_ms": 1e3 * statistics.median(durations),
        "p99_ms": 1e3 * durations[len(durations) * 99 // 100],
        "operations": len(durations),
        "client_cpu_us": 1e6 * cpu_s / len(durations),
    }


async def main(library: str, operation: str, callers: str, url: str, seconds: str, tree: str) -> None:
    sys.path.insert(0, tree)
    measured = await measure(LIBRARIES[library](url), operation, int(callers), float(seconds))
    print(json.dumps(measured), flush=True)
    os._exit(0)  # the libraries' threads and watches need no orderly end


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
