"""Request hedging for a client with one URL: a slow attempt stays open while a retry uses a new connection.

Silence may mean a hung member behind a load balancer, or a single node that is slow. A retry helps in the first case,
and only waiting helps in the second. The client cannot tell them apart, so it does both and takes the first result.
"""

from __future__ import annotations

from typing import Final, Protocol

from raftkv_client.connections.routes import Route
from raftkv_client.connections.wire import Response
from raftkv_client.errors import error_of

__all__ = ["POLL_INTERVAL_S", "OpenConnection", "Overdue", "Silent"]

POLL_INTERVAL_S: Final = 0.05
_CONCLUSIVE: Final = (404, 412)
"""The error statuses that complete the whole call. After any other error, the retry in flight may still succeed."""


class OpenConnection(Protocol):
    """A blocking or asyncio connection whose request has no response yet."""

    route: Route

    def poll(self) -> Response | None: ...

    def close(self) -> None: ...


class Silent(TimeoutError):
    """Raised if no response has started in time.

    It carries the still open connection, which the catcher must close.
    """

    def __init__(self, connection: OpenConnection) -> None:
        super().__init__("timed out")
        self.connection = connection


class Overdue:
    """A slow request attempt whose connection stays open during the retry, as its response may still arrive."""

    def __init__(self, connection: OpenConnection, number: int, sent: float, refused_epochs: tuple[str, ...]) -> None:
        self._connection = connection
        self.number = number
        self.sent = sent
        self.refused_epochs = refused_epochs
        self.is_open = True
        self.is_refused = False
        """Whether the node has reported that it did not apply this attempt."""
        self.result: Response | None = None

    def poll(self) -> Response | None:
        """Return the response if it has arrived and is final, such as a success or a 404. Does not block."""
        if not self.is_open:
            return self.result
        try:
            response = self._connection.poll()
        except OSError:  # its outcome stays unknown, and the retry decides the call
            self.close()
            return None
        if response is not None:
            self.close()
            if response.status < 300 or response.status in _CONCLUSIVE:
                self.result = response
            else:
                self.is_refused = error_of(response.status, bytes(response.body)).outcome == "not_applied"
        return self.result

    def close(self) -> None:
        self.is_open = False
        self._connection.close()
