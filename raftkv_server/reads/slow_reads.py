"""Runs long reads in threads, each in its own transaction, and only while a caller waits for them.

A scan cannot be stopped from outside, so its transaction checks regularly whether the result is still wanted. Reads
of whole ranges, whose time grows with the range, have their own thread, so that pages never wait behind them. While
that thread is busy, such a read is first tried in a thread for pages, and joins the queue only if its range proves to
be large.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, suppress
from functools import partial
from itertools import chain, islice
from math import inf
from typing import Any, Final, TypeVar

from raftkv_core.errors import Overloaded, Unavailable, node_stopping
from raftkv_core.interfaces.storage import ReadTransaction
from raftkv_server._util.threads import thread_pool
from raftkv_server.fsm.storage.meta import State, read_state

__all__ = ["SlowReads", "behind"]

PAGE_THREADS: Final = 2
RANGE_THREADS: Final = 1

CHECK_EVERY_ROWS: Final = 256
TRIAL_ROWS_MAX: Final = 1_024
"""Rows that a full-range read may scan in the paging thread pool, before it moves to the range thread."""

ResultT = TypeVar("ResultT")
Hold = Callable[[], AbstractContextManager[Callable[[], ReadTransaction]]]


class SlowReads:
    """Runs long reads in thread pools, and aborts them on timeout or cancellation."""

    def __init__(self, hold: Hold) -> None:
        """Create the thread pools: one for page-sized reads, and one for reads of whole ranges.

        `hold` is `ReadViews.hold`, which keeps the store open while a thread reads.
        """
        self._loop = asyncio.get_running_loop()
        self._hold = hold
        self._page_pool = thread_pool(PAGE_THREADS, "raftkv-read")
        self._range_pool = thread_pool(RANGE_THREADS, "raftkv-range")
        self._range_reads = 0
        """Reads that run in the thread for ranges, or wait for it."""
        self._in_flight: dict[asyncio.Task[Any], _ReadProgress] = {}

    async def run(
        self,
        function: Callable[[ReadTransaction], ResultT],
        *,
        index: int = 0,
        deadline: float | None = None,
        whole_range: bool = False,
    ) -> tuple[ResultT, State]:
        """Run `function` in a thread, on a transaction that has reached log `index`; return its result and state.

        A `whole_range` read may take very long, so it uses a separate pool. `deadline` is in event loop time. Raises
        Overloaded if the read timed out before it began, and Unavailable if it timed out while running.
        """
        work = _ReadProgress()
        run_in_pool = partial(self._run_in_pool, work, function, index)
        read = self._run_range_read(work, run_in_pool) if whole_range else run_in_pool(self._page_pool)
        task = self._loop.create_task(read)
        self._in_flight[task] = work
        task.add_done_callback(self._on_task_done)
        timeout_s = None if deadline is None else max(0.0, deadline - self._loop.time())
        try:
            await asyncio.wait({task}, timeout=timeout_s)
        finally:
            # A thread cannot be cancelled. It checks this flag, and stops by itself.
            work.is_wanted = False

        if task.done():
            return task.result()
        if work.has_begun:
            raise Unavailable(
                "the read did not finish in time: request less at once, or allow more time", code="read_too_long"
            )
        raise Overloaded("the read did not start in time, because other long reads were running; retry later")

    async def close(self) -> None:
        """Stop all running reads. Their callers get Unavailable."""
        for work in self._in_flight.values():
            work.is_wanted = False
        await asyncio.gather(*self._in_flight, return_exceptions=True)
        for threads in (self._page_pool, self._range_pool):
            await self._loop.run_in_executor(None, threads.shutdown)

    def _on_task_done(self, task: asyncio.Task[Any]) -> None:
        del self._in_flight[task]
        if not task.cancelled():
            # This marks the exception as retrieved, in case the caller is gone.
            task.exception()

    async def _run_range_read(
        self, work: _ReadProgress, run_in_pool: Callable[[ThreadPoolExecutor], Awaitable[ResultT]]
    ) -> ResultT:
        """Run a read in the range thread. While that is busy, first try whether it ends quickly in a page thread."""
        if self._range_reads >= RANGE_THREADS:
            work.rows_left = TRIAL_ROWS_MAX
            with suppress(_TooLong):
                return await run_in_pool(self._page_pool)
            work.rows_left = inf
            work.has_begun = False

        self._range_reads += 1
        try:
            return await run_in_pool(self._range_pool)
        finally:
            self._range_reads -= 1

    async def _run_in_pool(
        self,
        work: _ReadProgress,
        function: Callable[[ReadTransaction], ResultT],
        index: int,
        threads: ThreadPoolExecutor,
    ) -> tuple[ResultT, State]:
        """Run `function` on a new read transaction in one of `threads`; return its result and the state read.

        This task outlives its caller, because the store must stay open while the thread may still be reading.
        """
        with self._hold() as read:

            def in_thread() -> tuple[ResultT, State]:
                work.check(0)
                work.has_begun = True
                with read() as txn:
                    state = read_state(txn)
                    if state.index < index:
                        raise behind(index, state.index)
                    return function(_CancellableTransaction(txn, work)), state

            return await self._loop.run_in_executor(threads, in_thread)


class _TooLong(Exception):
    """Aborts a full-range read in the paging thread pool after `TRIAL_ROWS_MAX` rows."""


class _ReadProgress:
    """The cancellation flag, start flag and row budget of one long read, shared by event loop and thread."""

    __slots__ = ("has_begun", "is_wanted", "rows_left")

    def __init__(self) -> None:
        self.has_begun = False
        self.is_wanted = True
        self.rows_left = inf

    def check(self, rows: int) -> None:
        """Count examined rows. Raise if they are too many, or if the result is no longer wanted; a caller that still
        waits sees that only when the node is stopping."""
        if not self.is_wanted:
            raise node_stopping()
        self.rows_left -= rows
        if self.rows_left < 0:
            raise _TooLong


class _CancellableTransaction(ReadTransaction):
    """A read transaction that raises once the read has been cancelled or has timed out."""

    def __init__(self, txn: ReadTransaction, work: _ReadProgress) -> None:
        self._txn = txn
        self._work = work

    def get(self, table: str, key: bytes) -> bytes | None:
        self._work.check(1)
        return self._txn.get(table, key)

    def get_many(self, table: str, keys: Sequence[bytes]) -> dict[bytes, bytes]:
        self._work.check(len(keys))
        return self._txn.get_many(table, keys)

    def neighbors(self, table: str, key: bytes) -> Sequence[tuple[bytes, bytes]]:
        return self._txn.neighbors(table, key)

    def scan(self, *table_and_range: Any, **options: Any) -> Iterator[tuple[bytes, bytes]]:
        self._work.check(1)
        return chain.from_iterable(self._batches(self._txn.scan(*table_and_range, **options)))

    def scan_heads(self, *table_and_range: Any, **options: Any) -> Iterator[tuple[bytes, bytes]]:
        self._work.check(1)
        return chain.from_iterable(self._batches(self._txn.scan_heads(*table_and_range, **options)))

    def scan_sizes(self, *table_and_range: Any) -> Iterator[tuple[bytes, bytes, int]]:
        self._work.check(1)
        return chain.from_iterable(self._batches(self._txn.scan_sizes(*table_and_range)))

    def _batches(self, rows: Iterator[ResultT]) -> Iterator[Iterable[ResultT]]:
        """Split a scan into batches, and check for cancellation between them. No Python code runs per row."""
        yield islice(rows, CHECK_EVERY_ROWS)
        for first in rows:
            self._work.check(CHECK_EVERY_ROWS)
            yield chain((first,), islice(rows, CHECK_EVERY_ROWS - 1))

    def scan_keys(self, table: str, start: bytes, end: bytes, limit: int) -> list[bytes]:
        keys = self._txn.scan_keys(table, start, end, limit)
        self._work.check(len(keys))
        return keys

    def count_keys(self, table: str, start: bytes, end: bytes) -> Iterator[int]:
        for keys in self._txn.count_keys(table, start, end):
            self._work.check(keys)
            yield keys

    def close(self) -> None:
        self._txn.close()


def behind(wanted: int, shown: int) -> Unavailable:
    """Make the error for storage that has not reached the log index a read must see."""
    return Unavailable(
        f"storage has reached log index {shown}, but the read needs {wanted}; retry", code="storage_behind"
    )
