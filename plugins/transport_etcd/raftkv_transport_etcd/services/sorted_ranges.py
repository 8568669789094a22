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
        self._started_scan: tuple[paging.Pages, list[Row]] | None = None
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
        """Yield the rows of an etcd range request page by page, and set `more` if its limit left rows out."""
        request = self._request
        remaining = request.limit if request.limit > 0 else sys.maxsize
        needs_sorting = request.sort_target != RangeRequest.KEY and not request.count_only
        try:
            async for rows in self._sorted(remaining) if needs_sorting else self._scan():
                if len(rows) > remaining:
                    self.more = True
                within_limit = rows[:remaining]
                if within_limit:
                    remaining -= len(within_limit)
                    yield within_limit
        except Compacted:
            self._raise_if_compacted_mid_read()
            raise
        finally:
            # Only a few sorts at a time may use much memory, so let another one have this sort's share.
            self._memory.large_sorts.discard(self)

        if self._is_in_key_order and not request.count_only:
            # Such a scan stops at the limit, so only the range's count shows whether there are more rows.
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
            self._started_scan = pages, rows
            return None
        self.more = 0 < request.limit < self.count and not request.count_only
        return rows

    async def _scan(self) -> AsyncIterator[list[Row]]:
        """Yield the rows that pass the range request's filters, in key order."""
        pages, rows = self._started_scan or (self._begin_scan(), [])
        self._started_scan = None
        while rows or not pages.is_over:
            yield filtered(self._request, rows or await self._read(pages))
            rows = []

    def _begin_scan(self) -> paging.Pages:
        """Return a pager over the request's key range. A sort may scan several times, always at one revision."""
        request = self._request
        requested_revision = max(0, request.revision)
        is_repeated_scan = bool(self.revision)
        return paging.Pages(
            self._store,
            span_of(request.key, request.range_end),
            revision=requested_revision or self.revision or None,
            level="stale" if request.serializable or is_repeated_scan else "linearizable",
            min_revision=self._newest_sent if request.serializable else None,
            limit=self._scan_limit(),
            keys_only=self._defers_values or not self._needs_values,
            reverse=self._is_descending and request.sort_target == RangeRequest.KEY,
            columns=self._is_in_key_order,
        )

    def _scan_limit(self) -> int | None:
        """Return how many rows a scan must read, or None for all, which filtering and sorting need."""
        request = self._request
        if request.count_only:
            return 0
        return request.limit if request.limit > 0 and self._is_in_key_order else None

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
            rows, is_final = await self._next_sorted_batch(last)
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

    async def _next_sorted_batch(self, after: Row | None) -> tuple[list[Row], bool]:
        """Scan the range for the rows that follow `after` in sort order, as many as fit in memory.

        Returns them sorted, and whether they are the last ones.
        """
        batch: list[Row] = []
        size = 0
        cutoff = None
        async for rows in self._scan():
            if after or cutoff:
                # Skip the rows of earlier batches, and those that a truncation below has left to later ones.
                rows = [row for row in rows if self._is_between(after, row, cutoff)]  # noqa: PLW2901
            batch += rows
            size += sum(map(_size_of, rows))
            sort_bytes = self._memory.bytes_for(self, size)
            if size <= 2 * sort_bytes:
                # The batch may grow to twice its memory allowance, so that it need not be sorted for every page.
                continue

            if self._can_defer_values():
                # Without values, more rows fit, and fewer scans are needed.
                self._defers_values = True
                batch.clear()
                return await self._next_sorted_batch(after)
            # Keep only the first rows in sort order. A later scan finds those beyond the cutoff.
            size = await build_from(batch, partial(self._sort_and_truncate, batch, sort_bytes))
            cutoff = batch[-1]

        await build_from(batch, partial(self._sort, batch))
        return batch, cutoff is None

    def _can_defer_values(self) -> bool:
        """Return whether the scan still reads values that the sort itself does not need."""
        return self._needs_values and not self._defers_values and self._request.sort_target != RangeRequest.VALUE

    def _sort(self, rows: list[Row]) -> None:
        """Sort by the request's target. Ties stay in ascending key order, even in a descending sort."""
        rows.sort(key=ORDERS[self._request.sort_target], reverse=self._is_descending)

    def _sort_and_truncate(self, rows: list[Row], sort_bytes: int) -> int:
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
