"""State shared by the connections of one worker: limits, counters, applications, and common response headers."""

from __future__ import annotations

import asyncio
from collections.abc import Container, Coroutine
from email.utils import formatdate
from typing import Any, Final, Protocol

from raftkv_server.frontend.connections import Shares, UnreadBudget
from raftkv_transport_http_falcon.connections.request_log import RequestLog
from raftkv_transport_http_falcon.metrics import WorkerMetrics
from raftkv_transport_http_falcon.plugin import HttpSettings

__all__ = ["WorkerState"]


class Application(Protocol):
    """The application that handles a listener's requests."""

    def __call__(self, exchange: Any, /) -> Coroutine[Any, Any, None]:
        """Send the response for an `Exchange`, or call its `fail`."""

    def admit(self, scope: dict[str, Any], /) -> bool:
        """Check a request before its body arrives. Returns whether the body will be read. Raises Problem if the
        request is refused whatever the body, for example without a token, and SignInPending."""


_WILDCARDS: Final = ("0.0.0.0", "::")  # noqa: S104 - compared with, not bound


class WorkerState:
    """State shared by the connections of one worker."""

    def __init__(
        self,
        data: Application,
        management: tuple[Application, tuple[str, int]] | None,
        limits: HttpSettings,
        metrics: WorkerMetrics,
        *,
        node_id: str,
    ) -> None:
        """Create the state for a worker whose application `data` serves the client listener.

        `management` is the application and address of the management listener, if there is one.
        """
        self.limits = limits
        self.metrics = metrics
        self.log = RequestLog(limits)
        self.bodies_bytes = 0
        self.unread = UnreadBudget(limits.answers_bytes_max, spares_last=True)
        self.connections: set[Any] = set()
        """The open `ServerConnection`s."""
        self.shares: Shares[Any] = Shares(self.connections)
        self.tasks: set[asyncio.Task[None]] = set()
        """The requests that still run, although their connection is closed."""
        self._data = data
        self._management = management
        self.fixed = {
            "raftkv-node": node_id,
            "x-content-type-options": "nosniff",
            "content-security-policy": "default-src 'none'; sandbox",
            "cache-control": "no-store",
        }
        """The headers of every response: node, date, and protection in browsers."""
        self.renew_date()

    def renew_date(self) -> None:
        """Set the header `Date`. Call this at least once a second."""
        self.set_header("date", formatdate(usegmt=True))

    def set_header(self, name: str, value: str) -> None:
        """Add a header to every later response; an empty value removes it."""
        if value:
            self.fixed[name] = value
        else:
            self.fixed.pop(name, None)
        self.cached_headers = self.common_headers()

    def application_at(self, server: tuple[Any, ...]) -> Application:
        """The application of the listener that accepted a connection. `server`: the connection's local address."""
        if self._management is None:
            return self._data
        application, (host, port) = self._management
        return application if server[1] == port and host in (server[0], *_WILDCARDS) else self._data

    def common_headers(self, own: Container[str] = ()) -> bytes:
        """Encode the headers of every response, except those that a response sets itself, `own`."""
        lines = [f"{name}: {value}\r\n" for name, value in self.fixed.items() if name not in own]
        return "".join(lines).encode("latin-1")
