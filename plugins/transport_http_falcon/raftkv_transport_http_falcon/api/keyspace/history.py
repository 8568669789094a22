"""`/v1/history/{key}` lists the versions of a key, and `/v1/revision` finds the revision for a time.

Other routes take only revisions. A client resolves a time once, so that all its pages show the same state.
"""

from __future__ import annotations

from datetime import datetime, timedelta, timezone
from functools import partial
from typing import Any, Final
from urllib.parse import quote

import msgspec
from falcon.asgi import Response

from raftkv_core import commands
from raftkv_core.errors import Refused
from raftkv_core.values import Change, Version, raise_for_status
from raftkv_transport_http_falcon.api.handler_context import Resource
from raftkv_transport_http_falcon.api.messages import schemas
from raftkv_transport_http_falcon.api.messages.large_responses import respond_with
from raftkv_transport_http_falcon.api.messages.requests import Request
from raftkv_transport_http_falcon.api.messages.responses import change_row, respond, wants_msgpack
from raftkv_transport_http_falcon.api.route_decorators import document, reads, writes
from raftkv_transport_http_falcon.problems import Problem

__all__ = ["HistoryResource", "RevisionResource"]

_LIMIT: Final = 100
_EPOCH: Final = datetime(1970, 1, 1, tzinfo=timezone.utc)
_MILLISECOND: Final = timedelta(milliseconds=1)


class HistoryResource(Resource):
    """`GET /v1/history/{key}`: list the versions of a key."""

    @reads("[list the versions of a key](#history)", document(schemas.History), "before", "limit.some", "timeout_s")
    async def on_get(self, req: Request, resp: Response, key: bytes) -> None:
        query = req.query()
        binary = wants_msgpack(req)
        limit = query.number("limit") or _LIMIT
        versions, more, compacted = await req.store.history(
            key, before=query.number("before"), limit=limit, timeout_s=query.seconds("timeout_s")
        )

        def describe() -> dict[str, Any]:
            rows = [_version_row(key, version, binary=binary) for version in versions]
            answer = {"versions": rows, "compacted_revision": compacted}
            if more:
                answer["next"] = f"/v1/history/{quote(key, safe='')}?before={versions[-1].revision}&limit={limit}"
            return answer

        await respond_with(req, resp, versions, describe)

    on_head = on_get


class RevisionResource(Resource):
    """`/v1/revision`. GET: find the revision for a timestamp. POST: advance the revision of an empty store."""

    @reads(
        "[find the revision for a time](#history)",
        document(schemas.Revision),
        *("time", "timeout_s"),
        errors={409},
        right="any",
    )
    async def on_get(self, req: Request, resp: Response) -> None:
        """Respond with the revision at `time`; if a wrong clock makes it ambiguous, with the best guess."""
        query = req.query()
        time_ms = _parse_time(query.text("time"))
        find_revision = partial(req.store.revision_at, time_ms, timeout_s=query.seconds("timeout_s"))
        try:
            result = {"revision": await find_revision(strict=True)}
        except Refused as error:
            if error.code != "ambiguous_time":
                raise
            result = {"revision": await find_revision(), "ambiguous": True}
        respond(req, resp, result)

    on_head = on_get

    @writes(
        "[raise the store's revision](#history)",
        document(schemas.Revision),
        "revision.first",
        "timeout_s",
        errors={409},
        right="admin",
    )
    async def on_post(self, req: Request, resp: Response) -> None:
        revision = req.query().number("revision")
        if revision is None:
            raise Problem(400, "bad_parameter", "missing parameter `revision`: the revision the store should skip to")
        outcome = await req.store.propose(commands.skip_revisions(revision), timeout_s=req.timeout_s)
        respond(req, resp, {"revision": raise_for_status(outcome).revision})


def _version_row(key: bytes, version: Version, *, binary: bool) -> dict[str, Any]:
    row = change_row(Change(version.revision, 0, key, version.record, None), binary=binary)
    if version.writer:
        row["writer"] = version.writer
    if version.time_ms is not None:
        time = _EPOCH + version.time_ms * _MILLISECOND
        row["time"] = time.isoformat(timespec="milliseconds").replace("+00:00", "Z")
    return row


def _parse_time(text: str) -> int:
    """Convert RFC 3339 to milliseconds since 1970. Raises Problem 400."""
    try:
        return (msgspec.convert(text, schemas.Time) - _EPOCH) // _MILLISECOND
    except msgspec.ValidationError:
        detail = f"time must be a date and time with a zone, as in 2030-01-31T14:05:00Z, not {text[:60]!r}"
        raise Problem(400, "bad_parameter", f"{detail}; write a + as %2B") from None
