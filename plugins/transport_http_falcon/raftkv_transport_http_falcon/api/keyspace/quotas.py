"""`/v1/quotas` and `/v1/usage`: quotas on key prefixes, and the space that each prefix uses.

Quotas are set on the client listener, because the web console uses only that one.
"""

from __future__ import annotations

from typing import Any, Final
from urllib.parse import quote, urlencode

import msgspec
from falcon import HTTP_204
from falcon.asgi import Response

from raftkv_core import commands
from raftkv_transport_http_falcon.api.handler_context import Resource
from raftkv_transport_http_falcon.api.messages import schemas
from raftkv_transport_http_falcon.api.messages.request_bodies import read_document
from raftkv_transport_http_falcon.api.messages.requests import Query, Request
from raftkv_transport_http_falcon.api.messages.responses import JSON, MSGPACK, put_bytes, respond, wants_msgpack
from raftkv_transport_http_falcon.api.route_decorators import NO_CONTENT, document, reads, writes
from raftkv_transport_http_falcon.problems import Problem

__all__ = ["QuotasResource", "UsageResource"]

_NO_LIMIT: Final = -1


class QuotasResource(Resource):
    """GET and HEAD: list quotas. PUT: create or change one. DELETE: remove one."""

    @reads(
        "[list quotas](../run/limits.md#quotas) with their use", document(schemas.Quotas), "timeout_s", right="any"
    )
    async def on_get(self, req: Request, resp: Response) -> None:
        binary = wants_msgpack(req)
        rows = [
            {
                **_row(each.prefix, each.keys, each.used_bytes, binary=binary),
                "keys_max": each.keys_max,
                "bytes_max": each.bytes_max,
                "counting": each.is_counting,
            }
            for each in await req.store.quotas(timeout_s=req.timeout_s)
        ]
        respond(req, resp, {"quotas": rows})

    on_head = on_get

    @writes(
        "create a quota, or change its limits",
        NO_CONTENT,
        *("prefix", "timeout_s"),
        body={JSON: schemas.QuotaLimits, MSGPACK: None},
        right="admin",
    )
    async def on_put(self, req: Request, resp: Response) -> None:
        query = req.query()
        try:
            given = msgspec.convert(await read_document(req), schemas.QuotaLimits)
        except msgspec.ValidationError as error:
            raise Problem(400, "malformed_body", f"{error}; the fields are keys_max and bytes_max") from None

        command = commands.quota_set(_prefix(query), _limit_of(given.keys_max), _limit_of(given.bytes_max))
        await req.propose(command, timeout_s=query.seconds("timeout_s"))
        resp.status = HTTP_204

    @writes("remove a quota", NO_CONTENT, "prefix", "timeout_s", right="admin")
    async def on_delete(self, req: Request, resp: Response) -> None:
        query = req.query()
        await req.propose(commands.quota_remove(_prefix(query)), timeout_s=query.seconds("timeout_s"))
        resp.status = HTTP_204


class UsageResource(Resource):
    """`GET /v1/usage`: return key counts and sizes under a prefix, grouped by the next path segment."""

    @reads(
        "[count the keys and bytes in each folder](../run/limits.md#see-the-use)",
        document(schemas.Usage),
        "prefix",
        "after",
        "timeout_s",
    )
    async def on_get(self, req: Request, resp: Response) -> None:
        query = req.query()
        binary = wants_msgpack(req)
        folders, last = await req.store.usage(
            query.get("prefix") or b"", after=query.get("after"), timeout_s=query.seconds("timeout_s")
        )
        answer: dict[str, Any] = {"folders": [_row(*each, binary=binary) for each in folders]}
        if last is not None:
            answer["next"] = "/v1/usage?" + urlencode({**dict(query), "after": last}, quote_via=quote)
        respond(req, resp, answer)

    on_head = on_get


def _limit_of(field: int | msgspec.UnsetType | None) -> int | None:
    """Convert a field of the request for `quota_set`: a missing one keeps the limit, and null removes it."""
    if field is msgspec.UNSET:
        return None
    return _NO_LIMIT if field is None else field


def _prefix(query: Query) -> bytes:
    """Return the required `prefix` parameter.

    Raises Problem 400 if it is missing, so that an oversight cannot put a quota on the whole store.
    """
    prefix = query.get("prefix")
    if prefix is None:
        raise Problem(400, "bad_parameter", "missing parameter `prefix`, such as red/; empty means all keys")
    return prefix


def _row(prefix: bytes, keys: int, size: int, *, binary: bool) -> dict[str, Any]:
    row: dict[str, Any] = {}
    put_bytes(row, "prefix", prefix, binary=binary)
    return {**row, "keys": keys, "bytes": size}
