"""The Falcon applications of the two listeners.

site = Site(service, connect)
await site.open()                  # connects to the node
site.data, site.management         # answer the requests of the two listeners
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable
from functools import partial
from typing import Any, cast

import falcon.asgi

from raftkv_core.interfaces.transport import Store
from raftkv_server.auth import Access, RateLimited, SignInPending
from raftkv_transport_http_falcon.api.access_control import AccessControl
from raftkv_transport_http_falcon.api.messages.answers import Response
from raftkv_transport_http_falcon.api.messages.requests import Request
from raftkv_transport_http_falcon.api.service import Service
from raftkv_transport_http_falcon.connections.exchange import Exchange
from raftkv_transport_http_falcon.serving.errors import answer_errors
from raftkv_transport_http_falcon.serving.routes import Router

__all__ = ["Connect", "Site"]

Connect = Callable[[], Awaitable[Store]]


class App(falcon.asgi.App[Request, Response]):
    """Falcon's application, called directly by our connections. Falcon's ASGI interface, with its middleware and
    messages, would cost as much as the rest of a request. Requests, responses, responders and error handlers are
    Falcon's. This uses private names of Falcon, so `pyproject.toml` allows no newer minor version than the tested."""

    router: Router
    """Set once the store is connected, before the first request."""

    def __init__(self) -> None:
        super().__init__()
        answer_errors(self)

    async def __call__(self, exchange: Exchange) -> None:  # type: ignore[override]
        """Answer a request."""
        try:
            request = Request(exchange.scope, _receive, options=self.req_options)
            response = Response(options=self.resp_options)
            parameters: dict[str, Any] = {}
            try:
                while True:
                    try:
                        responder, parameters = self.router.find(request)
                        break
                    except SignInPending as pending:
                        await pending.wait()
                await responder(request, response, **parameters)
            except Exception as error:
                if not await self._handle_exception(request, response, error, parameters):
                    raise
                if isinstance(error, RateLimited) and error.hold_s:
                    exchange.free_body()
                    await asyncio.sleep(error.hold_s)
            status, body = response.status, response.data
            if not isinstance(status, int):
                status = response.status_code
            if body is None and status not in (204, 304):
                body = await response.render_body()
                response.content_type = response.content_type or self.resp_options.default_media_type
            if response.stream is None:
                exchange.answer(status, response.fields, body or b"")
            else:
                await exchange.stream(status, response.fields, cast(AsyncGenerator[bytes, None], response.stream))
        except Exception as error:  # noqa: BLE001 - the connection goes on
            exchange.fail(error)

    def admit(self, scope: dict[str, Any]) -> bool:
        """See `Application`."""
        return self.router.admit(Request(scope, _receive, options=self.req_options))


async def _receive() -> Any:
    raise AssertionError("a request has its whole body")


class Site:
    """The applications of both listeners, and their common connection to the node."""

    def __init__(self, service: Service, connect: Connect) -> None:
        self.service = service
        self._connect = connect
        self.data = App()
        self.management = App() if service.settings.management_bind else None

    async def open(self) -> None:
        """Connect to the node, and set up the routes with their access control."""
        service, settings = self.service, self.service.settings
        service.node = await self._connect()
        self._access = Access(service.node)
        with_tokens = partial(self._access.door, names=settings.access == "names")
        clients, managers = (
            with_tokens(token_file=settings.token_file),
            with_tokens(token_file=settings.management_token_file),
        )
        service.authenticator = clients
        if not (clients.is_open and managers.is_open):
            await self._access.start()
        access_control = AccessControl(settings.bind, clients, hosts=_hosts(settings.hosts, settings.advertise))
        self.data.router = Router(service, "http", access_control)
        if self.management is not None:
            access_control = AccessControl(settings.management_bind, managers, hosts=settings.hosts)
            self.management.router = Router(service, "management", access_control)

    async def close(self) -> None:
        await self._access.close()
        await self.service.node.close()


def _hosts(hosts: list[str], advertise: str) -> list[str]:
    return [*hosts, advertise.rpartition(":")[0]] if advertise else hosts
