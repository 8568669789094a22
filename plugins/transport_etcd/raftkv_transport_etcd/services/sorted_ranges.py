"""Reads the filtered and sorted result of a range request, at one revision and in bounded memory."""

from __future__ import annotations

import asyncio
import sys
from bisect import bisect_left
from collections.abc import AsyncIterator
from functools import partial
from itertools import accumulate
from typing import Final

from raftkv_core.errors import Compacted, Unavailable
from raftkv_core.interfaces.transport import Store
from raftkv_core.values import Record
from raftkv_server.frontend import paging
from raftkv_server.frontend.requests import build_from
from raftkv_transport_etcd.generated.etcd_pb2 import RangeRequest
from raftkv_transport_etcd.services.range_options import ORDERS, Row, filtered, is_in_key_order, span_of

__all__ = ["Selection", "SortMemory"]

ROW_BYTES: Final = 200
"""Memory that a row takes besides its key and value."""
LARGE_SORTS_MAX: Final = 2


class SortMemory:
    """The memory budget for a worker's sorted range requests.

    A few sorts may use twice `large_bytes`; the others get two pages and scan more often. None waits for memory, so a
    slow client blocks nobody.
    """

    def __init__(self, large_bytes: int) -> None:
        self.large_bytes = large_bytes
        self.small_bytes = min(large_bytes, paging.PAGE_BYTES)
        self.large_sorts: set[Selection] = set()

    def bytes_for(self, selection: Selection, wanted_bytes: int) -> int:
        if wanted_bytes > 2 * self.small_bytes and len(self.large_sorts) < LARGE_SORTS_MAX:
            self.large_sorts.add(selection)
        return self.large_bytes if selection in self.large_sorts else self.small_bytes


