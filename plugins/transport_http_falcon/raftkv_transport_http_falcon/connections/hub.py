"""Creates the connections of one worker, and runs one timer for all of them.

A timer per connection would cost more than the requests. Instead, each connection stores its deadline, and the timer
checks all of them periodically.
"""

from __future__ import annotations

import asyncio
from functools import partial
from ssl import SSLContext
from typing import Any

from uvicorn.server import ServerState

from raftkv_transport_http_falcon.connections.common import Common
from raftkv_transport_http_falcon.connections.connection import ServerConnection
from raftkv_transport_http_falcon.connections.handshake import Handshake

__all__ = ["Hub"]


class Hub(Common):
    """The protocol factory that uvicorn calls for each new connection."""

    tls: SSLContext | None = None
    """The TLS settings, if the listeners use TLS; set before the first connection."""
    _is_sweeping = False

    def __call__(
        self, *, server_state: ServerState, _loop: asyncio.AbstractEventLoop | None = None, **_others: Any
    ) -> asyncio.Protocol:
        loop = _loop or asyncio.get_running_loop()
        if not self._is_sweeping:
            self._is_sweeping = True
            self.server_state = server_state
            self._sweep(loop)
        if self.tls is not None:
            return Handshake(self, loop, self.tls, partial(ServerConnection, self, loop))
        return ServerConnection(self, loop)

    def _sweep(self, loop: asyncio.AbstractEventLoop) -> None:
        now = loop.time()
        connections = self.server_state.connections
        for connection in list(connections):
            assert isinstance(connection, ServerConnection | Handshake)
            connection.expire(now)
        self.metrics.set_connections(len(connections))
        limits = self.limits
        shortest = min(limits.header_timeout_s, limits.body_timeout_s, limits.write_timeout_s, limits.keepalive_s)
        late_s = min(1.0, max(0.05, shortest / 4))  # the longest delay of a deadline
        loop.call_later(late_s, self._sweep, loop)
