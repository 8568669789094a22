"""The HTTP API as an ASGI application, to test routes and middleware with `falcon.testing`.

    client = falcon.testing.TestClient(HttpApp(middleware=[Stopwatch(Settings())]))
    assert client.simulate_put("/v1/kv/a", body="1").status_code == 204

It has a node's routes, access control and errors, on the real state machine in memory. It opens no socket.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any
from urllib.parse import quote

from falcon.testing import DEFAULT_HOST
from raftkv_transport_http_falcon.api.handler_context import Service
from raftkv_transport_http_falcon.connections.exchange import ADDRESS, BODY, CONNECTION, SUBJECT, Scope
from raftkv_transport_http_falcon.connections.worker_state import WorkerState
from raftkv_transport_http_falcon.hookspecs import HttpFiles, HttpRoute
from raftkv_transport_http_falcon.metrics import Counters
from raftkv_transport_http_falcon.plugin import HttpSettings
from raftkv_transport_http_falcon.serving.app import Site
from raftkv_transport_http_falcon.serving.asgi import FREE_BODY
from raftkv_transport_http_falcon.serving.plugin_routes import add_route
from raftkv_transport_http_falcon.serving.routes import route_labels

from raftkv_core.config import Config, Selected
from raftkv_core.errors import PluginError
from raftkv_core.interfaces.transport import Store
from raftkv_server.auth import Administration
from raftkv_testing.in_memory_store import MachineStore

__all__ = ["HttpApp"]


class HttpApp:
    """An ASGI app with one node's client API, on in-memory data that lives as long as this object.

    Each `simulate_*` call of a `TestClient` starts and stops it like a worker. `falcon.testing.ASGIConductor` keeps
    it running for several requests.
    """

    def __init__(
        self, *, routes: Sequence[HttpRoute | HttpFiles] = (), middleware: Sequence[object] = (), **settings: Any
    ) -> None:
        """`middleware` has Falcon components, outermost first. `settings` are those of `[transport.http]`."""
        self._routes = routes
        self._middleware = middleware
        self._store = MachineStore()
        settings.setdefault("hosts", [DEFAULT_HOST])
        config = Config(storage=Selected(name="memory"), consensus=Selected(name="solo"), transports=[])
        service = Service(config, HttpSettings(**settings), Counters(route_labels(), 1), renewal_window=None)
        self._site = Site(service, self._connect)
        worker = WorkerState(self._site.data, None, service.settings, service.counters.of(0), node_id=config.node.id)
        self._connection = _Connection(worker)

    async def add_user(self, name: str, **permissions: Any) -> dict[str, str]:
        """Create a user, such as `add_user("shop", write=["shop/*"])`, and return the header with its token. Requests
        need one with `access="names"`."""
        added = await Administration(self._store).add(name, **permissions)
        return {"Authorization": f"Bearer {added['token']}"}

    async def __call__(self, scope: Scope, receive: Any, send: Any) -> None:
        if scope["type"] == "lifespan":
            await self._run_lifespan(receive, send)
        else:
            await self._serve(scope, receive, send)

    async def _connect(self) -> Store:
        return self._store

    async def _run_lifespan(self, receive: Any, send: Any) -> None:
        """Implement ASGI's lifespan protocol: open the site with its routes at startup, and close it at shutdown."""
        _startup_event = await receive()
        try:
            await self._site.open(self._middleware)
            for route in self._routes:
                add_route(self._site.data.router, route, self._store, "the test")
        except Exception as error:  # noqa: BLE001 - `falcon.testing` raises an error with this message
            await send({"type": "lifespan.startup.failed", "message": repr(error)})
            return

        await send({"type": "lifespan.startup.complete"})
        # `falcon.testing` also sends an unknown event, which applications must ignore.
        while (await receive())["type"] != "lifespan.shutdown":
            pass

        try:
            await self._site.close()
        except PluginError as error:
            await send({"type": "lifespan.shutdown.failed", "message": str(error)})
        else:
            await send({"type": "lifespan.shutdown.complete"})

    async def _serve(self, scope: Scope, receive: Any, send: Any) -> None:
        """Pass one request to the Falcon app, with a buffered body and the ASGI scope of the real server."""
        events = [await receive()]
        while events[-1].get("more_body"):
            events.append(await receive())

        body = b"".join(event.get("body") or b"" for event in events)
        unread = [{"type": "http.request", "body": body}]

        async def replay() -> Any:
            return unread.pop() if unread else await receive()

        client = tuple(scope.get("client") or ("127.0.0.1", 0))
        scope.setdefault("raw_path", quote(scope["path"]).encode())
        scope.update(client=client, headers=[tuple(header) for header in scope["headers"]])
        scope |= {BODY: body, FREE_BODY: events.clear, ADDRESS: client[0], SUBJECT: "", CONNECTION: self._connection}
        await self._site.data.falcon_loop(scope, replay, send)


class _Connection:
    """A stub for the HTTP server's connection object, which never rejects a request for lack of capacity."""

    def __init__(self, shared: WorkerState) -> None:
        self.shared = shared

    def set_share(self, share: str) -> None: ...

    async def require_room_to_wait(self) -> None: ...
