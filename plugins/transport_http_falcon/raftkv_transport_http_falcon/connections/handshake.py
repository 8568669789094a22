"""A connection during its TLS handshake, so that it counts towards the limits from the start.

asyncio's server only reports a connection after the handshake. A client could delay that for a minute, with any
number of connections.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from ssl import SSLContext, SSLError
from typing import Any, Final, cast

from raftkv_transport_http_falcon.connections.common import Common
from raftkv_transport_http_falcon.connections.tls_failures import ReportingContext

__all__ = ["Handshake"]

_SPARE: Final = 64
"""How many connections above the limit may still finish the handshake, to learn why they are refused."""
_NEVER_S: Final = 86_400.0
"""uvloop's timeout for closing. The connection has its own, which spares a client that is still reading."""


class Handshake(asyncio.Protocol):
    """Performs the handshake, and then hands over to the protocol that `following` creates."""

    def __init__(
        self,
        common: Common,
        loop: asyncio.AbstractEventLoop,
        tls: SSLContext,
        following: Callable[[], asyncio.Protocol],
    ) -> None:
        self._common = common
        self._loop = loop
        self._tls = tls
        self._following = following

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        connections = self._common.server_state.connections
        connections.add(cast(Any, self))
        limits = self._common.limits
        if len(connections) > limits.connections_max + _SPARE:
            self._common.metrics.count_refused()
            self._transport.abort()
            return
        # Take the first step here and not in a task, because the transport starts reading when this returns.
        self._context = ReportingContext(self._tls, self._fail)
        self._steps = cast(Any, self._loop).start_tls(
            self._transport,
            self,
            self._context,
            server_side=True,
            ssl_handshake_timeout=limits.header_timeout_s,
            ssl_shutdown_timeout=_NEVER_S,
        )
        self._steps.send(None).add_done_callback(self._end)  # the future it waits for

    def _fail(self, error: SSLError, alert: bytes) -> None:
        """Tell the client and the log why. The connection stays open until the client closes it or the handshake's
        time is up, because closing with unread input would reset it before the client has read the alert."""
        self._common.tls_failures.log(error, self._transport.get_extra_info("peername"), self._loop.time())
        if not self._transport.is_closing():
            self._transport.write(alert)
            self._transport.write_eof()

    def _end(self, _waiter: Any) -> None:
        self._context.detach()
        self.connection_lost(None)  # uvloop does not call this for a connection that is reset during the handshake
        try:
            self._steps.send(None)
        except StopIteration as end:
            if self._transport.is_closing():  # uvloop reports a connection that ended without an error as a success
                return
            following = self._following()
            end.value.set_protocol(following)
            following.connection_made(end.value)
        except OSError:
            pass  # failed, too slow or disconnected; start_tls has closed it

    def connection_lost(self, _error: Exception | None) -> None:
        self._common.server_state.connections.discard(cast(Any, self))

    def expire(self, now: float) -> None:
        """Do nothing: the handshake has its own timeout."""

    def shutdown(self) -> None:
        """Close the connection, because the server stops."""
        self._transport.abort()
