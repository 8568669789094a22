"""`/v1/search`: substring search in keys or values, in steps of bounded cost.

No index could serve this, so a search reads every key below its prefix. One request reads a limited number, and the
client decides whether to continue. Each step sees the newest revision, so that compaction never aborts a long search.
"""

from __future__ import annotations

import asyncio
from typing import Any, Final
from urllib.parse import quote, urlencode

from falcon.asgi import Response

from raftkv_server.frontend.paging import Row, continued
from raftkv_transport_http_falcon.api.handler_context import Resource
from raftkv_transport_http_falcon.api.messages import schemas
from raftkv_transport_http_falcon.api.messages.large_responses import respond_with
from raftkv_transport_http_falcon.api.messages.ranges import read_range
from raftkv_transport_http_falcon.api.messages.requests import Request
from raftkv_transport_http_falcon.api.messages.responses import put_bytes, row_of, wants_msgpack
from raftkv_transport_http_falcon.api.route_decorators import document, reads
from raftkv_transport_http_falcon.problems import Problem

__all__ = ["SearchResource"]

_LIMIT: Final = 100
_READS_MAX: Final = 10
_READ_KEYS: Final = 1_000
"""Keys per range read. Other requests are served between the reads of one search request."""
_READ_BYTES: Final = 512 << 10
"""Bytes per range read, so that a read of long keys or values stops sooner."""


class SearchResource(Resource):
    """`GET /v1/search`: find keys or values that contain a substring, ignoring case."""

    @reads(
        "[find keys by any part of them](#search)",
        document(schemas.Found),
        *("contains", "prefix", "values", "folder", "after", "limit.some", "timeout_s"),
    )
    async def on_get(self, req: Request, resp: Response) -> None:
        """Scan a bounded number of keys for the text `contains`; respond with the matches and where to continue."""
        query = req.query()
        binary = wants_msgpack(req)
        start, end = read_range(query)
        req.store.require_range("read", start, end)  # all of it, not only the part after `after`
        wanted = _folded(query.get("contains") or b"")
        if not wanted:
            raise Problem(400, "bad_parameter", "missing parameter `contains`: the text to search for")

        folder = (query.get("folder") or b"") if "folder" in query else start
        if not start.startswith(folder):
            raise Problem(400, "bad_parameter", "the parameter `prefix` must start with the value of `folder`")

        limit = query.number("limit") or _LIMIT
        timeout_s = query.seconds("timeout_s")
        last = query.get("after")
        in_values = query.flag("values")
        rest = (start, end) if last is None else continued(start, end, last, reverse=False)
        found: list[Row] = []
        searched = 0
        for _ in range(_READS_MAX):
            if rest is None or len(found) == limit:
                break
            page = await req.store.range(
                *rest, limit=_READ_KEYS, bytes_max=_READ_BYTES, keys_only=not in_values, timeout_s=timeout_s
            )
            for last, record in page.rows:  # `last` is always the last key searched, after which to continue
                searched += 1
                if wanted in _folded(last[len(folder) :]) or (in_values and wanted in _folded(record.value)):
                    found.append((last, record))
                    if len(found) == limit:
                        break

            is_range_exhausted = not page.rows or (not page.more and last == page.rows[-1][0])
            rest = None if is_range_exhausted or last is None else continued(start, end, last, reverse=False)
            await asyncio.sleep(0)

        answer: dict[str, Any] = {
            "rows": [row_of(key, record, binary=binary, with_value=in_values) for key, record in found],
            "searched": searched,
        }
        if rest is not None and last is not None:
            put_bytes(answer, "after", last, binary=binary)
            answer["next"] = "/v1/search?" + urlencode({**dict(query), "after": last}, quote_via=quote)
        await respond_with(req, resp, found, lambda: answer)

    on_head = on_get


def _folded(data: bytes) -> str:
    """Decode and case-fold bytes for comparison. Bytes that are not UTF-8 are preserved."""
    return data.decode(errors="surrogateescape").casefold()
