"""One trace goes from an application through the Python client to a node, and on to a local collector."""

from __future__ import annotations

import asyncio
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import pytest
from opentelemetry import trace
from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from raftkv_transport_http_falcon.serving.tracing import Tracing

from raftkv_client import AsyncClient, Client
from raftkv_core.errors import ConfigError
from raftkv_testing.deployment import Deployment, wait_for

SELECTED = '[middleware]\nuse = ["opentelemetry"]'
APPLICATION = """
import sys
from opentelemetry import trace
from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
from opentelemetry.sdk.trace import TracerProvider, export
from raftkv_client import Client

provider = TracerProvider()
provider.add_span_processor(export.SimpleSpanProcessor(OTLPSpanExporter()))
trace.set_tracer_provider(provider)
with Client(sys.argv[1]) as db, trace.get_tracer("shop").start_as_current_span("checkout"):
    db.put("a", "hidden")
"""


def test_sync_and_async_clients_propagate_the_trace_context_to_the_server(
    serve: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Spans nest from application to client to node, without key or value. Outside a span, the client adds none."""
    provider, exporter = TracerProvider(shutdown_on_exit=False), InMemorySpanExporter()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    monkeypatch.setattr(trace, "_TRACER_PROVIDER", provider)  # the public setter works once in a process
    url = f"http://127.0.0.1:{serve(Tracing(None)).port}"

    async def get() -> None:
        async with AsyncClient(url) as db:
            await db.get("hidden")

    with Client(url) as db:
        with provider.get_tracer("shop").start_as_current_span("checkout"):
            db.put("hidden", "hidden")
            asyncio.run(get())
        db.delete("hidden")
    spans = exporter.get_finished_spans()
    names = {span.context.span_id: span.name for span in spans}
    assert {span.name: span.parent and names[span.parent.span_id] for span in spans} == {
        "checkout": None,
        "PUT /v1/kv": "checkout",
        "PUT /v1/kv/{key}": "PUT /v1/kv",
        "GET /v1/kv": "checkout",
        "GET /v1/kv/{key}": "GET /v1/kv",
        "DELETE /v1/kv/{key}": None,
    }
    assert not any("hidden" in span.to_json() for span in spans)


def test_malformed_trace_headers_are_not_logged(
    serve: Any, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """Baggage may hold secrets, and a caller without a token must not be able to fill the log."""
    monkeypatch.setattr(trace, "_TRACER_PROVIDER", TracerProvider(shutdown_on_exit=False))
    headers = {"traceparent": f"00-{'1' * 32}-{'2' * 16}-01", "tracestate": "hidden", "baggage": "session hidden"}
    assert serve(Tracing(None)).get("/livez", **headers).status == 200
    assert "hidden" not in caplog.text


@pytest.mark.parametrize(
    ("excluded", "traced"),
    [
        ("", ["/livez", "/metrics", "/v1/kv/{key}"]),
        ("^/(livez|readyz|metrics)$", ["/v1/kv/{key}"]),
        ("nothing, metrics ,", ["/livez"]),
        ("*,http://127.0.0.1.*/livez", ["/metrics", "/v1/kv/{key}"]),
    ],
)
def test_excluded_urls_get_no_span(
    serve: Any, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, excluded: str, traced: list[str]
) -> None:
    """A pattern may match the path or the URL. An empty one excludes nothing, and an invalid one gets a warning."""
    provider, exporter = TracerProvider(shutdown_on_exit=False), InMemorySpanExporter()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    monkeypatch.setattr(trace, "_TRACER_PROVIDER", provider)
    monkeypatch.setenv("OTEL_PYTHON_EXCLUDED_URLS", excluded)
    served = serve(Tracing(None))
    assert [served.get(path).status for path in ("/livez", "/metrics", "/v1/kv/metrics")] == [200, 200, 404]
    assert [span.attributes["http.route"] for span in exporter.get_finished_spans()] == traced
    assert ("'*' is ignored" in caplog.text) == excluded.startswith("*")


def test_missing_exporter_error_lists_the_installed_ones(monkeypatch: pytest.MonkeyPatch) -> None:
    """The error lists the installed exporters."""
    monkeypatch.setenv("OTEL_TRACES_EXPORTER", "nothing")
    with pytest.raises(ConfigError, match=r"'nothing' is not installed.*console"):
        Tracing(None)


@pytest.fixture
def collected(monkeypatch: pytest.MonkeyPatch) -> Iterator[dict[str, Any]]:
    """The spans that an OTLP collector on loopback has received, by name."""
    spans: dict[str, Any] = {}

    class Collector(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            request = ExportTraceServiceRequest.FromString(self.rfile.read(int(self.headers["content-length"])))
            for resource in request.resource_spans:
                spans.update({span.name: span for scope in resource.scope_spans for span in scope.spans})
            self.send_response(200)
            self.end_headers()

    with ThreadingHTTPServer(("127.0.0.1", 0), Collector) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        monkeypatch.setenv("OTEL_EXPORTER_OTLP_ENDPOINT", f"http://127.0.0.1:{server.server_port}")
        monkeypatch.setenv("OTEL_BSP_SCHEDULE_DELAY", "50")
        yield spans
        server.shutdown()


@pytest.mark.long
def test_a_collector_gets_the_whole_trace(tmp_path: Path, collected: dict[str, Any]) -> None:
    """The OTEL variables configure a real node, whose slow-request log names the same trace."""
    with Deployment(
        tmp_path, storage="memory", extra=f"{SELECTED}\n[logging]\nslow_request_s = 1e-9"
    ).started() as node:

        def is_logged() -> bool:  # the rate limit may have been used up by the readiness checks
            collected.clear()
            subprocess.run([sys.executable, "-c", APPLICATION, f"http://127.0.0.1:{node.port}"], check=True)
            wait_for(lambda: "PUT /v1/kv/{key}" in collected, "the node's span")
            return collected["checkout"].trace_id.hex() in node.output()

        wait_for(is_logged, "the trace's id in the log")
        application, client, server = (collected[name] for name in ("checkout", "PUT /v1/kv", "PUT /v1/kv/{key}"))
        assert (client.parent_span_id, server.parent_span_id) == (application.span_id, client.span_id)
        assert "slow write" in node.output()
        assert "hidden" not in node.output() + str(collected)


@pytest.mark.long
def test_a_hung_collector_blocks_neither_requests_nor_the_stop(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each export would wait for an hour, and the queue of spans overflows."""
    with socket.create_server(("127.0.0.1", 0)) as collector:
        monkeypatch.setenv("OTEL_EXPORTER_OTLP_ENDPOINT", f"http://127.0.0.1:{collector.getsockname()[1]}")
        monkeypatch.setenv("OTEL_EXPORTER_OTLP_TIMEOUT", "3600")
        monkeypatch.setenv("OTEL_BSP_MAX_QUEUE_SIZE", "4")
        monkeypatch.setenv("OTEL_BSP_MAX_EXPORT_BATCH_SIZE", "2")
        with Deployment(tmp_path, storage="memory", extra=SELECTED).started() as node:
            assert {node.request("PUT", "/v1/kv/a", b"1").status for _ in range(100)} == {204}
            assert node.stop() == 0
            assert "SIGKILL" not in node.output()
            assert node.output().count("\n") < 50, "dropped spans must not flood the log"