class Selection:
    """The result of a range request, as an async iterable of non-empty pages. Iterating again gives the same rows.

    Iteration raises Unavailable if the request specified no revision and the one being read is compacted.
    """

    def __init__(self, store: Store, request: RangeRequest, newest_sent: int, memory: SortMemory) -> None:
        """Prepare the read. A serializable one first waits until the node has revision `newest_sent`."""
        self._store = store
        self._request = request
        self._newest_sent = newest_sent
        self._memory = memory
        self._is_descending = request.sort_order == RangeRequest.DESCEND
        self._needs_values = request.sort_target == RangeRequest.VALUE or not request.keys_only
        self._is_in_key_order = is_in_key_order(request)
        self._begun: tuple[paging.Pages, list[Row]] | None = None
        """A scan that `read_if_short` has begun, and its first page."""
        self._defers_values = False
        """Whether scans omit values to save memory. The values are then fetched one by one."""
        self.revision = 0
        """The store's revision when the first page was read."""
        self.count = 0
        """The number of keys in the range, ignoring the limit and the filters. Known after the last page."""
        self.more = False
        """Whether the limit left rows out. Known after the last page."""

    async def __aiter__(self) -> AsyncIterator[list[Row]]:
        """Yield the selected rows page by page, up to the request's limit, and set `more`."""
        request = self._request
        left = request.limit if request.limit > 0 else sys.maxsize
        is_sorted = request.sort_target != RangeRequest.KEY and not request.count_only
        try:
            async for rows in self._sorted(left) if is_sorted else self._scan():
                if len(rows) > left:
                    self.more = True
                chosen = rows[:left]
                if chosen:
                    left -= len(chosen)
                    yield chosen
        except Compacted:
            self._raise_if_compacted_mid_read()
            raise
        finally:
            self._memory.large_sorts.discard(self)

        if self._is_in_key_order and not request.count_only:
            self.more = 0 < request.limit < self.count

    async def read_if_short(self) -> list[Row] | None:
        """Return all rows of a small result in key order: a fast path that avoids async iteration.

        For other results, return None and keep what was read for the iteration.
        """
        request = self._request
        if not self._is_in_key_order:
            return None
        pages = self._begin_scan()
        rows = await self._read(pages)
        if not pages.is_over or len(rows) > paging.QUICK_ROWS:
            self._begun = pages, rows
            return None
        self.more = 0 < request.limit < self.count and not request.count_only
        return rows

    async def _scan(self) -> AsyncIterator[list[Row]]:
        """Yield the rows that pass the range request's filters, in key order."""
        pages, rows = self._begun or (self._begin_scan(), [])
        self._begun = None
        while rows or not pages.is_over:
            yield filtered(self._request, rows or await self._read(pages))
            rows = []

    def _begin_scan(self) -> paging.Pages:
        """Return a pager over the request's key range. Scans after the first use the first one's revision."""
        request = self._request
        limit = request.limit if request.limit > 0 and self._is_in_key_order else None
        return paging.Pages(
            self._store,
            span_of(request.key, request.range_end),
            revision=max(0, request.revision) or self.revision or None,
            level="stale" if request.serializable or self.revision else "linearizable",
            min_revision=self._newest_sent if request.serializable else None,
            limit=0 if request.count_only else limit,
            keys_only=self._defers_values or not self._needs_values,
            reverse=self._is_descending and request.sort_target == RangeRequest.KEY,
            columns=self._is_in_key_order,
        )

    async def _read(self, pages: paging.Pages) -> list[Row]:
        """Read the next page, and record the revision and the count of the scan."""
        try:
            rows = await pages.read()
        except Compacted:
            self.revision = self.revision or pages.revision
            self._raise_if_compacted_mid_read()
            raise

        self.revision = self.revision or pages.revision
        self.count = pages.count
        return rows

    def _raise_if_compacted_mid_read(self) -> None:
        """Raise Unavailable instead of Compacted if the server, not the client, chose the compacted revision."""
        if self._request.revision <= 0 and self.revision:
            raise Unavailable("history was compacted while the range was read; retry", code="overtaken") from None

    async def _sorted(self, limit: int) -> AsyncIterator[list[Row]]:
        """Yield sorted pages, up to one row beyond the limit. Each scan finds as many next rows as fit in memory."""
        last = None
        total = 0
        while total <= limit:
            rows, is_final = await self._next_run(last)
            async for page in self._pages_of(rows[: limit + 1 - total]):
                yield page
            if is_final:
                return
            last = rows[-1]
            total = total + len(rows)
            del rows

    async def _pages_of(self, rows: list[Row]) -> AsyncIterator[list[Row]]:
        """Split sorted rows into pages, and read the values that the scan left out."""
        page: list[Row] = []
        size = 0
        revision = max(0, self._request.revision) or self.revision
        for key, scanned in rows:
            record: Record | None = scanned
            if self._defers_values:
                record, _info = await self._store.get(key, level="stale", revision=revision)
            assert record is not None
            page.append((key, record))
            size += _size_of(page[-1])
            if size >= paging.PAGE_BYTES:
                yield page
                page = []
                size = 0
                await asyncio.sleep(0)

        yield page

    async def _next_run(self, last: Row | None) -> tuple[list[Row], bool]:
        """Scan for the next sorted batch after `last`. Return it, and whether it is the final batch."""
        run: list[Row] = []
        size = 0
        last_kept = None
        async for rows in self._scan():
            if last or last_kept:
                rows = [row for row in rows if self._is_between(last, row, last_kept)]  # noqa: PLW2901
            run += rows
            size += sum(map(_size_of, rows))
            sort_bytes = self._memory.bytes_for(self, size)
            if size > 2 * sort_bytes:
                # Too much for memory. Start over without values if possible; otherwise keep only the first rows.
                if self._needs_values and not self._defers_values and self._request.sort_target != RangeRequest.VALUE:
                    self._defers_values = True
                    run.clear()
                    return await self._next_run(last)
                size = await build_from(run, partial(self._shorten, run, sort_bytes))
                last_kept = run[-1]

        await build_from(run, partial(self._sort, run))
        return run, last_kept is None

    def _sort(self, rows: list[Row]) -> None:
        """Sort by the request's target. Ties stay in ascending key order, even in a descending sort."""
        rows.sort(key=ORDERS[self._request.sort_target], reverse=self._is_descending)

    def _shorten(self, rows: list[Row], sort_bytes: int) -> int:
        """Sort `rows` and truncate them to about `sort_bytes`, keeping at least one. Return their size."""
        self._sort(rows)
        sizes = [*accumulate(map(_size_of, rows))]
        del rows[bisect_left(sizes, sort_bytes) + 1 :]
        return sizes[len(rows) - 1]

    def _is_between(self, before: Row | None, row: Row, after: Row | None) -> bool:
        return (before is None or self._precedes(before, row)) and (after is None or self._precedes(row, after))

    def _precedes(self, one: Row, other: Row) -> bool:
        order = ORDERS[self._request.sort_target]
        first = order(one)
        second = order(other)
        return one[0] < other[0] if first == second else (first < second) != self._is_descending


def _size_of(row: Row) -> int:
    return ROW_BYTES + len(row[0]) + len(row[1].value)
