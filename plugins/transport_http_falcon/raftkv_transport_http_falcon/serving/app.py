"""The Falcon applications of the two listeners.

site = Site(service, connect)
await site.open()                  # connects to the node
site.data, site.management         # handle the requests of the two listeners
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from functools import partial
from typing import Any, cast

import falcon.asgi

from raftkv_core.interfaces.transport import Store
from raftkv_server.auth import Access, RateLimited, SignInPending
from raftkv_transport_http_falcon.api.auth_and_origin_checks import AccessControl
from raftkv_transport_http_falcon.api.handler_context import Service
from raftkv_transport_http_falcon.api.messages.requests import Request
from raftkv_transport_http_falcon.api.messages.responses import Response
from raftkv_transport_http_falcon.connections.exchange import REFUSAL, Exchange
from raftkv_transport_http_falcon.problems import Problem
from raftkv_transport_http_falcon.serving.asgi import Lifespan, serve_exchange
from raftkv_transport_http_falcon.serving.errors import answer_errors, set_problem, to_problem
from raftkv_transport_http_falcon.serving.falcon_request_loop import FalconLoop
from raftkv_transport_http_falcon.serving.routes import Router

__all__ = ["Connect", "Site"]

Connect = Callable[[], Awaitable[Store]]


class App(falcon.asgi.App[Request, Response]):
    """Falcon's application, called directly by our connections. Falcon's ASGI interface, with its middleware and
    messages, would cost as much as the rest of a request. Requests, responses, responders and error handlers are
    Falcon's. This uses private names of Falcon, so `pyproject.toml` allows no newer minor version than the tested."""

    router: Router
    falcon_loop: FalconLoop
    """Serves the routes of plugins and, with middleware, every request."""

    def __init__(self) -> None:
        super().__init__()
        answer_errors(self, self._on_error)
        self._has_middleware = False

    def set_up(self, router: Router, access_control: AccessControl, middleware: Sequence[object] = ()) -> None:
        """Install the router, access control and middleware.

        Call once the store is connected, before the first request.
        """
        router.access_control = access_control
        self.router = router
        self.falcon_loop = FalconLoop(router, middleware)
        self._has_middleware = bool(middleware)

    async def __call__(self, exchange: Exchange) -> None:  # type: ignore[override]
        """Route a request, run its handler and send the response, bypassing Falcon's slower request loop.

        Only middleware and the routes of plugins need that loop, so their requests are passed to it.
        """
        if self._has_middleware:
            await serve_exchange(self.falcon_loop, exchange)
            return

        try:
            scope = exchange.scope
            request = Request(scope, _receive, options=self.req_options)
            response = Response(options=self.resp_options)
            parameters: dict[str, Any] = {}

            try:
                while True:
                    try:
                        handler, parameters = self.router.find(request, scope["raw_path"])
                        break
                    except SignInPending as pending:
                        # Routing also authenticates, and the credential is still being verified in the background.
                        await pending.wait()

                if handler.is_plugin:
                    await serve_exchange(self.falcon_loop, exchange)
                    return
                await handler.responder(request, response, **parameters)
            except Exception as error:
                became_error_response = await self._handle_exception(request, response, error, parameters)
                if not became_error_response:
                    raise
                if isinstance(error, RateLimited) and error.hold_s:
                    # Delay the refusal to slow the client down, without holding the request's body meanwhile.
                    exchange.free_body()
                    await asyncio.sleep(error.hold_s)

            # Most handlers set an integer status and raw bytes, which need none of Falcon's conversions.
            status = response.status
            body = response.data
            if not isinstance(status, int):
                status = response.status_code
            if body is None and status not in (204, 304):
                body = await response.render_body()
                response.content_type = response.content_type or self.resp_options.default_media_type

            if response.stream is None:
                exchange.answer(status, response.fields, body or b"")
            else:
                await exchange.stream(status, response.fields, cast(AsyncGenerator[bytes, None], response.stream))
        except Exception as error:  # noqa: BLE001 - the connection must survive
            exchange.fail(error)

    def admit(self, scope: dict[str, Any]) -> bool:
        """Authorize a request before its body arrives; return whether the body will be read.

        See `Application.admit`.
        """
        request = Request(scope, _receive, options=self.req_options)
        try:
            return self.router.admit(request)
        except Problem as problem:
            if not self._has_middleware:
                self.router.count_failure(request, problem, is_early=True)
                raise
            # The refusal is raised later, so that middleware sees it.
            scope[REFUSAL] = problem.with_traceback(None)
            return False

    async def _on_error(self, req: Request, resp: Response, error: Exception, _parameters: Any) -> None:
        problem = to_problem(req, error)
        if problem.status in (401, 403):
            # The headers set so far may describe data that the caller must not see.
            resp.fields.clear()
        self.router.count_failure(req, problem, is_early=not hasattr(req, "store"))
        set_problem(req, resp, problem)


async def _receive() -> Any:
    raise AssertionError("internal error: the request body was already received in full")


class Site:
    """The Falcon applications of the client and management listeners, and their shared connection to the node."""

    def __init__(self, service: Service, connect: Connect) -> None:
        self.service = service
        self._connect = connect
        self._lifespan: Lifespan | None = None
        self.data = App()
        self.management = App() if service.settings.management_bind else None

    async def open(self, middleware: Sequence[object] = ()) -> None:
        """Connect to the node, set up the routes with their access control, and start the clients' middleware."""
        service = self.service
        settings = self.service.settings
        service.node = await self._connect()
        self._access = Access(service.node)
        with_tokens = partial(self._access.door, names=settings.access == "names")
        clients = with_tokens(token_file=settings.token_file)
        managers = with_tokens(token_file=settings.management_token_file)
        service.authenticator = clients
        service.has_middleware = bool(middleware)
        if not (clients.is_open and managers.is_open):
            await self._access.start()

        access_control = partial(AccessControl, hosts=settings.hosts, advertise=settings.advertise)
        self.data.set_up(Router(service, "http"), access_control(settings.bind, clients), middleware)
        if self.management is not None:
            self.management.set_up(Router(service, "management"), access_control(settings.management_bind, managers))

        if middleware:
            self._lifespan = Lifespan(self.data.falcon_loop)
            await self._lifespan.notify("startup")

    async def close(self) -> None:
        try:
            if self._lifespan is not None:
                await self._lifespan.notify("shutdown")
        finally:
            await self._access.close()
            await self.service.node.close()
