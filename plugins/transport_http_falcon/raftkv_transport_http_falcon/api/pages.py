"""Reads ranges page by page, each page of one revision."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Final, TypeVar

from raftkv_core.errors import Compacted
from raftkv_core.interfaces.transport import Range, Record
from raftkv_transport_http_falcon.api.ranges import continued

__all__ = ["PIECE_BYTES", "read_newest", "read_page"]

PIECE_BYTES: Final = 4 << 20
"""Bytes to request at a time. Rows may come over the node socket, whose messages are limited."""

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
    reverse: bool = False,
    count: bool = False,
    **options: Any,
) -> Range:
    """Read up to `limit` rows of one revision. The page ends with the row that reaches `bytes_max` bytes."""
    piece_bytes = min(bytes_max, PIECE_BYTES)
    page = await read(start, end, limit=limit, bytes_max=piece_bytes, reverse=reverse, count=count, **options)
    options.setdefault("revision", page.info.revision)
    options.update(level="stale", min_revision=page.info.revision)  # the first piece was fresh enough
    piece, rows = page, [*page.rows]
    while piece.more and len(rows) < limit and (bytes_max := bytes_max - _size(piece.rows)) > 0:
        rest = continued(start, end, rows[-1][0], reverse=reverse)
        assert rest is not None, "there are more rows"
        piece_bytes = min(bytes_max, PIECE_BYTES)
        piece = await read(*rest, limit=limit - len(rows), bytes_max=piece_bytes, reverse=reverse, **options)
        rows += piece.rows
    return page._replace(rows=rows, more=piece.more)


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
