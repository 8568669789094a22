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
        """Respond with one page of the locks in use, and a link to the next page.

        Each lock is a folder (a key prefix) that contains one key, a claim, for each holder and waiter.
        """
        query = req.query()
        root = self.ONE.KIND + b"/"
        start = root + escape_name(query.get("prefix") or b"")
        end = above_prefix(start)
        req.store.require_range("read", start, end)

        folders = Folders(root, b"/")
        after = query.get("after")
        remaining_range = (
            (start, end) if after is None else folders.continued(start, end, root + after, reverse=False)
        )
        if remaining_range is None:
            respond(req, resp, {"names": []})
            return

        page, lock_folders = await read_newest(
            folders.read,
            req.store.range,
            *remaining_range,
            limit=query.number("limit") or _LIMIT,
            bytes_max=self._service.settings.page_bytes_max,
            keys_only=True,
            reverse=False,
        )
        last_listed = max([key for key, _record in page.rows[-1:]] + lock_folders[-1:], default=root)
        locks, ended_early_at = await self._read_locks(
            req, lock_folders, last_listed, min_revision=page.info.revision
        )

        continue_after = ended_early_at or last_listed
        has_more = page.more or ended_early_at is not None
        next_query = urlencode({**dict(query), "after": continue_after[len(root) :]}, quote_via=quote)
        link = {"next": f"/v1/{self.ONE.KIND.decode()}?{next_query}"} if has_more else {}
        await respond_with(req, resp, locks, lambda: {"names": [self._describe(*lock) for lock in locks], **link})

    on_head = on_get

    async def _read_locks(
        self, req: Request, folders: list[bytes], last_listed: bytes, *, min_revision: int
    ) -> tuple[list[tuple[str, bytes, Range]], bytes | None]:
        """Read the claims (holders and waiters) in each lock's folder, until they fill a page.

        Returns (name, folder, claims) for each lock in use, and the folder at which the page ended early, which is
        None if the page reaches `last_listed`.
        """
        locks: list[tuple[str, bytes, Range]] = []
        claims_left = _CLAIMS_MAX
        bytes_left = self._service.settings.page_bytes_max
        read = partial(req.store.range, level="stale", min_revision=min_revision, bytes_max=PIECE_BYTES)
        for folder in folders:
            name = name_of(self.ONE.KIND, folder)
            if name is None:
                # Ordinary keys can form a folder whose name no lock can have.
                continue

            # Most locks have few claims, so try a small read first.
            claims = await read(folder, above_prefix(folder), limit=QUICK_ROWS)
            if claims.more:
                claims = await read(folder, above_prefix(folder), limit=CLAIMS_MAX)
            if claims.rows:
                locks.append((name, folder, claims))

            claims_left -= len(claims.rows)
            bytes_left -= sum(len(key) + len(record.value) for key, record in claims.rows)
            is_page_full = claims_left <= 0 or bytes_left <= 0
            if is_page_full and folder != last_listed:
                return locks, folder
            # A fast read does not yield to other requests by itself.
            await asyncio.sleep(0)
        return locks, None

    def _describe(self, name: str, folder: bytes, claims: Range) -> dict[str, Any]:
        try:
            return self.ONE.describe(name, claims_in(folder, claims))
        except (Refused, Overloaded) as error:
            # One unreadable lock must not hide the others.
            return {**self.ONE.describe(name, []), "problem": str(error)}


class ElectionsResource(LocksResource):
    """`GET /v1/elections`: list the elections, with their leaders and candidates."""

    ONE = ElectionResource

    on_get = on_head = with_description(LocksResource.on_get, what="list elections")


class SemaphoresResource(LocksResource):
    """`GET /v1/semaphores`: list the semaphores in use, with their holders and waiters."""

    ONE = SemaphoreResource

    on_get = on_head = with_description(LocksResource.on_get, what="list semaphores")
