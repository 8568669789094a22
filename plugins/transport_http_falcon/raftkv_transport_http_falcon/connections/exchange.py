"""One request and its response, between a connection and the application.

The application starts when the request is complete (bodies are bounded), so a slow client never occupies a task. The
only exception is an import (`streamed_body`). A response is sent in one write, unless it is a stream.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing
from functools import partial
from time import perf_counter
from typing import Any, Final, Protocol

from raftkv_server.frontend.connections import Output, SafeLogger
from raftkv_transport_http_falcon.connections.request_log import CLIENT_CLOSED
from raftkv_transport_http_falcon.connections.streamed_body import STREAMED_BODY
from raftkv_transport_http_falcon.connections.worker_state import WorkerState
from raftkv_transport_http_falcon.problems import CONTENT_TYPE, Problem, title_of

__all__ = [
    "ADDRESS",
    "BODY",
    "CONNECTION",
    "FINITE",
    "LONG_POLL",
    "REFUSAL",
    "ROUTE",
    "SAFE",
    "STOPPING",
    "SUBJECT",
    "WATCHING",
    "WRITES",
    "Exchange",
    "begin",
    "closing_response",
    "internal_error",
]

Scope = dict[str, Any]
"""An ASGI scope, which Falcon reads, with the additional keys below."""

LONG_POLL: Final = "raftkv.long_poll"
"""Scope key that marks a request that may wait long. It is cancelled if its client disconnects or the node stops."""

WATCHING: Final = "raftkv.watching"
"""Scope key that marks a request while it waits for changes.

A shutdown cancels it like a `LONG_POLL`, but its client may half-close the connection and still get the response.
"""

FINITE: Final = "raftkv.finite"
"""Scope key that marks a request whose stream ends by itself. Other streams are cut off when the client closes its
side or the node stops.
"""

STOPPING: Final = "raftkv.stopping"
"""Scope key that marks a request that was cancelled because the node stops."""

BODY: Final = "raftkv.body"
"""Scope key for the whole body."""

CONNECTION: Final = "raftkv.connection"
"""Scope key for the `ServerConnection`."""

ADDRESS: Final = "raftkv.address"
"""Scope key for the client's IP address; "" if the connection was reset at once."""

SUBJECT: Final = "raftkv.subject"
"""Scope key for the common name in the client's verified certificate; "" if it has none."""

ROUTE: Final = "raftkv.route"
"""Scope key for the route's number in the metrics, set by the router; 0 for none."""

REFUSAL: Final = "raftkv.refusal"
"""Scope key for the Problem of a request that was refused before its body arrived, but must still pass middleware."""

WRITES: Final = "raftkv.writes"
"""Scope key for the number of writes that the request may have applied. Only Falcon's own loop counts them."""

SAFE: Final = frozenset({"GET", "HEAD", "OPTIONS"})
"""Methods that change nothing."""

_BODYLESS_STATUSES: Final = frozenset({204, 304})

if sys.version_info >= (3, 12):
    # A request that need not wait completes before `begin` returns.
    begin = partial(asyncio.Task, eager_start=True)
else:
    begin = asyncio.Task

_logger = SafeLogger("raftkv.http")


def _status_line(status: int) -> bytes:
    return f"HTTP/1.1 {status} {title_of(status)}\r\n".encode()


_STATUS_LINES: Final = {status: _status_line(status) for status in range(100, 600)}


def closing_response(problem: Problem, common_headers: bytes, method: str) -> bytes:
    """Encode an error response with `Connection: close`. `method` is the request's method."""
    body = problem.body()
    head = (
        f"content-type: {CONTENT_TYPE}\r\ncontent-length: {len(body)}\r\nconnection: close\r\n"
        + "".join(f"{name}: {value}\r\n" for name, value in problem.headers.items())
        + "\r\n"
    )
    return _STATUS_LINES[problem.status] + common_headers + head.encode() + (b"" if method == "HEAD" else body)


