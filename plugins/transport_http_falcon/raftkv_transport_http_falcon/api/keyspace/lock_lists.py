"""`/v1/locks`, `/v1/elections` and `/v1/semaphores`: list those in use, with their holders and waiters."""

from __future__ import annotations

import asyncio
from functools import partial
from typing import Any, Final
from urllib.parse import quote, urlencode

from falcon.asgi import Response

from raftkv_core.errors import Overloaded, Refused
from raftkv_core.interfaces.transport import Range
from raftkv_server.frontend.paging import PIECE_BYTES, QUICK_ROWS, read_newest
from raftkv_server.frontend.requests import above_prefix
from raftkv_server.locks import CLAIMS_MAX, claims_in, escape_name, name_of
from raftkv_transport_http_falcon.api.handler_context import Resource
from raftkv_transport_http_falcon.api.keyspace.folders import Folders
from raftkv_transport_http_falcon.api.keyspace.locks import ElectionResource, LockResource, SemaphoreResource
from raftkv_transport_http_falcon.api.messages import schemas
from raftkv_transport_http_falcon.api.messages.large_responses import respond_with
from raftkv_transport_http_falcon.api.messages.requests import Request
from raftkv_transport_http_falcon.api.messages.responses import respond
from raftkv_transport_http_falcon.api.route_decorators import document, reads, with_description

__all__ = ["ElectionsResource", "LocksResource", "SemaphoresResource"]

_LIMIT: Final = 100
_CLAIMS_MAX: Final = 1_000
"""A page ends with the lock that brings it to this many holders and waiters, or to `page_bytes_max`."""


class LocksResource(Resource):
    """`GET /v1/locks`: list the locks in use, with their holders and waiters."""

    ONE: type[LockResource] = LockResource

    @reads(
        "[list locks](#locks-elections-semaphores)",
        document(schemas.ClaimedNames),
        *("prefix.name", "after", "limit.names"),
    )
    async def on_get(self, req: Request, resp: Response) -> None:
        """List a page of locks. Each is a folder of keys, so list the folders first, then read each one's claims."""
        query = req.query()
        root = self.ONE.KIND + b"/"
        start = root + escape_name(query.get("prefix") or b"")
        end = above_prefix(start)
        req.store.require_range("read", start, end)

        folders = Folders(root, b"/")
        after = query.get("after")
        rest = (start, end) if after is None else folders.continued(start, end, root + after, reverse=False)
        if rest is None:
            respond(req, resp, {"names": []})
            return

        bytes_max = self._service.settings.page_bytes_max
        page, lock_folders = await read_newest(
            folders.read,
            req.store.range,
            *rest,
            limit=query.number("limit") or _LIMIT,
            bytes_max=bytes_max,
            keys_only=True,
            reverse=False,
        )

        names: list[tuple[str, bytes, Range]] = []
        rows_left = _CLAIMS_MAX
        bytes_left = bytes_max
        more = page.more
        last_keys = [key for key, _record in page.rows[-1:]]
        last = max(last_keys + lock_folders[-1:], default=root)
        read = partial(req.store.range, level="stale", min_revision=page.info.revision, bytes_max=PIECE_BYTES)
        for folder in lock_folders:
            name = name_of(self.ONE.KIND, folder)
            if name is None:
                continue

            claims = await read(folder, above_prefix(folder), limit=QUICK_ROWS)  # most locks have few claims
            if claims.more:
                claims = await read(folder, above_prefix(folder), limit=CLAIMS_MAX)

            names.append((name, folder, claims))
            rows_left -= len(claims.rows)
            bytes_left -= sum(len(key) + len(record.value) for key, record in claims.rows)
            is_full = rows_left <= 0 or bytes_left <= 0
            if is_full and folder != last:  # end the page early; the next one continues after this lock
                last = folder
                more = True
                break
            await asyncio.sleep(0)  # a fast read does not yield to other requests

        next_query = urlencode({**dict(query), "after": last[len(root) :]}, quote_via=quote)
        link = {"next": f"/v1/{self.ONE.KIND.decode()}?{next_query}"} if more else {}
        held = [(name, folder, claims) for name, folder, claims in names if claims.rows]
        await respond_with(req, resp, held, lambda: {"names": [self._describe(*each) for each in held], **link})

    on_head = on_get

    def _describe(self, name: str, folder: bytes, claims: Range) -> dict[str, Any]:
        try:
            return self.ONE.describe(name, claims_in(folder, claims))
        except (Refused, Overloaded) as error:  # one unreadable lock must not hide the others
            return {**self.ONE.describe(name, []), "problem": str(error)}


class ElectionsResource(LocksResource):
    """`GET /v1/elections`: list the elections, with their leaders and candidates."""

    ONE = ElectionResource

    on_get = on_head = with_description(LocksResource.on_get, what="list elections")


class SemaphoresResource(LocksResource):
    """`GET /v1/semaphores`: list the semaphores in use, with their holders and waiters."""

    ONE = SemaphoreResource

    on_get = on_head = with_description(LocksResource.on_get, what="list semaphores")
