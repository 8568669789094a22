"""`POST /v1/counters/{key}?add=5`: adds to the number in a key, which is an ordinary value."""

from __future__ import annotations

import re
from typing import Final

from falcon.asgi import Response

from raftkv_core import commands
from raftkv_core.errors import OutcomeUnknown, RequestError
from raftkv_transport_http_falcon.api.handler_context import Resource
from raftkv_transport_http_falcon.api.messages.requests import Request
from raftkv_transport_http_falcon.api.messages.responses import TEXT
from raftkv_transport_http_falcon.api.route_decorators import text, writes
from raftkv_transport_http_falcon.problems import Problem

__all__ = ["CounterResource"]

_NUMBER: Final = re.compile(rb"[+ -]?[0-9]{1,19}")
"""Accepts a leading space, because a plus in a query decodes to one."""

_READ_TIMEOUT_S: Final = 1.0


class CounterResource(Resource):
    """`POST /v1/counters/{key}`: atomically add to a counter. Use `/v1/kv/{key}` to read, set or remove it."""

    @writes(
        "[add](#counters) to the number in a key",
        text(200, "ETag", "Raftkv-Revision", "Raftkv-Replayed"),
        *("add", "timeout_s", "Idempotency-Key"),
    )
    async def on_post(self, req: Request, resp: Response, key: bytes) -> None:
        """Add the parameter `add` to the counter, and respond with the new total as text."""
        query = req.query()
        delta = query.get("add") or b"1"
        if not _NUMBER.fullmatch(delta):
            raise Problem(400, "bad_parameter", f"`add` must be an integer, not {query.text('add')[:40]!r}")

        command = commands.add(key, int(delta), idempotency_key=req.fields.get(b"idempotency-key"))
        outcome = await req.propose(command, timeout_s=query.seconds("timeout_s"))
        revision = str(outcome.revision)
        resp.set_headers((("etag", f'"{revision}"'), ("raftkv-revision", revision)))
        if outcome.replayed:
            resp.set_header("raftkv-replayed", "true")

        resp.content_type = TEXT
        total = await self._sum_at(req, key, outcome.revision) if outcome.payload is None else b"%d" % outcome.payload
        resp.data = total + b"\n"

    async def _sum_at(self, req: Request, key: bytes, revision: int) -> bytes:
        """Read the counter at `revision`, for a retry whose original result was not kept (`dedupe_outcome_bytes`)."""
        try:
            record, _info = await req.store.get(
                key, revision=revision, min_revision=revision, level="stale", timeout_s=_READ_TIMEOUT_S
            )
        except RequestError as error:
            raise OutcomeUnknown(
                f"an earlier attempt incremented the counter, but the result is no longer known ({error}); read the "
                "key",
                code="outcome_forgotten",
                retryable=False,
            ) from error

        assert record is not None, "the addition wrote it"
        return record.value
