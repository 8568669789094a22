"""The key-value API of RaftKV's predecessor: `/insert-val` and `/get-val`.

Requests and responses are unchanged, with these deliberate exceptions: keys are percent-decoded, followers accept
writes, invalid commands return `error`, reads are linearizable, and data is durable.
"""

from __future__ import annotations

from typing import Any, Final

import msgpack
from falcon.asgi import Response

from raftkv_core import commands
from raftkv_core.errors import InvalidRequest, RequestError
from raftkv_server.auth import Forbidden, RateLimited, Unauthorized
from raftkv_transport_http_falcon.api.handler_context import Resource
from raftkv_transport_http_falcon.api.messages.request_bodies import decode_msgpack
from raftkv_transport_http_falcon.api.messages.requests import Query, Request
from raftkv_transport_http_falcon.api.messages.responses import MSGPACK, TEXT
from raftkv_transport_http_falcon.api.route_decorators import Operation, text
from raftkv_transport_http_falcon.problems import Problem

__all__ = ["NOT_FOUND", "GetResource", "InsertResource", "not_found"]

NOT_FOUND: Final = b"404 Not Found"
_FIELDS_MAX: Final = 16


async def not_found(_req: Request, resp: Response, **_parameters: Any) -> None:
    """Send the legacy API's plain-text 404, used for any unknown route, method or content type."""
    resp.status = "404 Not Found"
    resp.content_type = TEXT
    resp.data = NOT_FOUND


class InsertResource(Resource):
    """POST: set or delete a key; the body is a msgpack map with `op`, `key` and `value`."""

    @Operation(
        "set or delete a key with [the legacy API](#the-legacy-api)",
        "write",
        (text(), text(404)),
        body={MSGPACK: None},
        changes=True,
    )
    async def on_post(self, req: Request, resp: Response) -> None:
        """Apply the legacy API's SET or DELETE, and respond as it did: with status 200 and the text `ok` or `error`.

        A wrong content type gets 404. Only authentication, permission and rate limit errors have their own status.
        """
        media_type = req.text_field(b"content-type").partition(";")[0].strip().lower()
        if media_type != MSGPACK:
            await not_found(req, resp)
            return

        resp.content_type = TEXT
        try:
            outcome = await req.store.propose(_decode_command(req.body()))
        except (Unauthorized, Forbidden, RateLimited):
            raise
        except (RequestError, Problem):
            resp.data = b"error"
        else:
            resp.data = b"ok" if outcome.status == commands.Status.OK else b"error"


def _decode_command(body: bytes) -> bytes:
    """Decode a legacy request body, a msgpack map of `op`, `key` and `value`, to a command. Raises InvalidRequest."""
    try:
        # A valid body has no lists and few fields, so these limits keep a hostile one cheap to decode.
        fields = decode_msgpack(body, max_array_len=0, max_map_len=_FIELDS_MAX)
    except (ValueError, TypeError, RecursionError, msgpack.UnpackException) as error:
        raise InvalidRequest(f"the body is not a msgpack map of op, key and value: {error}") from error

    if not isinstance(fields, dict):
        raise InvalidRequest("the body is not a map")
    op = fields.get("op")
    key = _octets(fields.get("key"))
    value = _octets(fields.get("value"))
    if key is None:
        raise InvalidRequest("key is not a string")
    if op == "SET" and value is not None:
        return commands.put(key, value)
    value_is_string_or_absent = value is not None or "value" not in fields
    if op == "DELETE" and value_is_string_or_absent:
        return commands.delete(key)
    raise InvalidRequest("op is not SET or DELETE, or value is not a string")


def _octets(value: Any) -> bytes | None:
    if isinstance(value, str):
        return value.encode()
    return value if isinstance(value, bytes) else None


class GetResource(Resource):
    """GET: the value of `?key=`."""

    @Operation("read a key with the legacy API", "read", (text(),), ("key", "level"))
    async def on_get(self, req: Request, resp: Response) -> None:
        query = Query(req.scope["query_string"], None)
        key = query.get("key") or b""
        level = query.choice("level", ("linearizable", "lease", "stale")) or "linearizable"
        resp.content_type = TEXT
        resp.data = b"Key Not Found"
        try:
            commands.check_key(key)
        except InvalidRequest:
            # An invalid key cannot exist.
            return

        record, _ = await req.store.get(key, level=level)
        if record is not None:
            resp.data = record.value
