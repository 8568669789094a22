"""The replicated settings. A change takes effect at the same log entry on all members."""

from __future__ import annotations

from falcon.asgi import Response

from raftkv_core import commands
from raftkv_transport_http_falcon.api import shapes
from raftkv_transport_http_falcon.api.answers import JSON, MSGPACK, respond
from raftkv_transport_http_falcon.api.description import NOTHING, document, tells, writes
from raftkv_transport_http_falcon.api.documents import read_document
from raftkv_transport_http_falcon.api.requests import Request
from raftkv_transport_http_falcon.api.service import Resource

__all__ = ["SettingsResource"]


class SettingsResource(Resource):
    """GET: show all settings. PUT: change those in the document."""

    @tells("[the replicated settings](#settings)", document(shapes.Settings), right="admin")
    async def on_get(self, req: Request, resp: Response) -> None:
        respond(req, resp, {"settings": (await req.store.status())["settings"]})

    on_head = on_get

    @writes("change settings", NOTHING, "timeout_s", body={JSON: dict[str, int], MSGPACK: None}, right="admin")
    async def on_put(self, req: Request, resp: Response) -> None:
        timeout_s = req.timeout_s
        await req.propose(commands.settings(await read_document(req)), timeout_s=timeout_s)
        resp.status = 204
