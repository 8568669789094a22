"""Measure what middleware, the access log and tracing cost an HTTP worker: `python -m benchmarks.observability`.

Each variant is a real node with one worker, on LMDB and `solo`. The variants take turns, and the output has the
median CPU time of the worker for each request. Logs go to a file, and spans to a collector that discards them.
"""

from __future__ import annotations

import argparse
import statistics
import tempfile
import threading
from contextlib import ExitStack, closing
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from benchmarks.rig.processes import cpu_seconds
from raftkv_server.process.python_build import this_python
from raftkv_testing.deployment import Deployment

CONNECTIONS = 32
BODIES = {"PUT": b"v" * 256, "GET": None}
EMPTY_MIDDLEWARE = """
from raftkv_core import MiddlewarePlugin, hookimpl

class Empty:
    def __init__(self, settings): ...
    async def process_request(self, req, resp): ...

@hookimpl
def raftkv_register_middleware(register):
    register(MiddlewarePlugin("empty", "empty:Empty"))
"""
TRACING = '[middleware]\nuse = ["opentelemetry"]'
VARIANTS: dict[str, tuple[str, dict[str, str]]] = {
    "default": ("", {}),
    "empty middleware": ('[plugins]\nfiles = ["../empty.py"]\n[middleware]\nuse = ["empty"]', {}),
    "access log": ("access_log = true", {}),
    "tracing, none sampled": (TRACING, {"OTEL_TRACES_SAMPLER": "parentbased_always_off"}),
    "tracing, all sampled": (TRACING, {}),
}
"""The TOML that follows `[transport.http]`, and environment variables."""


class Collector(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        self.rfile.read(int(self.headers["content-length"]))
        self.send_response_only(200)
        self.end_headers()


def measure_us(node: Deployment, method: str, requests: int) -> float:
    """Return the worker's CPU microseconds for each request."""
    [worker] = node.pids("worker")
    batches = max(1, requests // CONNECTIONS)
    with ExitStack() as stack:
        clients = [stack.enter_context(closing(HTTPConnection("127.0.0.1", node.port))) for _ in range(CONNECTIONS)]
        before_s = cpu_seconds(worker)
        for _ in range(batches):
            for number, client in enumerate(clients):
                client.request(method, f"/v1/kv/bench/{number}", BODIES[method])
            for client in clients:
                response = client.getresponse()
                body = response.read()
                if response.status >= 300:
                    raise SystemExit(f"{method} returned {response.status}: {body.decode()}")
        return 1e6 * (cpu_seconds(worker) - before_s) / (batches * CONNECTIONS)


def start_nodes(stack: ExitStack) -> dict[str, Deployment]:
    folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
    (folder / "empty.py").write_text(EMPTY_MIDDLEWARE)
    collector = stack.enter_context(ThreadingHTTPServer(("127.0.0.1", 0), Collector))
    threading.Thread(target=collector.serve_forever).start()
    stack.callback(collector.shutdown)
    endpoint = {"OTEL_EXPORTER_OTLP_ENDPOINT": f"http://127.0.0.1:{collector.server_port}"}
    nodes = {}
    for number, (name, (toml, environ)) in enumerate(VARIANTS.items()):
        node = Deployment(
            folder / str(number), storage="lmdb", extra=f"workers = 1\n{toml}", environ=endpoint | environ
        )
        nodes[name] = stack.enter_context(node.started())
    return nodes


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--requests", type=int, default=4_096, help="requests in each round")
    arguments = parser.parse_args()
    print(this_python(), flush=True)
    with ExitStack() as stack:
        nodes = start_nodes(stack)
        for method in BODIES:
            samples: dict[str, list[float]] = {name: [] for name in nodes}
            for _ in range(arguments.rounds):
                for name, node in nodes.items():
                    samples[name].append(measure_us(node, method, arguments.requests))
            medians = {name: statistics.median(times) for name, times in samples.items()}
            for name, median in medians.items():
                print(f"{method}, {name}: {median:.0f} µs, {median / medians['default']:.1f} times the default")


if __name__ == "__main__":
    main()
