"""Runs middleware and the routes of plugins in Falcon's own request loop, so that they work as Falcon documents.

    process_request ─► routing and authorization ─► process_resource ─► responder ─► process_response

Authorization is the innermost middleware, so it sees the final method and path. A success that no responder
produced, such as a cached one, is authorized on its way out. Without middleware, our own routes skip this loop
(`app.App`).
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from typing import Any, Final, Literal, cast
from urllib.parse import quote

import falcon.asgi

from raftkv_core.errors import RequestError
from raftkv_server.auth import LimitedStore, RateLimited, SignInPending
from raftkv_transport_http_falcon.api.keyspace.bulk_import import ImportResource
from raftkv_transport_http_falcon.api.keyspace.kv import KeyResource
from raftkv_transport_http_falcon.api.messages.requests import Request
from raftkv_transport_http_falcon.api.messages.responses import Response
from raftkv_transport_http_falcon.connections.exchange import REFUSAL, SAFE, WRITES, Scope
from raftkv_transport_http_falcon.connections.request_log import CLIENT_CLOSED, FAILURE
from raftkv_transport_http_falcon.connections.streamed_body import STREAMED_BODY
from raftkv_transport_http_falcon.problems import Problem, from_error
from raftkv_transport_http_falcon.serving.asgi import FREE_BODY, Message
from raftkv_transport_http_falcon.serving.errors import add_unknown_outcome, answer_errors, set_problem, to_problem
from raftkv_transport_http_falcon.serving.plugin_write_outcome import CURRENT_SCOPE, track_writes
from raftkv_transport_http_falcon.serving.routes import Handler, Router

__all__ = ["FalconLoop"]

_CALL: Final = "raftkv.call"
"""Scope key for the `_Call`."""
_ACCESS_DENIED_CODES: Final = ("unauthorized", "forbidden", "names_unconfirmed")
_PREFLIGHT_HEADERS: Final = ("access-control-", "allow", "vary")
"""Prefixes of the headers that a preflight's response keeps. Others may describe cached data."""


class FalconLoop(falcon.asgi.App[Request, Response]):
    """A listener's standard Falcon ASGI application, which runs middleware and plugin routes."""

    def __init__(self, router: Router, middleware: Sequence[Any]) -> None:
        # Responses are checked twice: so that middleware sees a refusal, and so that it cannot undo one.
        stack = [_ResponseCheck(), *middleware, _ResponseCheck()] if middleware else []
        super().__init__(request_type=Request, response_type=Response, middleware=[*stack, _RequestCheck()])
        answer_errors(self, _on_error)
        self._routes = router

    async def __call__(self, scope: Scope, receive: Any, send: Any) -> None:  # type: ignore[override]
        """Run Falcon's request loop with a `_Call` that tracks the request's authorization and writes."""
        if scope["type"] != "http":
            await super().__call__(scope, receive, send)
            return

        call = scope[_CALL] = _Call(self._routes, scope, send)
        scope[WRITES] = 0
        token = CURRENT_SCOPE.set(scope)
        try:
            await super().__call__(scope, receive, cast("Any", call.send))
        finally:
            CURRENT_SCOPE.reset(token)
            # This reference cycle would keep the request's body in memory.
            del scope[_CALL]
            await call.close_streams()

    def _get_responder(self, req: Request) -> Any:
        call: _Call = req.scope[_CALL]
        assert call.handler is not None
        return call.respond, call.parameters, call.handler.resource, call.handler.template


class _RequestCheck:
    async def process_request(self, req: Request, resp: Response) -> None:
        await req.scope[_CALL].authorize(req, resp)

    async def process_response(self, req: Request, resp: Response, _resource: object, _succeeded: bool) -> None:
        req.scope[_CALL].keep(req, resp)


class _ResponseCheck:
    async def process_response(self, req: Request, resp: Response, _resource: object, _succeeded: bool) -> None:
        await req.scope[_CALL].check_response(req, resp)


async def _on_error(req: Request, resp: Response, error: Exception, _parameters: Any) -> None:
    """Respond to an error of middleware or a plugin's route. After a write, its outcome is unknown."""
    call: _Call = req.scope[_CALL]
    problem = call.problem = to_problem(req, error)
    if isinstance(error, falcon.HTTPError):
        problem.retryable = problem.status in (429, 503) and not call.has_responder_run
        # A plugin's headers, on the error or on the response, replace our defaults.
        resp.set_headers(error.headers or {})
        problem.headers = {name: resp.fields.get(name, value) for name, value in problem.headers.items()}

    if req.scope[WRITES] and error is not call.own_problem and problem.outcome == "not_applied":
        problem.outcome = "unknown"
        problem.retryable = False

    set_problem(req, resp, problem)
    call.record_rate_limit_delay(error)


