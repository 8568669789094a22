"""`/v1/search`: substring search in keys or values, in steps of bounded cost.

No index could serve this, so a search reads every key below its prefix. One request reads a limited number, and the
client decides whether to continue. Each step sees the newest revision, so that compaction never aborts a long search.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Any, Final
from urllib.parse import quote, urlencode

from falcon.asgi import Response

from raftkv_core.interfaces.transport import Store
from raftkv_server.frontend.paging import Row, continued
from raftkv_transport_http_falcon.api.handler_context import Resource
from raftkv_transport_http_falcon.api.messages import schemas
from raftkv_transport_http_falcon.api.messages.large_responses import respond_with
from raftkv_transport_http_falcon.api.messages.ranges import read_range
from raftkv_transport_http_falcon.api.messages.requests import Query, Request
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
        # The permission must cover the whole range, not only the part that follows `after`.
        req.store.require_range("read", start, end)
        search = _Search(query, start, end)
        await search.run(req.store)

        result: dict[str, Any] = {
            "rows": [
                row_of(key, record, binary=binary, with_value=search.in_values) for key, record in search.matches
            ],
            "searched": search.searched_count,
        }
        if search.remaining_range is not None and search.last_key is not None:
            put_bytes(result, "after", search.last_key, binary=binary)
            result["next"] = "/v1/search?" + urlencode({**dict(query), "after": search.last_key}, quote_via=quote)
        await respond_with(req, resp, search.matches, lambda: result)

    on_head = on_get


class _Search:
    """One request's step of a search. The next step continues after `last_key`, unless `remaining_range` is None."""

    def __init__(self, query: Query, start: bytes, end: bytes | None) -> None:
        """Read the parameters of a search from the key `start` to `end`. Raises Problem 400."""
        self._text = _folded(query.get("contains") or b"")
        if not self._text:
            raise Problem(400, "bad_parameter", "missing parameter `contains`: the text to search for")

        # The keys' common beginning is not searched: by default the whole prefix, or else only `folder`.
        self._ignored_prefix = (query.get("folder") or b"") if "folder" in query else start
        if not start.startswith(self._ignored_prefix):
            raise Problem(400, "bad_parameter", "the parameter `prefix` must start with the value of `folder`")

        self._start = start
        self._end = end
        self._limit = query.number("limit") or _LIMIT
        self._timeout_s = query.seconds("timeout_s")
        self.in_values = query.flag("values")
        self.matches: list[Row] = []
        self.searched_count = 0
        self.last_key = query.get("after")
        self.remaining_range = self._range_after_last_key()

    async def run(self, store: Store) -> None:
        """Search page by page, until the range ends, there are enough matches, or `_READS_MAX` is reached."""
        for _ in range(_READS_MAX):
            if self.remaining_range is None or len(self.matches) == self._limit:
                break
            page = await store.range(
                *self.remaining_range,
                limit=_READ_KEYS,
                bytes_max=_READ_BYTES,
                keys_only=not self.in_values,
                timeout_s=self._timeout_s,
            )
            self._search_rows(page.rows)
            is_range_exhausted = not page.rows or (not page.more and self.last_key == page.rows[-1][0])
            self.remaining_range = None if is_range_exhausted else self._range_after_last_key()
            await asyncio.sleep(0)

    def _search_rows(self, rows: Sequence[Row]) -> None:
        """Collect the rows whose key or value contains the text, stopping at the limit of matches."""
        text = self._text
        for key, record in rows:
            self.last_key = key
            self.searched_count += 1
            key_matches = text in _folded(key[len(self._ignored_prefix) :])
            if key_matches or (self.in_values and text in _folded(record.value)):
                self.matches.append((key, record))
                if len(self.matches) == self._limit:
                    break

    def _range_after_last_key(self) -> tuple[bytes, bytes | None] | None:
        if self.last_key is None:
            return self._start, self._end
        return continued(self._start, self._end, self.last_key, reverse=False)


def _folded(data: bytes) -> str:
    """Decode and case-fold bytes for comparison. Bytes that are not UTF-8 are preserved."""
    return data.decode(errors="surrogateescape").casefold()
