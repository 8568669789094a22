"""One worker of the transport: accepts connections, checks their deadlines, reports to the node, and stops."""

from __future__ import annotations

import asyncio
import logging
import socket
from contextlib import suppress
from functools import partial
from typing import Any, Final

from raftkv_core.errors import RequestError
from raftkv_core.interfaces.transport import InProcessTransport, Store
from raftkv_core.serving.shared import Figures
from raftkv_core.serving.sockets import allow_files, listen
from raftkv_core.worker import resolved_config
from raftkv_transport_etcd.calls.router import Router
from raftkv_transport_etcd.connections.connection import Connection, Worker
from raftkv_transport_etcd.connections.http1 import Http1
from raftkv_transport_etcd.connections.http2 import Http2
from raftkv_transport_etcd.plugin import EtcdSettings
from raftkv_transport_etcd.rights import Access
from raftkv_transport_etcd.services.methods import methods_of
from raftkv_transport_etcd.services.node import Node

__all__ = ["EtcdTransport"]

LOOK_S: Final = 1.0
"""Maximum time between checks of the deadlines."""
TELL_S: Final = 1.0
NOTICE_S: Final = 0.01
"""Time in which the loop notices that clients have left."""
FAREWELL_S: Final = 1.0
"""Time that clients get at a stop to read the last answers, once no request is running."""

_PROBES: Final = {socket.TCP_KEEPIDLE: 60, socket.TCP_KEEPINTVL: 10, socket.TCP_KEEPCNT: 3}
"""Find a client whose machine is gone: its quiet watch or waiting lock would otherwise stay for ever."""

_logger = logging.getLogger("raftkv.transport")


class EtcdTransport(InProcessTransport):
    listener: socket.socket | None = None
    """The socket to listen on; a worker sets it, and `figures`, before `start`."""
    node_id = ""
    """Empty: that in the resolved configuration."""

    def __init__(self, store: Store, settings: Any) -> None:
        self._store = store
        self._settings: EtcdSettings = settings
        self.figures = Figures(settings.figures())
        self._node = Node(store, self.node_id or resolved_config().node.id)
        self._access = Access(store)
        self._tasks: list[asyncio.Task[None]] = []
        self._greeting: set[asyncio.Task[None]] = set()

    async def start(self) -> None:
        settings, node = self._settings, self._node
        self._tls = settings.tls()
        if self._tls is not None:
            self._tls.set_alpn_protocols(["h2", "http/1.1"])  # gRPC's clients refuse a server that does not offer h2
        door = self._access.door(token_file=settings.token_file, names=settings.access == "names")
        if self.listener is None:
            (self.listener,) = listen("transport.etcd.bind", settings.bind)
        router = Router(methods_of(node, door, settings, self.figures), node, door)
        self._worker = Worker(settings, self.figures)
        self._connect = partial(Connection, self._worker, partial(Http1, router.route), partial(Http2, router.route))
        self.figures["connections"] = self.figures["watches"] = 0  # a killed worker left its own
        await self._access.start()
        chores = self._accept(self.listener), self._look(), self._tell(), node.watch_leader()
        self._tasks = [*map(asyncio.ensure_future, chores)]

    async def stop(self, deadline_s: float) -> None:
        worker, clock = self._worker, asyncio.get_running_loop().time
        until = clock() + deadline_s
        worker.is_stopping = True
        await _cancel([*self._tasks, *self._greeting])
        assert self.listener is not None
        self.listener.close()
        for connection in [*worker.connections]:
            connection.shut_down()
        if worker.running:
            await asyncio.wait(worker.running.values(), timeout=deadline_s)
        until = min(until, clock() + FAREWELL_S)
        while worker.connections and clock() < until:  # noqa: ASYNC110 - once in a process's life
            await asyncio.sleep(NOTICE_S)
        for connection in [*worker.connections]:
            connection.abort()
        await _cancel([*worker.running.values()])
        await self._access.close()

    async def _accept(self, listener: socket.socket) -> None:
        """Accept connections here and not in a server of asyncio, which reports them only after the TLS handshake.
        They must count towards the limit before."""
        worker = self._worker
        most = allow_files(self._settings.connections_max)
        listener.setblocking(False)
        while True:
            try:
                client, _address = await worker.loop.sock_accept(listener)
            except OSError as error:
                _logger.warning("cannot accept a connection: %s", error)
                await asyncio.sleep(LOOK_S)
                continue
            if self._count() >= most:
                await asyncio.sleep(NOTICE_S)
            if self._count() >= most:
                self.figures["connections_refused_total"] += 1
                client.close()
                continue
            task = asyncio.ensure_future(self._greet(client))
            self._greeting.add(task)
            task.add_done_callback(self._greeting.discard)

    def _count(self) -> int:
        return len(self._worker.connections) + len(self._greeting)

    async def _greet(self, client: socket.socket) -> None:
        try:
            client.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
            for option, value in _PROBES.items():
                client.setsockopt(socket.IPPROTO_TCP, option, value)
            await self._worker.loop.connect_accepted_socket(
                self._connect,
                client,
                ssl=self._tls,
                ssl_handshake_timeout=self._settings.request_timeout_s if self._tls else None,
            )
        except OSError as error:  # not TLS, too slow, or gone
            _logger.debug("a connection ended before its first request: %s", error)
            client.close()

    async def _look(self) -> None:
        """Check all deadlines with one timer: one for each request would cost more than the request."""
        settings, worker = self._settings, self._worker
        shortest_s = min(settings.keepalive_s, settings.request_timeout_s, settings.write_timeout_s)
        while True:
            await asyncio.sleep(min(LOOK_S, shortest_s / 4))
            now = worker.loop.time()
            for connection in [*worker.connections]:
                connection.expire(now)

    async def _tell(self) -> None:
        while True:
            with suppress(RequestError):  # the node is down
                await self._store.tell_figures(self._settings.transport, self.figures.totals())
                await self._store.advertise(self._settings.transport, [self._settings.client_url])
            await asyncio.sleep(TELL_S)


async def _cancel(tasks: list[asyncio.Task[None]]) -> None:
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)
