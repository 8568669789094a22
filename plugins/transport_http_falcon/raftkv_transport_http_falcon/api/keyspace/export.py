"""`GET /v1/export`: a range of any length as NDJSON, one line per key, all as of one revision.

    {"key":"a","value":"1","create_revision":1,"mod_revision":1,"version":1}
    {"end":true,"revision":7,"rows":1}

The last line confirms that the export is complete. After a failure, a last line contains the error (`{"error": …}`),
and the connection is closed before the end of the body, so that clients notice.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from functools import partial
from typing import Final

import msgspec
from falcon.asgi import Response

from raftkv_core.errors import RequestError, StorageDamaged, StorageError
from raftkv_core.interfaces.transport import Range, Record
from raftkv_server.frontend import to_request_error
from raftkv_server.frontend.paging import above, continued, read_newest, read_page
from raftkv_transport_http_falcon.api.handler_context import Resource
from raftkv_transport_http_falcon.api.messages.large_responses import in_parts
from raftkv_transport_http_falcon.api.messages.parameters import RANGE, READ
from raftkv_transport_http_falcon.api.messages.ranges import read_range
from raftkv_transport_http_falcon.api.messages.requests import Request, read_options
from raftkv_transport_http_falcon.api.messages.responses import NDJSON, read_headers, row_of
from raftkv_transport_http_falcon.api.route_decorators import READ_HEADERS, Answer, reads
from raftkv_transport_http_falcon.connections.exchange import FINITE
from raftkv_transport_http_falcon.problems import Problem, from_error

__all__ = ["ExportResource"]

_PAGE_ROWS: Final = 1_000
_TEXT_BYTES_MAX: Final = 3 << 20
"""Line length above which the value is exported as base64.

JSON takes six bytes for a control character, so an import might otherwise reject the line.
"""


class ExportResource(Resource):
    """`GET /v1/export`: stream a key range as NDJSON."""

    @reads(
        "[export many keys](#many-keys), one per line",
        Answer(200, {NDJSON: None}, READ_HEADERS),
        *RANGE,
        "after",
        *READ,
    )
    async def on_get(self, req: Request, resp: Response) -> None:
        """Start the export stream. The first page is read up front, so that its errors can set the HTTP status."""
        query = req.query()
        options = read_options(query)
        start, end = read_range(query)
        # The permission must cover the whole range, not only the part that follows `after`.
        req.store.require_range("read", start, end)
        after = query.get("after")
        if after is not None:
            empty_range = (after, after)
            start, end = continued(start, end, after, reverse=False) or empty_range

        read = partial(read_page, req.store.range, bytes_max=self._service.settings.page_bytes_max)
        first = await read_newest(read, start, end, limit=_PAGE_ROWS, **options)
        options.setdefault("revision", first.info.revision)
        # The first page had the requested freshness, so later pages only need to see its revision.
        options.update(level="stale", min_revision=options["revision"])
        resp.set_headers(read_headers(first.info))
        resp.content_type = NDJSON
        req.scope[FINITE] = True

        async def following(start: bytes, end: bytes | None) -> Range:
            await req.store.wait_for_rate("reads")
            return await read(start, end, limit=_PAGE_ROWS, **options)

        resp.stream = _lines(first, following, end, revision=options["revision"])


async def _lines(
    page: Range, read: Callable[..., Awaitable[Range]], end: bytes | None, *, revision: int
) -> AsyncIterator[bytes]:
    """Yield an export as NDJSON: the rows of `page` and of the later pages up to the key `end`, then a trailer."""
    row_count = 0
    while page.rows:
        lines = (_line(key, record) for key, record in page.rows)
        async for chunk in in_parts(lines):
            yield chunk

        row_count += len(page.rows)
        if not page.more:
            break

        last_key = page.rows[-1][0]
        next_start = above(last_key)
        assert next_start is not None, "more keys follow"
        try:
            page = await read(next_start, end)
        except (RequestError, StorageError) as error:
            # Status 200 is already sent, so the error goes into the body, and raising cuts the response short.
            problem = _problem(error)
            yield b'{"error":%b}\n' % problem.body()
            raise problem from error

    yield msgspec.json.encode({"end": True, "revision": revision, "rows": row_count}) + b"\n"


def _line(key: bytes, record: Record) -> bytes:
    row = row_of(key, record, binary=False)
    line = msgspec.json.encode(row)
    if len(line) > _TEXT_BYTES_MAX:
        del row["value"]
        line = msgspec.json.encode({**row, "value_base64": record.value})
    return line + b"\n"


def _problem(error: RequestError | StorageError) -> Problem:
    if isinstance(error, StorageDamaged):
        return from_error(to_request_error(error))
    if isinstance(error, StorageError):
        return Problem(500, "storage_failed", f"reading the storage failed: {error}")
    return from_error(error)
