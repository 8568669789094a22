"""Creates the connections of one worker, and runs one timer for all of them.

A timer per connection would cost more than the requests. Instead, each connection stores its deadline, and the timer
checks all of them periodically.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Iterable
from functools import partial

from uvicorn.server import ServerState

from raftkv_server.frontend.connections import Acceptor
from raftkv_transport_http_falcon.connections.connection import ServerConnection
from raftkv_transport_http_falcon.connections.worker_state import WorkerState

__all__ = ["ConnectionManager"]


class ConnectionManager(WorkerState):
    """Accepts connections in place of uvicorn's server, which still stops them."""

    acceptor: Acceptor

    def start(self, server_state: ServerState, listeners: Iterable[socket.socket]) -> None:
        loop = asyncio.get_running_loop()
        self.server_state = server_state
        self.acceptor = Acceptor(
            self.limits,
            partial(ServerConnection, self, loop),
            server_state.connections,
            self.metrics.count_refused,
            handshake_timeout_s=self.limits.header_timeout_s,
            protocol_refuses=True,
        )
        for listener in listeners:
            self.acceptor.start(listener)
        self._sweep(loop)

    def _sweep(self, loop: asyncio.AbstractEventLoop) -> None:
        now = loop.time()
        connections = self.server_state.connections
        for connection in list(connections):
            assert isinstance(connection, ServerConnection)
            connection.expire(now)
        self.metrics.set_connections(len(connections) + len(self.acceptor.opening))
        limits = self.limits
        shortest = min(limits.header_timeout_s, limits.body_timeout_s, limits.write_timeout_s, limits.keepalive_s)
        late_s = min(1.0, max(0.05, shortest / 4))  # the longest delay of a deadline
        loop.call_later(late_s, self._sweep, loop)
