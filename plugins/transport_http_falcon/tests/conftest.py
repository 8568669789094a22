"""Served stores for the tests: our connections and applications on a loop in a thread, or real gunicorn."""

from __future__ import annotations

import asyncio
import http.client
import json
import math
import os
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, suppress
from itertools import count
from pathlib import Path
from typing import Any, NamedTuple

import httptools  # noqa: F401 - what the server needs
import pytest
import uvloop
from raftkv_transport_http_falcon.api.handler_context import Service
from raftkv_transport_http_falcon.connections.manager import ConnectionManager
from raftkv_transport_http_falcon.metrics import Counters
from raftkv_transport_http_falcon.plugin import HttpSettings
from raftkv_transport_http_falcon.serving.app import Site
from raftkv_transport_http_falcon.serving.routes import route_labels

from raftkv_core.config import Config, LoggingSettings, Selected
from raftkv_server.auth import Administration
from raftkv_testing.deployment import DEADLINE_S, wait_for
from raftkv_testing.in_memory_store import MachineStore
from raftkv_testing.ports import free_ports
from raftkv_testing.transport.sockets import end_sending
from tests.support.commands import run_here

PROGRAM = Path(__file__).with_name("serve_machine_store.py")


CERTIFICATE = str(Path(__file__).with_name("certificate.pem"))
"""For localhost, with its key, signed by itself; good until 2119."""
CLIENT_CERTIFICATE = str(Path(__file__).with_name("client_certificate.pem"))
"""The same for a client whose subject is `app.example`."""
EXPIRED_CERTIFICATE = str(Path(__file__).with_name("expired_certificate.pem"))


class Answer(NamedTuple):
    """One HTTP answer, header names in lower case."""

    status: int
    headers: Mapping[str, str]
    body: bytes

    def json(self) -> Any:
        return json.loads(self.body)

    def assert_problem(self, status: int, code: str, outcome: str = "not_applied", *others: str) -> dict[str, Any]:
        """The problem document, after looking at what every one must have, and which `others` this one has."""
        assert (self.status, self.headers.get("content-type")) == (status, "application/problem+json"), self
        problem = self.json()
        assert set(problem) == {"type", "title", "status", "code", "detail", "outcome", "retryable", *others}
        assert (problem["status"], problem["code"], problem["outcome"]) == (status, code, outcome), problem
        return dict(problem)


class Endpoint:
    """A client of one listener."""

    def __init__(self, port: int) -> None:
        self.port = port

    def request(
        self, method: str, path: str, body: bytes | None = None, headers: Mapping[str, str] | None = None
    ) -> Answer:
        """One request on a connection of its own; the path goes out as it is."""
        connection = http.client.HTTPConnection("127.0.0.1", self.port, timeout=DEADLINE_S)
        try:
            connection.putrequest(method, path, skip_accept_encoding=True)
            for name, value in (headers or {}).items():
                connection.putheader(name, value)
            if body is not None and "Transfer-Encoding" not in (headers or {}):
                connection.putheader("Content-Length", str(len(body)))
            connection.endheaders(body)
            return read_answer(connection.getresponse())
        finally:
            connection.close()

    def get(self, path: str, **headers: str) -> Answer:
        return self.request("GET", path, headers={name.replace("_", "-"): text for name, text in headers.items()})

    def connect(self) -> socket.socket:
        return socket.create_connection(("127.0.0.1", self.port), timeout=DEADLINE_S)

    def raw(self, *parts: bytes) -> bytes:
        """Send bytes, close our side, and return everything that comes until the other side closes."""
        with self.connect() as connection:
            with suppress(ConnectionError):  # the other side has had enough
                for part in parts:
                    connection.sendall(part)
                end_sending(connection)
            return read_all(connection)


def read_answer(response: http.client.HTTPResponse) -> Answer:
    """Read an answer, or only the head of an endless stream of events."""
    headers = {name.lower(): text for name, text in response.getheaders()}
    is_endless = headers.get("content-type") == "text/event-stream" and "content-length" not in headers
    return Answer(response.status, headers, b"" if is_endless else response.read())


def read_all(connection: socket.socket) -> bytes:
    received = bytearray()
    with suppress(ConnectionResetError):
        while part := connection.recv(65536):
            received += part
    return bytes(received)


class Patchable:
    """Looks each method of a store up when it is called, so that tests can replace one while the store is served."""

    def __init__(self, store: MachineStore) -> None:
        self._store = store

    def __getattr__(self, name: str) -> Any:
        return lambda *arguments, **options: getattr(self._store, name)(*arguments, **options)  # noqa: PLW0108


