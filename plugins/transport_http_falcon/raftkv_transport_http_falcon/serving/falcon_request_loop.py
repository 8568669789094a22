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
            del scope[_CALL]  # a cycle would keep the body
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
    call.note_rate_limit(error)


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
        self._streams: list[object] = []
        self._hold_s = 0.0
        self._is_cancelled = self._is_response_authorized = self._has_api_written = False

    async def authorize(self, req: Request, resp: Response) -> None:
        """Find the route for the final method and path, and check the caller's access. Raises if it is denied."""
        scope = req.scope
        if _is_preflight(req):  # its response is the same for every path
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
        """Route and authorize the current path, waiting for any sign-in; make `req.store` count writes."""
        raw_path = req.scope["raw_path"] if req.path == self._original_path else _encode_rewritten(req.path)
        while True:
            try:
                found = self._router.find(req, raw_path)
                break
            except SignInPending as pending:
                await pending.wait()

        self._store = getattr(req, "store", None)
        if self._store is not None:
            req.store = track_writes(self._store)
        return found

    async def respond(self, req: Request, resp: Response, /, **parameters: Any) -> None:
        """Run the route's responder, and record whether it produced a success, which needs no further check."""
        assert self.handler is not None
        self.has_responder_run = True
        headers_before = dict(resp.fields)
        respond = self._respond_for_plugin if self.handler.is_plugin else self._respond_for_api
        try:
            await respond(self.handler, req, resp, parameters)
            self._is_response_authorized = _is_success(resp.status_code)
        except falcon.HTTPStatus as status:
            self._is_response_authorized = _is_success(status.status_code)
            raise
        except asyncio.CancelledError:  # middleware relies on `process_response`; `send` then raises this again
            self._is_cancelled = True
            raise falcon.HTTPStatus(CLIENT_CLOSED) from None
        except (Problem, RequestError) as error:
            if error.code in ("unauthorized", "forbidden", "names_unconfirmed"):  # its headers may describe data
                _reset_headers(resp, headers_before)
            raise
        finally:
            self._streams += resp.stream, resp.sse

    async def _respond_for_api(self, handler: Handler, req: Request, resp: Response, parameters: Any) -> None:
        """Run a built-in handler. It reports its own write outcome, so it gets the store without write tracking."""
        req.scope[WRITES] += handler.changes
        if self._store is not None:
            req.store = self._store

        try:
            await handler.responder(req, resp, **parameters)
            self._has_api_written = handler.changes and _is_success(resp.status_code)
        except Exception as error:  # noqa: BLE001 - `to_problem` logs a defect
            self.note_rate_limit(error)
            self.own_problem = to_problem(req, error)
            raise self.own_problem from None
        finally:
            if self._store is not None:
                req.store = track_writes(self._store)

    async def _respond_for_plugin(self, handler: Handler, req: Request, resp: Response, parameters: Any) -> None:
        try:
            await handler.responder(req, resp, **parameters)
        except Exception:  # errors may reveal data, too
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
        """Authorize a response that middleware has supplied. Raises if the caller may not have it."""
        if self._has_api_written and resp.status_code >= 400 and FAILURE not in req.scope:
            await add_unknown_outcome(req, resp)  # clients would take middleware's error to mean "not applied"
        if self._is_response_authorized:
            return

        self._streams += resp.stream, resp.sse
        is_success = _is_success(resp.status_code)
        try:
            if self.handler is None:
                self._router.access_control.check_browser(req.fields, req.scope, changes=req.method not in SAFE)
            if is_success and _is_preflight(req):
                resp.data = resp.text = resp.media = resp.stream = resp.sse = None
                kept = {name: value for name, value in resp.fields.items() if name.startswith(_PREFLIGHT_HEADERS)}
                _reset_headers(resp, kept)
            elif is_success and not resp.context.get("raftkv_authorized"):
                _require_keys(req, *await self._find_route(req))
                self._is_response_authorized = True
        except (Problem, RequestError):
            if is_success:
                _reset_headers(resp, {})
            raise

    def note_rate_limit(self, error: Exception) -> None:
        if isinstance(error, RateLimited):
            self._hold_s = error.hold_s

    async def send(self, message: Message) -> None:
        """Pass on an ASGI message. Before the head, count failures and delay a rate-limited response.

        Before each chunk of a stream, check again that the caller still has access.
        """
        if self._is_cancelled:
            raise asyncio.CancelledError
        if message["type"] == "http.response.start":
            if message["status"] >= 400:
                problem = self.problem or Problem(message["status"], "", "middleware supplied the response")
                self._router.count_failure(self._req, problem, is_early=not self.has_responder_run)
            if self._hold_s:
                self._req.scope[FREE_BODY]()
                await asyncio.sleep(self._hold_s)
            self._streams += self._resp.stream, self._resp.sse
            message["is_stream"] = bool(self._resp.stream or self._resp.sse)
        elif message.get("more_body"):
            self._authorize_again(self._req)

        await self._send(message)

    async def close_streams(self) -> None:
        """Close the response's generators, which may hold a watch or snapshot.

        Falcon would leave them to the garbage collector.
        """
        for stream in reversed(self._streams):
            if isinstance(stream, AsyncGenerator):
                await stream.aclose()


def _is_preflight(req: Request) -> bool:
    """Return whether this is a CORS preflight request, which browsers send without a token."""
    return req.method == "OPTIONS" and b"access-control-request-method" in req.fields


def _is_success(status: int) -> bool:
    return status < 300 or status == 304


def _require_keys(req: Request, handler: Handler, parameters: dict[str, Any]) -> None:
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
    if "\ufffd" in path:  # decoding has replaced bytes, so two keys could become one
        raise Problem(400, "bad_target", "middleware cannot rewrite a path that is not UTF-8; use the final path")
    return quote(path).encode()
