"""Serves the routes on the node's own event loop, without gunicorn, for a node in one process."""

from __future__ import annotations

import asyncio
import socket
from contextlib import suppress
from functools import partial

import msgspec
from msgspec.structs import replace

from raftkv_core.config import Config
from raftkv_core.interfaces.transport import InProcessTransport, Store
from raftkv_transport_http_falcon.api.handler_context import Service
from raftkv_transport_http_falcon.connections.connection import ServerConnection
from raftkv_transport_http_falcon.connections.manager import ConnectionManager
from raftkv_transport_http_falcon.metrics import Counters
from raftkv_transport_http_falcon.plugin import HttpSettings
from raftkv_transport_http_falcon.serving.app import Site
from raftkv_transport_http_falcon.serving.plugin_routes import add_routes
from raftkv_transport_http_falcon.serving.routes import ROUTES, route_labels
from raftkv_transport_http_falcon.serving.socket_assignment import listen

__all__ = ["InProcessHttp"]


class _AdoptedConnection(ServerConnection):
    """A connection on a caller-supplied socket, which it shuts down explicitly when done.

    A forked child may hold a copy of the socket, so a plain close would not reach the client.
    """

    def __init__(self, manager: ConnectionManager, loop: asyncio.AbstractEventLoop, sock: socket.socket) -> None:
        super().__init__(manager, loop)
        # The copy is needed because uvloop's transports offer no shutdown.
        self._copy = sock.dup()

    def connection_lost(self, error: Exception | None) -> None:
        # The shutdown fails if the client has already disconnected.
        with self._copy, suppress(OSError):
            self._copy.shutdown(socket.SHUT_RDWR)
        super().connection_lost(error)


class InProcessHttp(InProcessTransport):
    """Serves the HTTP API on the node's own event loop, without gunicorn.

    With `listens`, it serves the configured ports, without TLS. Otherwise it serves the sockets passed to `adopt`,
    with the routes of both listeners and without a token: the embedding program can open the data directory anyway.
    """

    def __init__(self, store: Store, config: Config, *, listens: bool = False) -> None:
        table = next((each.settings for each in config.transports if each.name == "http"), {})
        settings = replace(msgspec.convert(table, HttpSettings), workers=1)
        if not listens:
            settings = HttpSettings(workers=1, management_bind="", body_bytes_max=settings.body_bytes_max)

        async def connect() -> Store:
            return store

        # A node in one process has no peers and few clients, so its renewals would gain little by waiting.
        service = Service(config, settings, Counters(route_labels(), 1), renewal_window=None)
        self._site = Site(service, connect)
        self._listens = listens
        self._loop = asyncio.get_running_loop()
        self._servers: list[asyncio.AbstractServer] = []
        self._opening: set[asyncio.Task[None]] = set()
        self._is_serving = False

    async def start(self) -> None:
        """Set up the routes and the connection manager, and accept connections on the configured ports, if any."""
        site = self._site
        service = self._site.service
        await site.open()
        if self._listens:
            add_routes(site.data.router, service)
            sockets = listen(service.settings)
        else:
            self._add_management_routes()
            sockets = []

        management = None
        if site.management is not None:
            # `listen` returns the management socket last.
            management_address = sockets[-1].getsockname()[:2]
            management = (site.management, management_address)
        self._manager = ConnectionManager(
            site.data, management, service.settings, service.counters.of(0), node_id=service.config.node.id
        )
        # The manager's own accept loop needs Linux, so it gets no sockets, and asyncio accepts instead.
        self._manager.start(())
        self._connection = partial(ServerConnection, self._manager, self._loop)
        for listener in sockets:
            listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            self._servers.append(await self._loop.create_server(self._connection, sock=listener))
        self._is_serving = True

    def _add_management_routes(self) -> None:
        """Serve the management routes on the clients' router too, as an embedding program has no second listener."""
        service = self._site.service
        for route in ROUTES:
            if route.path not in service.paths["http"]:
                self._site.data.router.add(route, route.resource(service), route.methods)

    def adopt(self, sock: socket.socket) -> None:
        """Serve HTTP on an already connected socket, and close the socket when done."""
        if not self._is_serving:
            sock.close()
            return

        task = self._loop.create_task(self._open(sock))
        self._opening.add(task)
        task.add_done_callback(self._opening.discard)

    async def _open(self, sock: socket.socket) -> None:
        try:
            # On Windows, a socket pair uses TCP too.
            if sock.family in (socket.AF_INET, socket.AF_INET6):
                sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            await self._loop.connect_accepted_socket(
                partial(_AdoptedConnection, self._manager, self._loop, sock), sock
            )
        except OSError:
            # The client has disconnected.
            sock.close()

    async def stop(self, deadline_s: float) -> None:
        self._is_serving = False
        for server in self._servers:
            server.close()
        await asyncio.gather(*self._opening)
        await self._manager.stop(deadline_s)
        for connection in list(self._manager.connections):
            connection.transport.abort()
        await self._site.close()