def internal_error(scope: Scope) -> Problem:
    """Build the HTTP 500 error for an unexpected exception."""
    is_read = scope["method"] in SAFE and not scope.get(WRITES)
    detail = "the request failed; see the node's log"
    return Problem(500, "internal_error", detail, outcome="not_applied" if is_read else "unknown")


class Channel(Protocol):
    """The connection methods that an `Exchange` needs to send its response."""

    shared: WorkerState
    loop: asyncio.AbstractEventLoop
    is_lost: bool
    output: Output
    write: Callable[[bytes], None]

    def reset_at_close(self, reset: bool) -> None:
        """Set whether closing the connection sends a TCP reset, even if this process dies.

        In HTTP/1.0, which nginx speaks, a truncated body cannot be recognised otherwise.
        """

    async def drained(self) -> None:
        """Wait until the output buffer has drained or the client has disconnected."""

    def finished(self, exchange: Exchange) -> None:
        """Called when `exchange` has written its whole response."""

    def fail(self, exchange: Exchange) -> None:
        """Called when the application ended without a complete response."""


class Exchange:
    """One HTTP request-response cycle, from the parsed request until `answer` or `stream` has sent the response."""

    __slots__ = ("_connection", "_started_at", "keep_alive", "reserved", "scope", "state", "task")

    WAITING = 0
    STREAMING = 1
    FINISHED = 2

    def __init__(self, connection: Channel, scope: Scope, *, keep_alive: bool, reserved: int) -> None:
        self.scope = scope
        self.keep_alive = keep_alive
        self.reserved = reserved
        """Bytes that this request's body takes from the worker-wide budget `bodies_bytes_max`."""
        self.state = self.WAITING
        self._connection = connection
        self.task: asyncio.Task[None] | None = None
        """The task that runs the application, once it has started."""
        self._started_at = perf_counter()

    @property
    def age_s(self) -> float:
        """The time since the request was read."""
        return perf_counter() - self._started_at

    @property
    def is_cancellable(self) -> bool:
        """Whether the request can be cancelled: it changes nothing, or undoes its changes on disconnect."""
        return self.scope["method"] in SAFE or LONG_POLL in self.scope

    @property
    def is_endless(self) -> bool:
        """Whether the response is an unbounded stream, such as a watch."""
        return self.state == self.STREAMING and FINITE not in self.scope

    def free_body(self) -> None:
        if not self._connection.is_lost:
            self._connection.shared.bodies_bytes -= self.reserved
        self.scope[BODY] = b""
        self.reserved = 0

    def abandon(self) -> asyncio.Task[None] | None:
        """Called when the connection is closed or must be. Reads are cancelled; writes keep running, because a
        proposed command cannot be withdrawn. Returns the task if it still runs."""
        task = self.task
        if task is None or task.done():
            return None
        if self.is_cancellable:
            task.cancel()
            if self.state == self.WAITING and self._connection.is_lost:
                self.state = self.FINISHED
                self._connection.shared.log.record(self.scope, CLIENT_CLOSED, self.age_s)
        return task

    def fail(self, error: Exception) -> None:
        """Handle an exception that the application raised before it completed the response."""
        # A stream raises a Problem only after it has reported the error to the client.
        if isinstance(error, Problem):
            _logger.warning("%s %s was aborted: %s", self.scope["method"], self.scope["path"], error.detail)
        else:
            _logger.error(
                "the HTTP request handler failed: %s %s", self.scope["method"], self.scope["path"], exc_info=error
            )
        if self.state != self.FINISHED:
            self._connection.fail(self)

    def answer(self, status: int, headers: dict[str, str], body: bytes, *, is_stream: bool = False) -> None:  # noqa: PLR0912
        """Encode, send and log an HTTP response. With `is_stream`, send only the headers of a streamed body."""
        connection = self._connection
        scope = self.scope
        worker = connection.shared
        if connection.is_lost:
            # In any other state, the request has already been logged.
            if self.state == self.WAITING:
                worker.log.record(scope, status, self.age_s)
            self.state = self.FINISHED
            return

        if worker.log.logs_all:
            worker.log.assign_id(scope, headers)
        if STREAMED_BODY in scope and not scope[STREAMED_BODY].is_whole:
            # The rest of the request's body will not be read, so no further request can follow it.
            self.keep_alive = False

        # Falcon declares the length itself for OPTIONS and for a plugin's HEAD.
        declared_length = headers.pop("content-length", None)
        header_lines = "\r\n".join([*map(": ".join, headers.items()), ""])
        if header_lines.count("\n") != len(headers):
            raise ValueError("a response header contains a line break")

        if status in _BODYLESS_STATUSES:
            body = b""
        elif not is_stream:
            header_lines += f"content-length: {declared_length or len(body)}\r\n"
        elif scope["http_version"] == "1.1":
            header_lines += "transfer-encoding: chunked\r\n"
        else:
            # HTTP/1.0 has no chunks, so closing the connection marks the end of the stream.
            self.keep_alive = False
        if scope["method"] == "HEAD":
            body = b""

        end_of_head = b"\r\n" if self.keep_alive else b"connection: close\r\n\r\n"
        overrides_no_default = worker.fixed.keys().isdisjoint(headers)
        defaults = worker.cached_headers if overrides_no_default else worker.common_headers(headers)
        connection.write(
            b"".join((_STATUS_LINES[status], defaults, header_lines.encode("latin-1"), end_of_head, body))
        )

        duration_s = perf_counter() - self._started_at
        if duration_s >= worker.log.threshold_s:
            worker.log.record(scope, status, duration_s)
        if is_stream:
            self.state = self.STREAMING
        else:
            self._finish(status, duration_s)

    async def stream(self, status: int, headers: dict[str, str], parts: AsyncGenerator[bytes, None]) -> None:
        """Stream a response chunk by chunk, waiting whenever the client reads too slowly."""
        connection = self._connection
        async with aclosing(parts):
            body_follows = self.begin_stream(status, headers)
            if body_follows:
                async for part in parts:
                    is_connected = self.write_part(part)
                    if not is_connected:
                        break
                    # Do not keep the chunk in memory while waiting for a slow client.
                    del part
                    if connection.output.is_full:
                        await connection.drained()
        self.end_stream(status)

    def begin_stream(self, status: int, headers: dict[str, str]) -> bool:
        """Send the headers of a streamed response. Returns whether a body follows."""
        self.answer(status, headers, b"", is_stream=True)
        if self._has_body(status) and self.scope["http_version"] != "1.1":
            self._connection.reset_at_close(True)
        return self._has_body(status)

    def write_part(self, part: bytes) -> bool:
        """Send one chunk of a streamed response. Returns False if the client has disconnected."""
        connection = self._connection
        if connection.is_lost:
            return False
        # An empty chunk would end the body.
        if part:
            is_chunked = self.scope["http_version"] == "1.1"
            connection.output.write(b"%x\r\n%b\r\n" % (len(part), part) if is_chunked else part)
        return True

    async def drain(self) -> None:
        """Wait until the output buffer has space for the next chunk."""
        if self._connection.output.is_full:
            await self._connection.drained()

    def end_stream(self, status: int) -> None:
        """Mark the end of a streamed body, with the last chunk or, in HTTP/1.0, by allowing a normal close."""
        connection = self._connection
        if connection.is_lost:
            return
        if self._has_body(status):
            if self.scope["http_version"] == "1.1":
                connection.write(b"0\r\n\r\n")
            else:
                connection.reset_at_close(False)
        self._finish(status, self.age_s)

    def _has_body(self, status: int) -> bool:
        return self.scope["method"] != "HEAD" and status not in _BODYLESS_STATUSES

    def _finish(self, status: int, duration_s: float) -> None:
        self.state = self.FINISHED
        connection = self._connection
        try:
            connection.shared.metrics.observe(self.scope[ROUTE], status, duration_s)
        except Exception:
            # The connection must still get to its next request.
            _logger.exception("cannot record the metrics of a response")
        connection.finished(self)
