"""Reads ranges of any size from one revision, in batches, so that other clients are served in between.

page = await read_page(store.range, b"a", b"b", limit=10_000, bytes_max=8 << 20)    # for one response
async for rows in Pages(store, (b"a", b"b")):                                       # for a stream
    ...
"""

from __future__ import annotations

import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from functools import partial
from typing import Any, Final, TypeVar

from raftkv_core import commands
from raftkv_core.errors import Compacted
from raftkv_core.interfaces.consensus import Level
from raftkv_core.interfaces.transport import DataStore, Range, Record
from raftkv_core.limits import LONG_KEY_BYTES_MAX
from raftkv_core.values import above_prefix
from raftkv_server.fsm.storage.columnar_results import Columns
from raftkv_server.reads.store import QUICK_ROWS
from raftkv_server.reads.watch_range_index import KeyRange

__all__ = [
    "PAGE_BYTES",
    "PIECE_BYTES",
    "QUICK_ROWS",
    "Columns",
    "Pages",
    "Row",
    "above",
    "continued",
    "read_newest",
    "read_page",
]

ROWS_MAX: Final = 2_000
PAGE_BYTES: Final = 1 << 20
"""Size of the keys and values after which a page ends. With its last row, a page is within gRPC's usual 4 MiB."""
PIECE_BYTES: Final = 4 << 20
"""Bytes to request at a time. Rows may come over the node socket, whose messages are limited."""

_ATTEMPTS: Final = 5
"""Attempts to read a page whose revision is compacted meanwhile, as may happen on a node that is low on space."""

Row = tuple[bytes, Record]
ReadRange = Callable[..., Awaitable[Range]]
"""The signature of `Store.range`."""
PageT = TypeVar("PageT")


def above(key: bytes) -> bytes | None:
    """Return the smallest key greater than `key`, as a bound; None if there is none."""
    return key + b"\x00" if len(key) < LONG_KEY_BYTES_MAX else above_prefix(key)


def continued(start: bytes, end: bytes | None, after: bytes, *, reverse: bool) -> KeyRange | None:
    """Return the part of the key range [start, end) that follows the key `after`; None if nothing can be left.

    An `end` of None means no upper bound. With `reverse`, the keys that follow are the smaller ones.
    """
    commands.check_key(after)
    if reverse:
        end = after if end is None else min(end, after)
    else:
        next_possible_key = above(after)
        if next_possible_key is None:
            return None
        start = max(start, next_possible_key)
    is_empty = end is not None and end <= start
    return None if is_empty else (start, end)


async def read_page(
    read: ReadRange,
    start: bytes,
    end: bytes | None,
    *,
    limit: int,
    bytes_max: int,
    reverse: bool = False,
    count: bool = False,
    **options: Any,
) -> Range:
    """Read up to `limit` keys of a range at one revision, in several small reads, and return them as one page.

    The page ends with the row at which its size reaches `bytes_max` bytes.
    """
    piece_bytes = min(bytes_max, PIECE_BYTES)
    page = await read(start, end, limit=limit, bytes_max=piece_bytes, reverse=reverse, count=count, **options)
    is_complete = not page.more or len(page.rows) == limit
    if is_complete:
        return page

    options.setdefault("revision", page.info.revision)
    # The first batch had the requested freshness, so later ones only need to see its revision.
    options.update(level="stale", min_revision=page.info.revision)

    piece = page
    rows = [*page.rows]
    while piece.more and len(rows) < limit:
        bytes_max -= _size(piece.rows)
        if bytes_max <= 0:
            break

        rest = continued(start, end, rows[-1][0], reverse=reverse)
        assert rest is not None, "there are more rows"
        piece_bytes = min(bytes_max, PIECE_BYTES)
        piece = await read(*rest, limit=limit - len(rows), bytes_max=piece_bytes, reverse=reverse, **options)
        rows += piece.rows

    return page._replace(rows=rows, more=piece.more)


async def read_newest(read: Callable[..., Awaitable[PageT]], *arguments: Any, **options: Any) -> PageT:
    """Call `read` and return its result, retrying if the revision being read is compacted meanwhile.

    Raises Compacted if `options` names a `revision`, or if the last attempt fails too.
    """
    for attempt in range(1, _ATTEMPTS + 1):
        try:
            return await read(*arguments, **options)
        except Compacted:
            if "revision" in options or attempt == _ATTEMPTS:
                raise
    raise AssertionError("internal error: the retry loop ended without a result")


def _size(rows: Sequence[Row]) -> int:
    return sum(len(key) + len(record.value) for key, record in rows)


class Pages:
    """Iterates once over a key range page by page, at one revision (None: the newest), and counts its rows."""

    def __init__(
        self,
        store: DataStore,
        span: KeyRange,
        *,
        revision: int | None = None,
        level: Level = "linearizable",
        min_revision: int | None = None,
        limit: int | None = None,
        keys_only: bool = False,
        reverse: bool = False,
        columns: bool = False,
    ) -> None:
        """Prepare to read `span`. With `columns`, large pages may be returned in columnar form (`Columns`)."""
        self._store = store
        self._start, self._end = span
        self._revision = revision
        self._level = level
        self._min_revision = min_revision
        self._limit = limit
        self._keys_only = keys_only
        self._reverse = reverse
        self._columns = columns
        self.revision = 0
        """The store's revision when the first page was read."""
        self.count = 0
        """The number of rows of the whole range, also those beyond the limit. Known after the last page."""
        self.is_over = False
        self._range_total: int | None = None

    async def __aiter__(self) -> AsyncIterator[list[Row]]:
        while not self.is_over:
            yield await self.read()

    async def read(self) -> list[Row]:
        """Return the rows of the next page. Iterating afterwards continues with the following page.

        After the last page, `count` is the number of rows in the whole range, including those beyond the limit.
        """
        only_counts = self._limit == 0
        if only_counts:
            self.count = await self._count_rest()
            self.is_over = True
            return []

        # A read at a given revision runs in a thread anyway. Otherwise, try a page small enough to need no thread.
        runs_in_thread = self._revision is not None
        page_size = ROWS_MAX if runs_in_thread else QUICK_ROWS
        rows_left = sys.maxsize if self._limit is None else self._limit - self.count

        # If the limit ends with this page, counting the rest now saves another trip to the thread.
        counts_rest = runs_in_thread and rows_left <= page_size and self._range_total is None
        page = await self._read(min(page_size, rows_left), count=counts_rest)
        if page.count is not None:
            self._range_total = self.count + page.count

        self.count += len(page.rows)
        reached_limit = self.count == self._limit
        self.is_over = not page.more or reached_limit
        if page.more:
            last_key = page.rows[-1][0]
            self._advance_past(last_key)
            if reached_limit:
                self.count = self._range_total or (self.count + await self._count_rest())
        return page.rows

    async def _count_rest(self) -> int:
        return (await self._read(0, count=True)).count or 0

    async def _read(self, limit: int, *, count: bool = False) -> Range:
        """Read up to `limit` rows from the current position. The first read fixes the revision for all later ones."""
        read = partial(self._store.range, columns=True) if self._columns and limit > QUICK_ROWS else self._store.range
        page = await read(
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
        self._revision = self._revision or self.revision
        # This node now has that revision, so later reads need no quorum.
        self._level = "stale"
        return page

    def _advance_past(self, key: bytes) -> None:
        if self._reverse:
            self._end = key
        else:
            start = above(key)
            assert start is not None, "there are more rows"
            self._start = start
