"""Reads ranges page by page, in small pieces, so that many large values are never in memory together."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Final, TypeVar

from raftkv_core.errors import Compacted
from raftkv_core.interfaces.transport import Range, Record
from raftkv_transport_http_falcon.api.ranges import continued

__all__ = ["read_newest", "read_page"]

_FIRST_ROWS: Final = 32
"""Rows to request before their size is known. With values of the maximum size, this is that many MiB."""
_PIECE_ROWS: Final = 64
"""Rows to request at a time afterwards: they may be larger than those before them."""

_ATTEMPTS: Final = 5
"""Attempts to read a page whose revision is compacted meanwhile, as may happen on a node that is low on space."""

Row = tuple[bytes, Record]
ReadRange = Callable[..., Awaitable[Range]]
"""`Store.range`."""
PageT = TypeVar("PageT")


async def read_page(
    read: ReadRange,
    start: bytes,
    end: bytes | None,
    *,
    limit: int,
    bytes_max: int,
    keys_only: bool = False,
    reverse: bool = False,
    count: bool = False,
    **options: Any,
) -> Range:
    """Read up to `limit` rows of one revision. The page ends with the row that reaches `bytes_max` bytes.

    It is read in pieces, so that a page of large values does not arrive in a single message.
    """
    first = max(1, limit if keys_only else min(limit, _FIRST_ROWS))
    page = await read(start, end, limit=first, keys_only=keys_only, reverse=reverse, count=count, **options)
    if limit == 0:
        return page._replace(rows=[], more=bool(page.rows))
    rows: list[Row] = list(page.rows)
    more = page.more
    left = bytes_max - _size(rows)
    options.setdefault("revision", page.info.revision)
    options.update(level="stale", min_revision=page.info.revision)  # the first piece was fresh enough
    while more and left > 0 and len(rows) < limit:
        rest = continued(start, end, rows[-1][0], reverse=reverse)
        assert rest is not None, "there are more rows"
        start, end = rest
        affordable = left * len(rows) // max(1, _size(rows))
        piece = await read(
            start,
            end,
            limit=max(1, min(limit - len(rows), affordable, _PIECE_ROWS)),
            keys_only=keys_only,
            reverse=reverse,
            **options,
        )
        rows += piece.rows
        left -= _size(piece.rows)
        more = piece.more
    if left < 0:
        fitting = _fitting(rows, bytes_max)
        more = more or fitting < len(rows)
        del rows[fitting:]
    return page._replace(rows=rows, more=more)


async def read_newest(read: Callable[..., Awaitable[PageT]], *arguments: Any, **options: Any) -> PageT:
    """Call `read`, and retry if its revision is compacted meanwhile. Raises Compacted if the client chose it."""
    for attempt in range(1, _ATTEMPTS + 1):
        try:
            return await read(*arguments, **options)
        except Compacted:
            if "revision" in options or attempt == _ATTEMPTS:
                raise
    raise AssertionError("the last attempt returns or raises")


def _size(rows: Sequence[Row]) -> int:
    return sum(len(key) + len(record.value) for key, record in rows)


def _fitting(rows: Sequence[Row], bytes_max: int) -> int:
    """How many rows there are up to the one that reaches `bytes_max` bytes."""
    for number, row in enumerate(rows, 1):
        bytes_max -= _size((row,))
        if bytes_max <= 0:
            return number
    return len(rows)
