"""The middleware `opentelemetry`: a server span for each request, which continues the caller's trace.

A span has the route's template, and never a key, a query, a value or a credential. The SDK exports spans in a thread
of its own and drops them when its queue is full, so a dead collector delays no request.
"""

from __future__ import annotations

import asyncio
import logging
import os
import re
import threading
from importlib.metadata import EntryPoint, entry_points
from typing import Any, Final

from opentelemetry import context, propagate, trace
from opentelemetry.sdk import resources
from opentelemetry.sdk.trace import TracerProvider, export

from raftkv_core import __version__
from raftkv_core.errors import ConfigError
from raftkv_transport_http_falcon.api.messages.requests import Request
from raftkv_transport_http_falcon.api.messages.responses import Response
from raftkv_transport_http_falcon.connections.exchange import CONNECTION
from raftkv_transport_http_falcon.connections.request_log import FAILURE, TRACE_ID, USER

__all__ = ["Tracing"]

FLUSH_TIMEOUT_S: Final = 1.0
"""How long a stopping worker waits for the export of its last spans."""

_SPAN: Final = "raftkv.span"
_OTLP_EXPORTERS: Final = {"http/protobuf": "otlp_proto_http", "grpc": "otlp_proto_grpc"}
_HEADER_PARSERS: Final = ("opentelemetry.baggage", "opentelemetry.trace.span")
"""Loggers that warn of each malformed header of any caller, and quote it."""

_logger = logging.getLogger("raftkv.http")


class Tracing:
    """OpenTelemetry middleware. Uses the tracer provider that a gunicorn hook has set, or else creates one."""

    def __init__(self, _settings: object) -> None:
        for name in _HEADER_PARSERS:
            logging.getLogger(name).setLevel(logging.ERROR)
        self._is_configured = not isinstance(trace.get_tracer_provider(), trace.ProxyTracerProvider)
        self._exporters = [] if self._is_configured else _find_exporters()
        self._excluded = _read_excluded_urls()
        self._provider: TracerProvider | None = None
        self._tracer = trace.get_tracer("raftkv", __version__)

    async def process_startup(self, _scope: Any, _event: Any) -> None:
        if not self._is_configured:
            self._provider = _make_provider(self._exporters)
            trace.set_tracer_provider(self._provider)

    async def process_shutdown(self, _scope: Any, _event: Any) -> None:
        if self._provider is not None:
            flush = threading.Thread(target=self._provider.shutdown, daemon=True)  # it retries for a long time
            flush.start()
            await asyncio.to_thread(flush.join, FLUSH_TIMEOUT_S)

    async def process_request(self, req: Request, _resp: Response) -> None:
        if self._excluded and self._is_excluded(req):
            return
        parent = propagate.extract(req.headers, context.Context())
        span = self._tracer.start_span(req.method, parent, trace.SpanKind.SERVER)
        req.scope[_SPAN] = span, context.attach(trace.set_span_in_context(span, parent))
        if span.is_recording():
            req.scope[TRACE_ID] = trace.format_trace_id(span.get_span_context().trace_id)

    async def process_response(self, req: Request, resp: Response, _resource: object, _succeeded: bool) -> None:
        if _SPAN not in req.scope:  # it is excluded, or earlier middleware has responded
            return
        span, token = req.scope.pop(_SPAN)
        context.detach(token)
        if span.is_recording():
            _describe(span, req, resp.status_code)
        span.end()

    def _is_excluded(self, req: Request) -> bool:
        """Match the path, as OpenTelemetry's Falcon instrumentation does, and the URL, as its ASGI one does."""
        url = f"{req.scheme}://{req.netloc}{req.path}"
        return any(pattern.search(req.path) or pattern.search(url) for pattern in self._excluded)


def _read_excluded_urls() -> list[re.Pattern[str]]:
    patterns = []
    for text in filter(None, map(str.strip, os.environ.get("OTEL_PYTHON_EXCLUDED_URLS", "").split(","))):
        try:
            patterns.append(re.compile(text))
        except re.error as error:
            _logger.warning("OTEL_PYTHON_EXCLUDED_URLS: %r is ignored (%s); write a regular expression", text, error)
    return patterns


def _describe(span: trace.Span, req: Request, status: int) -> None:
    """Set the name, attributes and status of a finished request's span."""
    worker = req.scope[CONNECTION].shared
    code, outcome = req.scope.get(FAILURE, ("", ""))
    attributes = {
        "http.request.method": req.method,
        "http.route": req.uri_template,
        "http.response.status_code": status,
        "url.scheme": req.scheme,
        "client.address": worker.log.client_of(req.scope),
        "user.name": req.scope.get(USER),
        "raftkv.node": worker.fixed["raftkv-node"],
        "raftkv.code": code,
        "raftkv.outcome": outcome,
    }
    span.set_attributes({name: value for name, value in attributes.items() if value})
    if req.uri_template:
        span.update_name(f"{req.method} {req.uri_template}")

    if status >= 500:
        span.set_attribute("error.type", code or str(status))
        span.set_status(trace.StatusCode.ERROR)


def _find_exporters() -> list[EntryPoint]:
    """Return the exporters that the environment selects. Raises ConfigError if one is not installed."""
    installed = {each.name: each for each in entry_points(group="opentelemetry_traces_exporter")}
    protocol = (
        os.environ.get("OTEL_EXPORTER_OTLP_TRACES_PROTOCOL")
        or os.environ.get("OTEL_EXPORTER_OTLP_PROTOCOL")
        or "http/protobuf"
    )
    selected = [name.strip() for name in (os.environ.get("OTEL_TRACES_EXPORTER") or "otlp").split(",")]
    names = [
        _OTLP_EXPORTERS.get(protocol, protocol) if name == "otlp" else name for name in selected if name != "none"
    ]
    for name in names:
        if name not in installed:
            raise ConfigError(
                f"the trace exporter {name!r} is not installed; install its package, or set OTEL_TRACES_EXPORTER to "
                f"one of: {', '.join(sorted(installed))}"
            )

    return [installed[name] for name in names]


def _make_provider(exporters: list[EntryPoint]) -> TracerProvider:
    defaults = {"service.name": "raftkv", "service.version": __version__}
    resource = resources.Resource.create(defaults).merge(resources.OTELResourceDetector().detect())
    provider = TracerProvider(resource=resource, shutdown_on_exit=False)
    for exporter in exporters:
        provider.add_span_processor(export.BatchSpanProcessor(exporter.load()()))
    return provider