class _Call:
    """Authorization and response state of one request as it passes through Falcon's middleware stack."""

    _req: Request
    _resp: Response

    def __init__(self, router: Router, scope: Scope, send: Callable[[Message], Awaitable[None]]) -> None:
        self.handler: Handler | None = None
        """Set once the request is authorized."""
        self.parameters: dict[str, Any] = {}
        self.own_problem: Problem | None = None
        """The failure of one of our own responders, whose outcome is exact."""
        self.problem: Problem | None = None
        """The last error that the request has raised."""
        self.has_responder_run = False
        self._router = router
        self._original_method = scope["method"]
        self._original_path = scope["path"]
        self._send = send
        self._store: LimitedStore | None = None
        self._streams_to_close: list[object] = []
        self._rate_limit_delay_s = 0.0
        self._is_cancelled = self._is_response_authorized = self._has_api_written = False

    async def authorize(self, req: Request, resp: Response) -> None:
        """Find the route for the final method and path, and check the caller's access. Raises if it is denied."""
        scope = req.scope
        # The response to a preflight is the same for every path.
        if _is_preflight(req):
            resp.set_header("allow", "GET, HEAD")
            resp.complete = True
            return

        handler, self.parameters = await self._find_route(req)
        if handler.changes and self._original_method in SAFE:
            # The connection serves a read even if its client gave up long ago, and proxies repeat reads.
            raise Problem(400, "rewritten_read", "middleware rewrote a read request into a write; use POST")

        is_import = isinstance(handler.resource, ImportResource) and self._original_path == handler.template
        if STREAMED_BODY in scope and handler.right != "open" and not is_import:
            # The connection has not kept the body, so a write would store an empty value.
            raise scope.get(REFUSAL) or Problem(
                400, "bad_target", "middleware cannot reroute a body of this size; use its final path"
            )

        self.handler = handler

    async def _find_route(self, req: Request) -> tuple[Handler, dict[str, Any]]:
        """Route and authorize the request by its current path, which middleware may have rewritten.

        Also wraps `req.store` to count writes, so that a later error is not reported as "nothing was applied".
        """
        is_rewritten = req.path != self._original_path
        raw_path = _encode_rewritten(req.path) if is_rewritten else req.scope["raw_path"]
        while True:
            try:
                handler, parameters = self._router.find(req, raw_path)
                break
            except SignInPending as pending:
                # The credential is still being verified in the background.
                await pending.wait()

        # The router sets no store for a route that needs no authentication.
        self._store = getattr(req, "store", None)
        if self._store is not None:
            req.store = track_writes(self._store)
        return handler, parameters

    async def respond(self, req: Request, resp: Response, /, **parameters: Any) -> None:
        """Run the route's responder. If it succeeds, mark the response as authorized.

        A responder checks permissions itself, whereas a response that middleware supplies must still be checked.
        """
        assert self.handler is not None
        self.has_responder_run = True
        headers_before = dict(resp.fields)
        respond = self._respond_for_plugin if self.handler.is_plugin else self._respond_for_api
        try:
            await respond(self.handler, req, resp, parameters)
            self._is_response_authorized = _is_success(resp.status_code)
        except falcon.HTTPStatus as status:
            # Falcon lets a responder raise its response, even a successful one.
            self._is_response_authorized = _is_success(status.status_code)
            raise
        except asyncio.CancelledError:
            # Cancellation would skip the middleware's `process_response`, so it is postponed until `send`.
            self._is_cancelled = True
            raise falcon.HTTPStatus(CLIENT_CLOSED) from None
        except (Problem, RequestError) as error:
            if error.code in _ACCESS_DENIED_CODES:
                # The responder's headers may describe data that the caller must not see.
                _reset_headers(resp, headers_before)
            raise
        finally:
            self._streams_to_close += resp.stream, resp.sse

    async def _respond_for_api(self, handler: Handler, req: Request, resp: Response, parameters: Any) -> None:
        """Run a built-in handler. It reports its own write outcome, so it gets the store without write tracking."""
        req.scope[WRITES] += handler.changes
        if self._store is not None:
            req.store = self._store

        try:
            await handler.responder(req, resp, **parameters)
            self._has_api_written = handler.changes and _is_success(resp.status_code)
        except Exception as error:  # noqa: BLE001 - `to_problem` logs a defect
            self.record_rate_limit_delay(error)
            self.own_problem = to_problem(req, error)
            raise self.own_problem from None
        finally:
            if self._store is not None:
                req.store = track_writes(self._store)

    async def _respond_for_plugin(self, handler: Handler, req: Request, resp: Response, parameters: Any) -> None:
        try:
            await handler.responder(req, resp, **parameters)
        except Exception:
            # An error may reveal data, too.
            self._authorize_again(req)
            raise
        self._authorize_again(req)

    def _authorize_again(self, req: Request) -> None:
        """Abort a read of a plugin's route if the caller has lost the permission.

        Our own responders read through `req.store`, which does this itself.
        """
        if self.handler is not None and self.handler.is_plugin and not self.handler.changes:
            try:
                self._router.access_control.admit(req.fields, req.scope, self.handler.right, changes=False)
            except RequestError as error:
                raise from_error(error) from None

    def keep(self, req: Request, resp: Response) -> None:
        """Save the request and response for `send`, which receives only ASGI messages."""
        self._req = req
        self._resp = resp

    async def check_response(self, req: Request, resp: Response) -> None:
        """Check a response that middleware may have supplied or replaced. Raises if the caller may not have it."""
        middleware_failed_after_write = self._has_api_written and resp.status_code >= 400 and FAILURE not in req.scope
        if middleware_failed_after_write:
            # Clients would take a plain error to mean that the write was not applied.
            await add_unknown_outcome(req, resp)
        if self._is_response_authorized:
            return

        self._streams_to_close += resp.stream, resp.sse
        is_success = _is_success(resp.status_code)
        try:
            await self._authorize_middleware_response(req, resp, is_success=is_success)
        except (Problem, RequestError):
            if is_success:
                # The headers of the refused response may describe data that the caller must not see.
                _reset_headers(resp, {})
            raise

    async def _authorize_middleware_response(self, req: Request, resp: Response, *, is_success: bool) -> None:
        """Raise unless the caller may have a response that no responder produced, such as one from a cache.

        Middleware that has authorized the caller itself sets `resp.context.raftkv_authorized`.
        """
        if self.handler is None:
            # The request did not get through routing, which would have checked its Host and Origin.
            self._router.access_control.check_browser(req.fields, req.scope, changes=req.method not in SAFE)
        if not is_success:
            return

        if _is_preflight(req):
            # A CORS preflight has no credentials, so its response must not contain data.
            resp.data = resp.text = resp.media = resp.stream = resp.sse = None
            cors_headers = {name: value for name, value in resp.fields.items() if name.startswith(_PREFLIGHT_HEADERS)}
            _reset_headers(resp, cors_headers)
        elif not resp.context.get("raftkv_authorized"):
            handler, parameters = await self._find_route(req)
            _require_key_permissions(req, handler, parameters)
            self._is_response_authorized = True

    def record_rate_limit_delay(self, error: Exception) -> None:
        if isinstance(error, RateLimited):
            self._rate_limit_delay_s = error.hold_s

    async def send(self, message: Message) -> None:
        """Pass on an ASGI response message. Before each chunk of a stream, check that the caller still has access."""
        if self._is_cancelled:
            # The cancellation was postponed until the middleware had seen the response.
            raise asyncio.CancelledError
        if message["type"] == "http.response.start":
            await self._prepare_response_start(message)
        elif message.get("more_body"):
            self._authorize_again(self._req)

        await self._send(message)

    async def _prepare_response_start(self, message: Message) -> None:
        """Count a failure, delay a rate-limited response, and mark in `message` whether a stream follows."""
        if message["status"] >= 400:
            problem = self.problem or Problem(message["status"], "", "middleware supplied the response")
            self._router.count_failure(self._req, problem, is_early=not self.has_responder_run)
        if self._rate_limit_delay_s:
            self._req.scope[FREE_BODY]()
            await asyncio.sleep(self._rate_limit_delay_s)
        self._streams_to_close += self._resp.stream, self._resp.sse
        message["is_stream"] = bool(self._resp.stream or self._resp.sse)

    async def close_streams(self) -> None:
        """Close the response's generators, which may hold a watch or snapshot.

        Falcon would leave them to the garbage collector.
        """
        for stream in reversed(self._streams_to_close):
            if isinstance(stream, AsyncGenerator):
                await stream.aclose()


def _is_preflight(req: Request) -> bool:
    """Return whether this is a CORS preflight request, which browsers send without a token."""
    return req.method == "OPTIONS" and b"access-control-request-method" in req.fields


def _is_success(status: int) -> bool:
    return status < 300 or status == 304


def _require_key_permissions(req: Request, handler: Handler, parameters: dict[str, Any]) -> None:
    """Check key permissions for a response that middleware supplied in place of the responder.

    Unless the path names a key, only that responder knows which keys a response covers, so the caller needs
    permission for all keys.
    """
    right: Literal["read", "write"] = "write" if handler.changes else "read"
    if isinstance(handler.resource, KeyResource):
        req.store.require(right, parameters["key"])
    elif handler.right in ("any", "read", "write"):
        req.store.require_range(right, b"", None)


def _reset_headers(resp: Response, headers: dict[str, str]) -> None:
    resp.fields = headers
    resp._cookies = resp._extra_headers = None


def _encode_rewritten(path: str) -> bytes:
    # Decoding has replaced invalid bytes, so two different keys could become one.
    if "\ufffd" in path:
        raise Problem(400, "bad_target", "middleware cannot rewrite a path that is not UTF-8; use the final path")
    return quote(path).encode()
