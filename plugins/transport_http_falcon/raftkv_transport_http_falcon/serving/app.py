"""The Falcon applications of the two listeners, and the ASGI application that uvicorn sees.

site = Site(service, connect)
site.data, site.management         # answer the requests of the two listeners
await site(scope, receive, send)   # lifespan: connects to the node, and disconnects at the end
"""

from __future__ import annotations

import logging
from collections.abc import AsyncGenerator, Awaitable, Callable
from functools import partial
from typing import Any, cast

import falcon
import falcon.asgi

from raftkv_core.errors import RequestError, RequestOutcome, StorageError
from raftkv_core.interfaces.transport import Store
from raftkv_server.auth import Access
from raftkv_server.frontend.worker import tune_gc
from raftkv_transport_http_falcon.api.access_control import AccessControl
from raftkv_transport_http_falcon.api.answers import Response
from raftkv_transport_http_falcon.api.requests import Request
from raftkv_transport_http_falcon.api.service import Service
from raftkv_transport_http_falcon.connections.exchange import SAFE, Exchange
from raftkv_transport_http_falcon.problems import CONTENT_TYPE, Problem, from_error, title_of
from raftkv_transport_http_falcon.serving.plugin_routes import add_routes
from raftkv_transport_http_falcon.serving.routes import Router

__all__ = ["Connect", "Site"]

Connect = Callable[[], Awaitable[Store]]

_logger = logging.getLogger("raftkv.http")


class App(falcon.asgi.App[Request, Response]):
    """Falcon's application, called directly by our connections. Falcon's ASGI interface, with its middleware and
    messages, would cost as much as the rest of a request. Requests, responses, responders and error handlers are
    Falcon's."""

    router: Router
    """Set once the store is connected, before the first request."""

    def __init__(self) -> None:
        super().__init__()
        self.add_error_handler(Exception, _on_error)
        self.add_error_handler(falcon.HTTPError, _on_error)  # otherwise Falcon's own handler would be used

    async def __call__(self, exchange: Exchange) -> None:  # type: ignore[override]
        """Answer a request."""
        try:
            request = Request(exchange.scope, _receive, options=self.req_options)
            response = Response(options=self.resp_options)
            parameters: dict[str, Any] = {}
            try:
                responder, parameters = self.router.find(request)
                await responder(request, response, **parameters)
            except Exception as error:
                if not await self._handle_exception(request, response, error, parameters):
                    raise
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


async def _on_error(req: Request, resp: Response | None, error: Exception, _parameters: Any) -> None:
    assert resp is not None
    problem = _problem(req, error)
    resp.status = problem.status
    if problem.status in (401, 403):
        resp.fields.clear()  # they may describe data
    resp.stream = None
    resp.text = None
    resp.set_headers(problem.headers)
    resp.content_type = CONTENT_TYPE
    resp.data = problem.body()


def _problem(req: Request, error: Exception) -> Problem:
    if isinstance(error, Problem):
        return error
    if isinstance(error, RequestError):
        return from_error(error)
    if isinstance(error, falcon.HTTPError):  # raised by Falcon itself, for example for a missing method
        status = error.status_code
        code = title_of(status).lower().replace(" ", "_").replace("-", "_")
        detail = (
            f"{req.method} is not allowed on this path" if status == 405 else error.description or error.title or code
        )
        return Problem(
            status, code, detail, headers={name.lower(): text for name, text in dict(error.headers or {}).items()}
        )
    if isinstance(error, StorageError):  # only reads touch storage in this process, so nothing was applied
        _logger.error("%s %s failed: %s", req.method, req.path, error)
        return Problem(500, "storage_failed", "reading the storage failed; see the node's log")
    _logger.error("%s %s failed", req.method, req.path, exc_info=error)
    outcome: RequestOutcome = "not_applied" if req.method in SAFE else "unknown"
    return Problem(500, "internal_error", "the request failed; see the node's log", outcome=outcome)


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

    async def __call__(self, _scope: Any, receive: Callable[[], Awaitable[Any]], send: Callable[..., Any]) -> None:
        """Run ASGI's lifespan. uvicorn calls this for nothing else, because our connections call the applications."""
        await receive()
        await self.open()
        add_routes(self.data.router, self.service)
        tune_gc()
        await send({"type": "lifespan.startup.complete"})
        await receive()
        await self.close()
        await send({"type": "lifespan.shutdown.complete"})


def _hosts(hosts: list[str], advertise: str) -> list[str]:
    return [*hosts, advertise.rpartition(":")[0]] if advertise else hosts
