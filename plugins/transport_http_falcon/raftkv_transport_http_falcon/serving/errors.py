"""Converts every exception of a request handler to an RFC 9457 problem response."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

import falcon
import falcon.asgi
import msgspec

from raftkv_core.errors import RequestError, StorageDamaged, StorageError
from raftkv_server.frontend import to_request_error
from raftkv_server.frontend.connections import SafeLogger
from raftkv_transport_http_falcon.api.messages.requests import Request
from raftkv_transport_http_falcon.api.messages.responses import Response
from raftkv_transport_http_falcon.connections.exchange import internal_error
from raftkv_transport_http_falcon.connections.request_log import FAILURE
from raftkv_transport_http_falcon.problems import CONTENT_TYPE, Problem, from_error, title_of

__all__ = ["add_unknown_outcome", "answer_errors", "set_problem", "to_problem"]

_logger = SafeLogger("raftkv.http")


def answer_errors(app: falcon.asgi.App[Request, Response], handler: Callable[..., Awaitable[None]]) -> None:
    """Register `handler` for all exceptions of a Falcon application."""
    app.add_error_handler(Exception, handler)
    # Without this, Falcon would use its own handler for its HTTP errors.
    app.add_error_handler(falcon.HTTPError, handler)


def set_problem(req: Request, resp: Response, problem: Problem) -> None:
    """Turn `resp` into the error response for `problem`, replacing its status and body."""
    req.scope[FAILURE] = problem.code, problem.outcome
    resp.status = problem.status
    resp.stream = resp.sse = None
    resp.text = None
    resp.set_headers(problem.headers)
    resp.content_type = CONTENT_TYPE
    resp.data = problem.body()


async def add_unknown_outcome(req: Request, resp: Response) -> None:
    """Mark an error response that middleware sent after a write as having an unknown outcome.

    Unless its status already implies that, it becomes a problem document that keeps the response's headers, and its
    JSON fields or text.
    """
    body = await resp.render_body() or b""
    problem = to_problem(req, falcon.HTTPError(resp.status_code))
    if problem.status in (408, 429, 502, 503, 504) and b'"outcome"' not in body:
        req.scope[FAILURE] = problem.code, "unknown"
        # Clients treat this response like a proxy's page: the outcome is unknown, and a retry returns the result.
        return

    problem.outcome = "unknown"
    problem.headers = {}
    try:
        problem.members = msgspec.json.decode(body, type=dict) | {"outcome": "unknown", "retryable": False}
    except (msgspec.DecodeError, UnicodeDecodeError):
        problem.detail = body.decode(errors="replace") or problem.detail

    resp.delete_header("content-encoding")
    set_problem(req, resp, problem)


def to_problem(req: Request, error: Exception) -> Problem:
    """Convert an exception to a `Problem` for the client, and log it if it is unexpected."""
    problem = _problem(req, error)
    # A frame that keeps the error would form a reference cycle with it, and keep the request's body in memory.
    error.__traceback__ = None
    return problem


def _problem(req: Request, error: Exception) -> Problem:
    """Convert any exception of a handler to its error response. Unexpected ones are logged."""
    if isinstance(error, Problem):
        return error
    if isinstance(error, RequestError):
        return from_error(error)
    if isinstance(error, falcon.HTTPError):
        return _from_falcon_error(req, error)
    if isinstance(error, StorageDamaged):
        return from_error(to_request_error(error))
    if isinstance(error, StorageError):
        # This process only reads the storage, so the error cannot have come from a write.
        _logger.error("%s %s failed: %s", req.method, req.path, error)
        return Problem(500, "storage_failed", "reading the storage failed; see the node's log")

    _logger.error("%s %s failed", req.method, req.path, exc_info=error)
    return internal_error(req.scope)


def _from_falcon_error(req: Request, error: falcon.HTTPError) -> Problem:
    """Convert one of Falcon's HTTP errors, with the title of its status in snake case as the error code."""
    status = error.status_code
    code = title_of(status).lower().replace(" ", "_").replace("-", "_")
    detail = error.description or error.title or code
    if status == 405:
        detail = f"{req.method} is not allowed on this path"
    headers = {name.lower(): text for name, text in dict(error.headers or {}).items()}
    return Problem(status, code, detail, headers=headers)