class Served(Endpoint):
    """A store served in this process. `store` may be looked at and set up from the test."""

    def __init__(self, settings: HttpSettings, middleware: Sequence[object] = ()) -> None:
        self._middleware = middleware
        self._ready = threading.Event()
        self._thread = threading.Thread(target=self._run, args=(settings,), daemon=True)
        self._thread.start()
        assert self._ready.wait(DEADLINE_S)
        super().__init__(self.ports[0])
        self.management = Endpoint(self.ports[1])

    def _run(self, settings: HttpSettings) -> None:
        loop = uvloop.new_event_loop()
        try:
            loop.run_until_complete(self._serve(settings))
        finally:
            loop.close()

    async def _serve(self, settings: HttpSettings) -> None:
        self.loop = asyncio.get_running_loop()
        self._stop = asyncio.Event()
        self.store = MachineStore()
        config = Config(storage=Selected(name="memory"), consensus=Selected(name="solo"), transports=[])
        counters = Counters(route_labels(), 1)

        async def connect() -> Any:
            return Patchable(self.store)

        site = self.site = Site(Service(config, settings, counters), connect)
        await site.open(self._middleware)
        assert site.management is not None
        sockets = [socket.create_server(("127.0.0.1", 0)) for _ in range(2)]
        self.ports = [each.getsockname()[1] for each in sockets]
        self.state = ConnectionManager(
            site.data, (site.management, ("127.0.0.1", self.ports[1])), settings, counters.of(0), node_id="node1"
        )
        self.state.start(sockets)
        self._ready.set()
        await self._stop.wait()
        await self.state.stop(math.inf)
        await site.close()

    def call(self, function: Callable[[], Any]) -> Any:
        """Run it on the server's loop."""

        async def run() -> Any:
            return function()

        return asyncio.run_coroutine_threadsafe(run(), self.loop).result(DEADLINE_S)

    def add_name(self, name: str, **rights: Any) -> dict[str, str]:
        """Create a name as an admin on the node's machine does. Returns the header with its token."""
        added = asyncio.run_coroutine_threadsafe(Administration(self.store).add(name, **rights), self.loop)
        return {"Authorization": f"Bearer {added.result(DEADLINE_S)['token']}"}

    def remove_name(self, name: str, **parts: Any) -> None:
        asyncio.run_coroutine_threadsafe(Administration(self.store).remove(name, **parts), self.loop).result(
            DEADLINE_S
        )

    def connections(self) -> int:
        return int(self.call(lambda: len(self.state.connections) + len(self.state.acceptor.opening)))

    def close(self) -> None:
        if self._thread.is_alive():
            self.loop.call_soon_threadsafe(self._stop.set)
        self._thread.join(DEADLINE_S)
        assert not self._thread.is_alive(), "the server did not stop"


@pytest.fixture
def serve() -> Iterator[Callable[..., Served]]:
    """Makes served stores: `serve(token_file=…)` with settings, of which the limits count too."""
    with ExitStack() as stack:

        def make(*middleware: object, **settings: Any) -> Served:
            served = Served(HttpSettings(**settings), middleware)
            stack.callback(served.close)
            return served

        yield make


@pytest.fixture
def served(serve: Callable[..., Served]) -> Served:
    """A served store with default settings."""
    return serve()


@pytest.fixture(scope="module")
def shared() -> Iterator[Served]:
    """Like `served`, but one for all those tests of a module that cannot disturb each other."""
    with closing(Served(HttpSettings())) as served:
        yield served


Run = Callable[..., "subprocess.CompletedProcess[bytes]"]


def run_at(url: str, *arguments: str | bytes, stdin: bytes = b"") -> subprocess.CompletedProcess[bytes]:
    return run_here(*arguments, environ={"RAFTKV_URL": url, "COLUMNS": "200"}, stdin=stdin)


@pytest.fixture
def run(served: Served) -> Run:
    """Runs `raftkv …` against the served store; the output is a pipe."""
    return lambda *arguments, stdin=b"": run_at(f"http://127.0.0.1:{served.port}", *arguments, stdin=stdin)


class Gunicorn(Endpoint):
    """The whole transport as a process."""

    def __init__(self, folder: Path, environ: Mapping[str, str], settings: dict[str, Any]) -> None:
        ports = free_ports(2)
        super().__init__(ports[0])
        self.management = Endpoint(ports[1])
        resolved = folder / "resolved.json"
        binds = {"bind": f"127.0.0.1:{ports[0]}", "management_bind": f"127.0.0.1:{ports[1]}"}
        resolved.write_bytes(
            Config(
                storage=Selected(name="memory"),
                consensus=Selected(name="solo"),
                transports=[Selected(name="http", settings={**binds, **settings})],
                logging=LoggingSettings(format="json"),
            ).to_json()
        )
        self._log = folder / "output.log"
        with self._log.open("wb") as log:
            self.process = subprocess.Popen(
                [sys.executable, str(PROGRAM)],
                env={**os.environ, "RAFTKV_RESOLVED": str(resolved), **environ},
                stdout=log,
                stderr=log,
                start_new_session=True,
            )

    def output(self) -> str:
        return self._log.read_text()

    def wait_ready(self) -> None:
        def is_ready() -> bool:
            assert self.process.poll() is None, self.output()
            try:
                return self.get("/livez").status == 200
            except OSError:
                return False

        wait_for(is_ready, "an answer of the server")

    def stop(self) -> int:
        """SIGTERM; the exit status."""
        if self.process.poll() is None:
            self.process.send_signal(signal.SIGTERM)
        return self.process.wait(DEADLINE_S)


@pytest.fixture
def gunicorn(tmp_path: Path) -> Iterator[Callable[..., Gunicorn]]:
    """Starts the whole transport: `gunicorn(workers=1, …)`; `environ` sets variables, `wait=False` does not wait."""
    numbers = count()
    with ExitStack() as stack:

        def make(*, environ: Mapping[str, str] | None = None, wait: bool = True, **settings: Any) -> Gunicorn:
            folder = tmp_path / str(next(numbers))
            folder.mkdir()
            made = Gunicorn(folder, environ or {}, {"workers": 1, **settings})
            stack.callback(made.stop)
            if wait:
                made.wait_ready()
            return made

        yield make
