"""Reads a range of any size from one revision, page by page, so that other clients are served in between."""

from __future__ import annotations

import sys
from collections.abc import AsyncIterator
from typing import Final

from raftkv_core.interfaces.consensus import Level
from raftkv_core.interfaces.transport import Range, Store
from raftkv_server.frontend.requests import Range as Span
from raftkv_transport_etcd.services.rows import Row, span_of

__all__ = ["Pages"]

FIRST_ROWS: Final = 128
"""Most ranges fit into this page, which the store reads without a thread."""
ROWS_MAX: Final = 2_000
PAGE_BYTES: Final = 1 << 20
"""Size of the keys and values after which a page ends. With its last row, a page is within gRPC's usual 4 MiB."""


class Pages:
    """`revision` None means the newest. Iterate once."""

    def __init__(
        self,
        store: Store,
        span: Span,
        *,
        revision: int | None = None,
        level: Level = "linearizable",
        min_revision: int | None = None,
        limit: int | None = None,
        keys_only: bool = False,
        reverse: bool = False,
    ) -> None:
        self._store = store
        self._start, self._end = span
        self._revision = revision
        self._level = level
        self._min_revision = min_revision
        self._limit = limit
        self._keys_only = keys_only
        self._reverse = reverse
        self.revision = 0
        """The store's revision when the first page was read."""
        self.count = 0
        """The rows of the whole range, also those beyond the limit. Known after the last page."""
        self.is_over = False
        self._total: int | None = None

    async def __aiter__(self) -> AsyncIterator[list[Row]]:
        while not self.is_over:
            yield await self.read()

    async def read(self) -> list[Row]:
        """Return the next page. An iteration continues after it."""
        if self._limit == 0:
            self.count, self.is_over = await self._count_rest(), True
            return []
        in_thread = self._revision is not None  # then a count costs no second trip to a thread
        size = ROWS_MAX if in_thread else FIRST_ROWS
        left = sys.maxsize if self._limit is None else self._limit - self.count
        page = await self._read(min(size, left), count=in_thread and left <= size and self._total is None)
        if page.count is not None:
            self._total = self.count + page.count
        self.count += len(page.rows)
        self.is_over = not page.more or self.count == self._limit
        if page.more:
            self._go_past(page.rows[-1][0])
            if self.is_over:
                self.count = self._total or self.count + await self._count_rest()
        return page.rows

    async def _count_rest(self) -> int:
        return (await self._read(0, count=True)).count or 0

    async def _read(self, limit: int, *, count: bool = False) -> Range:
        page = await self._store.range(
            self._start,
            self._end,
            level=self._level,
            revision=self._revision,
            min_revision=self._min_revision,
            limit=limit,
            keys_only=self._keys_only,
            count=count,
            reverse=self._reverse,
            bytes_max=PAGE_BYTES,
        )
        self.revision = self.revision or page.info.revision
        self._level, self._revision = "stale", self._revision or self.revision  # this node has that revision now
        return page

    def _go_past(self, key: bytes) -> None:
        if self._reverse:
            self._end = key
        else:
            self._start, _end = span_of(key + b"\0", b"\0")
