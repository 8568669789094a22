"""`/v1/kv`: lists ranges of keys page by page, as of one revision, and removes them with one command."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Any, Final
from urllib.parse import quote, urlencode

from falcon.asgi import Response

from raftkv_core import commands
from raftkv_core.errors import Refused
from raftkv_core.limits import COMMAND_KEYS_MAX, KEY_BYTES_MAX
from raftkv_server.frontend.paging import Row, above, continued, read_newest, read_page
from raftkv_transport_http_falcon.api.handler_context import Resource
from raftkv_transport_http_falcon.api.keyspace.folders import Folders
from raftkv_transport_http_falcon.api.messages import schemas
from raftkv_transport_http_falcon.api.messages.columns import COLUMNS, encode_columns, wants_columns
from raftkv_transport_http_falcon.api.messages.large_responses import respond_with
from raftkv_transport_http_falcon.api.messages.parameters import RANGE, READ
from raftkv_transport_http_falcon.api.messages.ranges import read_range
from raftkv_transport_http_falcon.api.messages.requests import Query, Request, read_options
from raftkv_transport_http_falcon.api.messages.responses import (
    JSON,
    MSGPACK,
    key_row,
    put_bytes,
    read_headers,
    respond,
    row_of,
    wants_msgpack,
)
from raftkv_transport_http_falcon.api.route_decorators import READ_HEADERS, Answer, document, reads, writes
from raftkv_transport_http_falcon.problems import Problem

__all__ = ["RangeResource"]

_LIMIT: Final = 100
_CLIENTS_LIMIT: Final = 1_000
"""Clients request up to this many rows. If `page_rows_max` is lower, they get a shorter page instead of an error."""
_STEP_ROWS: Final = 100


class RangeResource(Resource):
    """`/v1/kv`. GET and HEAD: list a key range. DELETE: delete a key range."""

    @reads(
        "[list a range of keys](#ranges)",
        Answer(200, {JSON: schemas.Page, MSGPACK: None, COLUMNS: None}, (*READ_HEADERS, "Raftkv-Epoch")),
        *(*RANGE, "limit", "after", "keys_only", "count", "reverse", "delimiter", *READ),
    )
    async def on_get(self, req: Request, resp: Response) -> None:
        """Respond with one page of a key range, and a link to the next. With `delimiter`, group keys into folders."""
        query = req.query()
        options = read_options(query)
        start, end = read_range(query)
        # The permission must cover the whole range, not only this page.
        req.store.require_range("read", start, end)
        limit = self._page_limit(query)
        keys_only = query.flag("keys_only")
        reverse = query.flag("reverse")
        options.update(limit=limit, keys_only=keys_only, reverse=reverse)
        folders = Folders.from_query(query)
        start, end = _remaining_range(start, end, query.get("after"), folders, reverse=reverse)

        read = req.store.range
        bytes_max = self._service.settings.page_bytes_max
        binary = wants_msgpack(req)
        may_send_columns = self._may_send_columns(req)
        folder_names: list[bytes] = []
        if folders is None:
            # A keys-only read in columns would lack the attributes, which the response includes.
            options["columns"] = may_send_columns and not keys_only
            page = await read_newest(
                read_page, read, start, end, count=query.flag("count"), bytes_max=bytes_max, **options
            )
        else:
            # A rate limit would charge the caller for keys that are read ahead and then skipped.
            options["may_read_ahead"] = not req.store.is_limited
            page, folder_names = await read_newest(folders.read, read, start, end, bytes_max=bytes_max, **options)

        revision = options.get("revision", page.info.revision)
        fields: dict[str, Any] = {"more": page.more}
        if folders is not None:
            fields["folders"] = [key_row(folder, binary=binary) for folder in folder_names]
        if page.count is not None:
            fields["count"] = page.count
        last_entry = _last_entry(page.rows, folder_names, reverse=reverse)
        if page.more and last_entry is not None:
            put_bytes(fields, "after", last_entry, binary=binary)
            fields["next"] = _next_link(query, last_entry, revision)

        resp.set_headers(read_headers(page.info))
        resp.set_header("raftkv-epoch", req.store.standing().history_id.hex())
        if may_send_columns and _respond_in_columns(resp, {"revision": revision, **fields}, page.rows):
            return
        rows = await _encode_rows(page.rows, binary=binary, with_value=not keys_only)
        await respond_with(req, resp, page.rows, lambda: {"revision": revision, "rows": rows, **fields})

    on_head = on_get

    def _page_limit(self, query: Query) -> int:
        """Return the number of rows to list: the parameter `limit` or its default, capped at `page_rows_max`."""
        rows_max = self._service.settings.page_rows_max
        requested = query.number("limit", maximum=max(rows_max, _CLIENTS_LIMIT))
        return min(_LIMIT if requested is None else requested, rows_max)

    def _may_send_columns(self, req: Request) -> bool:
        """Middleware always gets rows, because it may edit their JSON, or cache a page for other clients."""
        return wants_columns(req) and not self._service.has_middleware

    @writes(
        "[remove a range of keys](#remove-a-range)",
        document(schemas.Removed, "Raftkv-Revision"),
        *(*RANGE, "all", "limit.some", "timeout_s", "Idempotency-Key"),
        errors={410},
    )
    async def on_delete(self, req: Request, resp: Response) -> None:
        """Delete a key range in one command. With `limit`, delete only its first keys, and report if more remain."""
        query = req.query()
        start, end = read_range(query)
        is_whole_store = not start and end is None
        if is_whole_store and not query.flag("all"):
            raise Problem(400, "whole_store", "this would remove every key; add all=true if you mean that")

        # The permission must cover the whole range, not only the part within `limit`.
        req.store.require_range("write", start, end)
        timeout_s = query.seconds("timeout_s")
        rows_max = min(self._service.settings.page_rows_max, COMMAND_KEYS_MAX)
        limit = query.number("limit", maximum=max(rows_max, _CLIENTS_LIMIT))
        if limit is None:
            respond(req, resp, await _delete_range(req, resp, start, end, timeout_s))
            return
        if b"idempotency-key" in req.fields:
            detail = "Idempotency-Key cannot be combined with limit: a repeated request removes the next part"
            raise Problem(400, "bad_parameter", detail)

        # The delete command has no limit, so read the first keys and end the range after the last of them.
        page = await read_newest(
            read_page,
            req.store.range,
            start,
            end,
            limit=min(limit, rows_max),
            bytes_max=self._service.settings.page_bytes_max,
            timeout_s=timeout_s,
        )
        if page.rows:
            last_key = page.rows[-1][0]
            part_end = await _end_of_part(req, last_key, end, timeout_s)
            result = await _delete_range(req, resp, start, part_end, timeout_s)
        else:
            resp.set_header("raftkv-revision", str(page.info.revision))
            result = {"revision": page.info.revision, "deleted": 0}
        respond(req, resp, {**result, "more": page.more})


async def _delete_range(
    req: Request, resp: Response, start: bytes, end: bytes | None, timeout_s: float | None
) -> dict[str, Any]:
    """Delete a key range in one command, set the revision header, and return the fields of the response body."""
    command = commands.delete(start, end or b"", idempotency_key=req.fields.get(b"idempotency-key"))
    try:
        outcome = await req.propose(command, timeout_s=timeout_s)
    except Refused as error:
        if error.code != "too_large":
            raise
        # Replace the store's general advice with the way to follow it over HTTP.
        reason = str(error).removesuffix("; take it in parts")
        detail = f"{reason}; remove it in parts with limit=1000, and repeat that while the response has more=true"
        raise Problem(413, "too_large", detail) from None

    resp.set_header("raftkv-revision", str(outcome.revision))
    result: dict[str, Any] = {"revision": outcome.revision}
    # For the replay of a retried request, the store may not have kept the number of deleted keys.
    if outcome.payload is not None:
        result["deleted"] = outcome.payload[0]
    if outcome.replayed:
        result["replayed"] = True
    return result


def _remaining_range(
    start: bytes, end: bytes | None, after: bytes | None, folders: Folders | None, *, reverse: bool
) -> tuple[bytes, bytes | None]:
    """Return the part of a range that is left to list, if the previous page ended with the key or folder `after`."""
    if after is None:
        return start, end
    range_after = continued if folders is None else folders.continued
    empty_range = (after, after)
    return range_after(start, end, after, reverse=reverse) or empty_range


def _last_entry(rows: Sequence[Row], folders: list[bytes], *, reverse: bool) -> bytes | None:
    """Return the key or folder with which a page ends; None if the page is empty."""
    candidates = [key for key, _record in rows[-1:]] + folders[-1:]
    return min(candidates, default=None) if reverse else max(candidates, default=None)


def _respond_in_columns(resp: Response, fields: dict[str, Any], rows: Sequence[Row]) -> bool:
    """Respond with a page in columns, and return True, unless its rows cannot be encoded that way."""
    resp.data = encode_columns(fields, rows)
    if resp.data is None:
        return False
    resp.content_type = COLUMNS
    # Some proxies cache despite `no-store`.
    resp.set_header("vary", "Accept")
    return True


async def _encode_rows(rows: Sequence[Row], *, binary: bool, with_value: bool) -> list[dict[str, Any]]:
    """Convert rows to response dictionaries, yielding to the event loop often so that other requests proceed."""
    done: list[dict[str, Any]] = []
    for first in range(0, len(rows), _STEP_ROWS):
        if first:
            await asyncio.sleep(0)
        step = rows[first : first + _STEP_ROWS]
        done += [row_of(key, record, binary=binary, with_value=with_value) for key, record in step]
    return done


def _next_link(query: Query, last: bytes, revision: int) -> str:
    """The path of the next page: the same query after the last key, as of the same revision."""
    parameters = {name: value for name, value in query if name not in ("after", "revision", "count")}
    parameters["after"] = last
    parameters["revision"] = str(revision).encode()
    # The node that serves the next page may not have that revision yet.
    if parameters.get("level") == b"stale":
        parameters["min_revision"] = parameters["revision"]
    return "/v1/kv?" + urlencode(parameters, quote_via=quote)


async def _end_of_part(req: Request, last: bytes, end: bytes | None, timeout_s: float | None) -> bytes | None:
    """Return the exclusive range end for a delete that stops after the key `last`.

    The nearest bound is one byte longer than `last`. If that may exceed the store's key size limit, the next key is
    used instead.
    """
    if len(last) != KEY_BYTES_MAX:
        return above(last)
    rest = await req.store.range(last + b"\0", end, limit=1, keys_only=True, timeout_s=timeout_s)
    return rest.rows[0][0] if rest.rows else end
