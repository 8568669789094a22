"""A worker of the etcd transport: accepts connections, enforces timeouts, reports metrics, and shuts down."""

from __future__ import annotations

import asyncio
import socket
from contextlib import suppress
from functools import partial
from typing import Any, Final

from raftkv_core.errors import RequestError
from raftkv_core.interfaces.transport import InProcessTransport, Store
from raftkv_server.auth import Access
from raftkv_server.frontend.connections import DISCONNECT_DELAY_S, Acceptor, listen
from raftkv_server.frontend.shared_metrics import SharedMetrics
from raftkv_server.frontend.worker import resolved_config
from raftkv_transport_etcd.calls.router import Router
from raftkv_transport_etcd.connections.client_socket import ClientSocket, Worker
from raftkv_transport_etcd.connections.http1 import Http1
from raftkv_transport_etcd.connections.http2 import Http2
from raftkv_transport_etcd.grpc_metrics import CALL_COUNTERS
from raftkv_transport_etcd.plugin import EtcdSettings
from raftkv_transport_etcd.services.methods import methods_of
from raftkv_transport_etcd.services.response_header import Node

__all__ = ["EtcdTransport"]

CHECK_INTERVAL_S: Final = 1.0
"""Maximum time between checks of the deadlines."""
REPORT_INTERVAL_S: Final = 1.0
DRAIN_S: Final = 1.0
"""The grace period at shutdown for clients to read their last responses, after all requests have finished."""


class EtcdTransport(InProcessTransport):
    enforces_security = True
    listener: socket.socket | None = None
    """The socket to listen on; a worker sets it, and `figures`, before `start`."""
    node_id = ""
    """This node's id. If empty, it is taken from the configuration."""

    def __init__(self, store: Store, settings: Any) -> None:
        self._store = store
        self._settings: EtcdSettings = settings
        self.figures = SharedMetrics(settings.figures())
        self._access = Access(store)
        self._tasks: list[asyncio.Task[None]] = []

    async def start(self) -> None:
        """Build the routes, start accepting connections, and start the tasks for timeouts and metrics."""
        settings = self._settings
        node = Node(self._store, self.node_id or resolved_config().node.id, self.figures)
        authenticator = self._access.door(token_file=settings.token_file, names=settings.access == "names")
        if self.listener is None:
            (self.listener,) = listen("transport.etcd.bind", settings.bind)

        router = Router(methods_of(node, authenticator, settings, self.figures), node, authenticator)
        self._worker = Worker(settings, self.figures)
        connect = partial(ClientSocket, self._worker, partial(Http1, router.route), partial(Http2, router.route))
        # A killed worker may have left these gauges above 0.
        self.figures["connections"] = self.figures["watches"] = 0
        for counters in CALL_COUNTERS.values():
            counters.cancel_open_calls(self.figures)

        await self._access.start()
        self._acceptor = Acceptor(
            settings,
            connect,
            self._worker.connections,
            self.figures.count_refused,
            handshake_timeout_s=settings.request_timeout_s,
            make_room=self._worker.shares.make_room,
            count_refused_handshake=self.figures.count_refused_handshake,
            # gRPC's clients refuse a server that does not offer h2.
            alpn=["h2", "http/1.1"],
        )
        self._acceptor.start(self.listener)
        self._tasks = [*map(asyncio.ensure_future, (self._check_deadlines(), self._report_metrics()))]

    async def stop(self, deadline_s: float) -> None:
        """Stop accepting requests, give the running ones `deadline_s` to finish, and then abort what is left."""
        worker = self._worker
        clock = asyncio.get_running_loop().time
        deadline = clock() + deadline_s
        worker.is_stopping = True
        await _cancel(self._tasks)
        await self._acceptor.stop()
        for connection in [*worker.connections]:
            connection.shut_down()

        if worker.running:
            await asyncio.wait(worker.running.values(), timeout=deadline_s)
        # Clients get a moment to read their last responses and disconnect.
        drain_deadline = min(deadline, clock() + DRAIN_S)
        while worker.connections and clock() < drain_deadline:  # noqa: ASYNC110 - only at shutdown
            await asyncio.sleep(DISCONNECT_DELAY_S)

        for connection in [*worker.connections]:
            connection.abort()
        await _cancel([*worker.running.values()])
        await self._access.close()

    async def _check_deadlines(self) -> None:
        """Check all deadlines with one timer: one for each request would cost more than the request."""
        settings = self._settings
        worker = self._worker
        shortest_s = min(settings.keepalive_s, settings.request_timeout_s, settings.write_timeout_s)
        while True:
            await asyncio.sleep(min(CHECK_INTERVAL_S, shortest_s / 4))
            now = worker.loop.time()
            for connection in [*worker.connections]:
                connection.expire(now)

    async def _report_metrics(self) -> None:
        """Send the workers' metrics and client URL to the node: periodically in one worker, once in the others."""
        urls = [self._settings.client_url]
        while True:
            # The node may be down.
            with suppress(RequestError):
                await self._store.tell_figures(self._settings.transport, self.figures.totals())
                await self._store.advertise(self._settings.transport, urls)
            # Only one worker keeps reporting. The others report once, because they may have started first.
            if not self.figures.is_reporter:
                return
            await asyncio.sleep(REPORT_INTERVAL_S)


async def _cancel(tasks: list[asyncio.Task[None]]) -> None:
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)
