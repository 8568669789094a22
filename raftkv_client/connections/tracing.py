"""Continues the application's OpenTelemetry trace: a client span for each attempt, and `traceparent` for the node.

The client never imports OpenTelemetry first: a program that has not imported it has no span. Calls outside a span,
such as the renewals of a background thread, start no trace. Keys, values and credentials stay out of spans.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Generator
from typing import Any, Final

from raftkv_client.connections.http_codec import Request, Response
from raftkv_client.connections.nodes import Node

__all__ = ["is_tracing", "leave_trace", "trace_attempt"]

_Attempt = Generator[Any, Any, Response]
_EXPECTED_ERROR_STATUSES: Final = (404, 409, 412)
"""These statuses are often a call's normal result, such as a missing key, so they do not mark a span as failed."""


def is_tracing() -> bool:
    """Return whether the caller is within a span."""
    if "opentelemetry.trace" not in sys.modules:
        return False
    # The function is missing while the module is still being imported.
    current_span = getattr(sys.modules["opentelemetry.trace"], "get_current_span", None)
    return current_span is not None and current_span().get_span_context().is_valid


def leave_trace() -> None:
    """Drop the span that a background thread or task has inherited from its creator. Other context is kept."""
    if is_tracing():
        from opentelemetry import context, trace  # noqa: PLC0415

        context.attach(trace.set_span_in_context(trace.INVALID_SPAN))


def trace_attempt(
    node: Node, request: Request, encoded: bytes, number: int, send: Callable[[bytes], _Attempt]
) -> _Attempt:
    """Send one attempt of a request within an OpenTelemetry client span, and return its response.

    `send` gets the `encoded` request with the trace headers added. `number` counts attempts from 1.
    """
    from opentelemetry import trace  # noqa: PLC0415

    span = trace.get_tracer("raftkv_client").start_span(
        f"{request.method} {_route_of(request)}",
        kind=trace.SpanKind.CLIENT,
        attributes={"http.request.method": request.method, "server.address": node.host, "server.port": node.port},
    )
    if number > 1:
        span.set_attribute("http.request.resend_count", number - 1)

    traced_request = _add_trace_headers(encoded, span)
    error_type = ""
    try:
        response = yield from send(traced_request)
    except OSError as error:
        error_type = type(error).__name__
        raise
    else:
        span.set_attribute("http.response.status_code", response.status)
        if response.status >= 400 and response.status not in _EXPECTED_ERROR_STATUSES:
            error_type = str(response.status)
        return response
    finally:
        if error_type:
            span.set_attribute("error.type", error_type)
            span.set_status(trace.StatusCode.ERROR)
        span.end()


def _route_of(request: Request) -> str:
    """Return the first two segments of the request's path, such as `/v1/kv`. They never include a key."""
    path = request.target.partition("?")[0]
    return "/".join(path.split("/")[:3])


def _add_trace_headers(encoded: bytes, span: Any) -> bytes:
    """Insert the span's W3C trace context after the request line. Baggage is left out, as it may hold secrets."""
    from opentelemetry import trace  # noqa: PLC0415
    from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator  # noqa: PLC0415

    headers: dict[str, str] = {}
    TraceContextTextMapPropagator().inject(headers, trace.set_span_in_context(span))
    lines = "".join(f"\r\n{name}: {value}" for name, value in headers.items())
    return encoded.replace(b"\r\n", f"{lines}\r\n".encode(), 1)
