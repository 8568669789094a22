"""`GET /v1/backup`, `POST /v1/compact` and `POST /v1/scrub`: backup, compaction and integrity checks."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from contextlib import suppress

from falcon.asgi import Response

from raftkv_core import commands
from raftkv_core.errors import RequestError
from raftkv_core.interfaces.transport import Store
from raftkv_core.values import Status
from raftkv_server.frontend import raise_for_status
from raftkv_server.frontend.requests import open_backup
from raftkv_transport_http_falcon.api.handler_context import Resource
from raftkv_transport_http_falcon.api.messages import schemas
from raftkv_transport_http_falcon.api.messages.requests import Request
from raftkv_transport_http_falcon.api.messages.responses import OCTETS, respond
from raftkv_transport_http_falcon.api.route_decorators import Answer, document, reads, writes
from raftkv_transport_http_falcon.connections.exchange import FINITE
from raftkv_transport_http_falcon.problems import from_error

__all__ = ["BackupResource", "CompactResource", "ScrubResource"]


class BackupResource(Resource):
    """`GET /v1/backup`: stream a snapshot of the store.

    After a failure the connection is closed before the end of the body, so that clients notice.
    """

    @reads("[download a backup](#backup-and-compaction)", Answer(200, {OCTETS: None}), "stale", right="backup")
    async def on_get(self, req: Request, resp: Response) -> None:
        parts = _backup_parts(req.store, stale=req.query().flag("stale"))
        await anext(parts)  # raise errors while they can still set the HTTP status
        resp.content_type = OCTETS
        resp.set_header("Cache-Control", "no-store")
        req.scope[FINITE] = True
        resp.stream = parts


async def _backup_parts(store: Store, *, stale: bool) -> AsyncGenerator[bytes, None]:
    """Yield a backup of the store in chunks. The first is empty, and signals that the backup could be opened."""
    async with open_backup(store, stale=stale) as backup:
        yield b""
        try:
            async for chunk in backup.chunks():
                yield chunk
        except RequestError as error:
            raise from_error(error) from error


class CompactResource(Resource):
    """`POST /v1/compact`: compact the history. Idempotent: an already compacted revision is not an error."""

    @writes(
        "[drop the history](#backup-and-compaction)",
        document(schemas.Revision),
        *("revision.oldest", "timeout_s"),
        right="admin",
    )
    async def on_post(self, req: Request, resp: Response) -> None:
        """Compact the history up to `revision`, by default the current one."""
        revision = req.query().number("revision")
        timeout_s = req.timeout_s
        if revision is None:
            _records, info = await req.store.get_many([], timeout_s=timeout_s)
            revision = info.revision

        outcome = await req.store.propose(commands.compact(revision), timeout_s=timeout_s)
        if outcome.status != Status.COMPACTED:
            raise_for_status(outcome)

        with suppress(RequestError):  # it is done, whether or not this read succeeds
            # makes the compaction visible to watches and stale reads
            await req.store.get_many([], timeout_s=timeout_s)
        respond(req, resp, {"revision": revision})


class ScrubResource(Resource):
    """`POST /v1/scrub`: start a data integrity scan on every member. Responds once the scans have started."""

    @writes("[scrub the store of every member](../run/damage.md#the-scrub)", Answer(204, {}), right="admin")
    async def on_post(self, req: Request, resp: Response) -> None:
        await req.store.scrub()
        resp.status = 204
