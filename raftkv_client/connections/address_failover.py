"""Steers a client away from a failed or degraded member, also if one URL leads to several members.

Behind a load balancer, the client cannot tell which connections share a member. So one failure retires all open
connections to the URL, in every pool. Of a name's DNS records, the one that failed last is tried last.
"""

from __future__ import annotations

import math
import socket
from typing import Final, NamedTuple

__all__ = ["NO_ROUTE", "MoveBudget", "Route", "Routes"]

BACKOFF_S: Final = 5.0
BACKOFF_MAX_S: Final = 60.0
_FAILED_MAX: Final = 32


class Route(NamedTuple):
    """The address that a connection leads to, and the pool's generation when the connection was opened.

    A failure advances the generation, so that older connections to the same URL are not reused.
    """

    address: object
    generation: int


NO_ROUTE: Final = Route(None, -1)
"""For a connection to a store in this process, or one that was never established."""


class Routes:
    """Tracks the failed addresses behind one URL, and invalidates pooled connections after a failure. Thread-safe."""

    def __init__(self) -> None:
        self._generation = 0
        self._failed: list[object] = []
        """Addresses, by the time of their last failure."""

    def identify(self, sock: socket.socket) -> Route:
        """Return the peer address and the current pool generation for a new connection."""
        try:
            return Route(sock.getpeername(), self._generation)
        except OSError:
            # The connection was already reset. Its first use reports that.
            return NO_ROUTE

    def is_current(self, route: Route) -> bool:
        """Return whether a connection may be reused."""
        return route.generation == self._generation or route is NO_ROUTE

    def retire(self, route: Route) -> None:
        """Record a connection's address as failed, and invalidate all pooled connections of its generation or
        older.
        """
        if route is not NO_ROUTE:
            others = [address for address in self._failed if address != route.address]
            self._failed = [*others, route.address][-_FAILED_MAX:]
            self._generation = max(self._generation, route.generation + 1)

    def rank(self, address: object) -> int:
        """Return a sort key for a host's address: those that have not failed first, the latest failure last."""
        failed = self._failed
        return failed.index(address) if address in failed else -1


class MoveBudget:
    """Rate-limits switches away from degraded members, because all members may be degraded.

    A short burst of switches is allowed; later switches back off.
    """

    def __init__(self, burst: int) -> None:
        self._burst = self._left = burst
        self._backoff_s = BACKOFF_S
        self._moved_at = self._asked_at = -math.inf

    def take(self, now: float) -> bool:
        """Return whether the client may switch to another member now, and count the switch."""
        # No switch was requested for a while, so the last impairment is over.
        if now - self._asked_at > BACKOFF_MAX_S:
            self._left = self._burst
            self._backoff_s = BACKOFF_S

        self._asked_at = now
        if self._left > 0:
            self._left -= 1
        elif now - self._moved_at >= self._backoff_s:
            self._backoff_s = min(2 * self._backoff_s, BACKOFF_MAX_S)
        else:
            return False

        self._moved_at = now
        return True
