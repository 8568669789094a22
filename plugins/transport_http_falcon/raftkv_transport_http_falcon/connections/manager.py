"""Creates the connections of one worker, and runs one timer for all of them.

A timer per connection would cost more than the requests. Instead, each connection stores its deadline, and the timer
checks all of them periodically.
"""

from __future__ import annotations

import asyncio
import logging
import socket
from collections.abc import Iterable
from functools import partial
from typing import Any, Final

from raftkv_server.frontend.connections import Acceptor
from raftkv_transport_http_falcon.connections.connection import ServerConnection
from raftkv_transport_http_falcon.connections.worker_state import WorkerState

__all__ = ["ConnectionManager"]

POLL_INTERVAL_S: Final = 0.01
"""How often a stopping worker checks whether its requests have finished."""

_logger = logging.getLogger("raftkv.http")


class ConnectionManager(WorkerState):
    """Accepts connections, enforces their deadlines, and closes them."""

    acceptor: Acceptor

    def start(self, listeners: Iterable[socket.socket]) -> None:
        loop = asyncio.get_running_loop()
        self.acceptor = Acceptor(
            self.limits,
            partial(ServerConnection, self, loop),
            self.connections,
            self.metrics.count_refused,
            handshake_timeout_s=self.limits.header_timeout_s,
            protocol_refuses=True,
            raises_file_limit=False,  # gunicorn's master has done so, and a store inside a program must not
            make_room=self.shares.make_room,
            count_refused_handshake=self._count_refused_handshake,
        )
        for listener in listeners:
            self.acceptor.start(listener)
        self._sweep(loop)

    async def stop(self, timeout_s: float) -> None:
        """Stop accepting, and let running requests finish, for at most `timeout_s`."""
        await self.acceptor.stop()
        for connection in list(self.connections):
            connection.shutdown()
        loop = asyncio.get_running_loop()
        deadline = loop.time() + timeout_s
        while self.connections or self.tasks:
            if loop.time() > deadline:
                _logger.error("%d requests exceeded graceful_timeout_s", len(self.connections | self.tasks))
                return
            await asyncio.sleep(POLL_INTERVAL_S)

    def _count_refused_handshake(self, local_address: tuple[Any, ...]) -> None:
        is_management = self.application_at(local_address) is not self._data
        self.metrics.count_refused_handshake(is_management=is_management)

    def _sweep(self, loop: asyncio.AbstractEventLoop) -> None:
        """Enforce all connections' deadlines, refresh the Date header and metrics, and schedule the next sweep."""
        now = loop.time()
        self.renew_date()
        for connection in list(self.connections):
            connection.expire(now)
        self.metrics.set_connections(len(self.connections) + len(self.acceptor.opening))
        limits = self.limits
        shortest = min(limits.header_timeout_s, limits.body_timeout_s, limits.write_timeout_s, limits.keepalive_s)
        late_s = min(1.0, max(0.05, shortest / 4))  # the longest time by which a timeout may fire late
        loop.call_later(late_s, self._sweep, loop)
