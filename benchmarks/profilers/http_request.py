"""Measure what one HTTP request costs a worker, without sockets or a node: `python -m benchmarks.http_request`.

This uses real connections and the real Falcon application in this process, with a store that responds in the next
iteration of the event loop. So the result is the CPU time of the worker's own code, which hardly depends on the
machine's load; use it while you change that code. The output has the minimum and the median of the rounds, in
microseconds per request.
"""

from __future__ import annotations

import argparse
import asyncio
import cProfile
import statistics
import time
from typing import Any, cast

import uvloop
from raftkv_transport_http_falcon.api.handler_context import Service
from raftkv_transport_http_falcon.connections.connection import ServerConnection
from raftkv_transport_http_falcon.connections.manager import ConnectionManager
from raftkv_transport_http_falcon.metrics import Counters
from raftkv_transport_http_falcon.plugin import HttpSettings
from raftkv_transport_http_falcon.serving.app import Site
from raftkv_transport_http_falcon.serving.routes import route_labels

from raftkv_core.commands import Outcome
from raftkv_core.config import Config, Selected
from raftkv_core.interfaces.transport import ReadInfo, Record, Store
from raftkv_server.auth import Administration
from raftkv_server.process.python_build import this_python
from raftkv_testing.in_memory_store import MachineStore

CONNECTIONS = 64
VALUE = b"v" * 256
HOST = b"Host: 127.0.0.1:8080\r\n"
REQUESTS = {
    "put": b"PUT /v1/kv/bench/00001 HTTP/1.1\r\n%bContent-Length: 256\r\n\r\n%b" % (HOST, VALUE),
    "named put": b"PUT /v1/kv/bench/00001 HTTP/1.1\r\n%bAuthorization: Bearer TOKEN\r\nContent-Length: 256\r\n\r\n%b"
    % (HOST, VALUE),
    "get": b"GET /v1/kv/bench/00001 HTTP/1.1\r\n%b\r\n" % HOST,
}


class StubStore:
    """A store that responds in the next event loop iteration, like a node without latency."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self.machine = MachineStore()
        self._record = Record(1, 1, 1, 0, VALUE)
        self._info = ReadInfo("linearizable", 1, 1)

    def _soon(self, answer: Any) -> asyncio.Future[Any]:
        future = self._loop.create_future()
        self._loop.call_soon(future.set_result, answer)
        return future

    async def get(self, _key: bytes, **_options: Any) -> Any:
        return await self._soon((self._record, self._info))

    def __getattr__(self, name: str) -> Any:
        """Delegate all other methods, such as those for users, to a real state machine."""
        return getattr(self.machine, name)

    async def propose(self, _command: bytes, **_options: Any) -> Any:
        return await self._soon(Outcome(0, 7))


class Client(asyncio.Transport):
    """A fake transport that counts the responses written to one connection."""

    def __init__(self) -> None:
        super().__init__()
        self.answers = 0

    def write(self, data: bytes | bytearray | memoryview) -> None:
        assert bytes(data[:12]) in (b"HTTP/1.1 200", b"HTTP/1.1 204"), bytes(data)
        self.answers += 1

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        """Do nothing: there is no buffer."""

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        return {"sockname": ("127.0.0.1", 8080), "peername": ("127.0.0.1", 40_000)}.get(name, default)

    def is_closing(self) -> bool:
        return False


async def run(operation: str, rounds: int, requests: int, profiler: cProfile.Profile | None) -> list[float]:
    """Return the CPU seconds per request, for each round."""
    loop = asyncio.get_running_loop()
    settings = HttpSettings(access="names" if operation == "named put" else "auto")
    counters = Counters(route_labels(), 1)
    config = Config(storage=Selected(name="memory"), consensus=Selected(name="solo"), transports=[])
    service = Service(config, settings, counters)
    stub = StubStore(loop)
    store = cast(Store, stub)
    token = (await Administration(stub.machine).add("bench", write=["bench/*"]))["token"]

    async def connect() -> Store:
        return store

    site = Site(service, connect)
    await site.open()
    manager = ConnectionManager(site.data, None, settings, counters.of(0), node_id="node1")
    clients = [Client() for _ in range(CONNECTIONS)]
    connections = [ServerConnection(manager, loop) for _ in clients]
    for client, connection in zip(clients, connections, strict=True):
        connection.connection_made(client)
    request = REQUESTS[operation].replace(b"TOKEN", token.encode())
    measured = []
    for _ in range(rounds):
        if profiler is not None:
            profiler.enable()
        began = time.process_time()
        for _ in range(requests // CONNECTIONS):
            for client, connection in zip(clients, connections, strict=True):
                client.answers = 0
                connection.data_received(request)
            while not all(client.answers for client in clients):  # noqa: ASYNC110 - loop iterations are measured
                await asyncio.sleep(0)  # one event loop iteration
        measured.append((time.process_time() - began) / (requests // CONNECTIONS * CONNECTIONS))
        if profiler is not None:
            profiler.disable()
    await site.close()
    return measured


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=15)
    parser.add_argument("--requests", type=int, default=6_400, help="requests in each round")
    parser.add_argument("--only", choices=REQUESTS, help="measure only this kind of request")
    parser.add_argument("--profile", metavar="FILE", help="write a cProfile of all rounds to this file")
    arguments = parser.parse_args()
    print(this_python(), flush=True)
    profiler = cProfile.Profile() if arguments.profile else None
    for operation in [arguments.only] if arguments.only else REQUESTS:
        seconds = uvloop.run(run(operation, arguments.rounds, arguments.requests, profiler))
        best, median = min(seconds) * 1e6, statistics.median(seconds) * 1e6
        print(f"{operation}: {best:.1f} µs of CPU time a request (median {median:.1f})")
    if profiler is not None:
        profiler.dump_stats(arguments.profile)


if __name__ == "__main__":
    main()
