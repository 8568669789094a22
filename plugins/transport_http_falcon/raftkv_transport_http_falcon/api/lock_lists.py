"""`/v1/locks`, `/v1/elections` and `/v1/semaphores`: list the names that have claims, with holders and waiters."""

from __future__ import annotations

from typing import Any, Final
from urllib.parse import quote, urlencode

from falcon.asgi import Response

from raftkv_core.errors import InvalidRequest, Refused
from raftkv_server.frontend.requests import above_prefix
from raftkv_server.locks import escape_name, name_of
from raftkv_transport_http_falcon.api import schemas
from raftkv_transport_http_falcon.api.answers import respond
from raftkv_transport_http_falcon.api.description import document, reads, with_description
from raftkv_transport_http_falcon.api.folders import Folders
from raftkv_transport_http_falcon.api.locks import ElectionResource, LockResource, SemaphoreResource
from raftkv_transport_http_falcon.api.pages import read_newest
from raftkv_transport_http_falcon.api.requests import Request
from raftkv_transport_http_falcon.api.service import Resource

__all__ = ["ElectionsResource", "LocksResource", "SemaphoresResource"]

_LIMIT: Final = 100
_CLAIMS_MAX: Final = 1_000
"""A page ends with the name at which it has this many claims."""


class LocksResource(Resource):
    """GET and HEAD."""

    ONE: type[LockResource] = LockResource

    @reads(
        "[list locks](#locks-elections-semaphores)",
        document(schemas.ClaimedNames),
        *("prefix.name", "after", "limit.names"),
    )
    async def on_get(self, req: Request, resp: Response) -> None:
        query, root = req.query(), self.ONE.KIND + b"/"
        start = root + escape_name(query.get("prefix") or b"")
        end = above_prefix(start)
        req.store.require_range("read", start, end)
        folders, after = Folders(root, b"/"), query.get("after")
        rest = (start, end) if after is None else folders.continued(start, end, root + after, reverse=False)
        if rest is None:
            respond(req, resp, {"names": []})
            return
        page, found = await read_newest(
            folders.read,
            req.store.range,
            *rest,
            limit=query.number("limit") or _LIMIT,
            bytes_max=self._service.settings.page_bytes_max,
            keys_only=True,
            reverse=False,
        )
        names, claims, more = [], 0, page.more
        last = max([key for key, _record in page.rows[-1:]] + found[-1:], default=root)
        for folder in found:
            if row := await self._describe(req, folder):
                names.append(row)
                claims += len(row["holders"]) + len(row["waiting"])
            if claims >= _CLAIMS_MAX and folder != last:
                last, more = folder, True
                break
        answer: dict[str, Any] = {"names": names}
        if more:
            following = urlencode({**dict(query), "after": last[len(root) :]}, quote_via=quote)
            answer["next"] = f"/v1/{self.ONE.KIND.decode()}?{following}"
        respond(req, resp, answer)

    on_head = on_get

    async def _describe(self, req: Request, folder: bytes) -> dict[str, Any] | None:
        """Describe the claims in a folder; None if it has none any more, or is not the folder of a name."""
        name = name_of(self.ONE.KIND, folder)
        if name is None:
            return None
        try:
            claims = await req.store.claims(self.ONE.KIND).standing(name)
        except (Refused, InvalidRequest) as error:  # one blocked name must not hide the others
            return {**self.ONE.describe(name, []), "problem": str(error)}
        return self.ONE.describe(name, claims) if claims else None


class ElectionsResource(LocksResource):
    """GET and HEAD."""

    ONE = ElectionResource

    on_get = on_head = with_description(LocksResource.on_get, what="list elections")


class SemaphoresResource(LocksResource):
    """GET and HEAD."""

    ONE = SemaphoreResource

    on_get = on_head = with_description(LocksResource.on_get, what="list semaphores")
