"""State shared by the connections of one worker: limits, counters, applications, and the headers of every answer."""

from __future__ import annotations

from collections.abc import Container, Coroutine
from typing import Any, Final, Protocol

from uvicorn.server import ServerState

from raftkv_server.frontend.connections import UnreadBudget
from raftkv_transport_http_falcon.metrics import WorkerMetrics
from raftkv_transport_http_falcon.plugin import HttpSettings

__all__ = ["WorkerState"]


class Application(Protocol):
    """Answers the requests of a listener."""

    def __call__(self, exchange: Any, /) -> Coroutine[Any, Any, None]:
        """Answer an `Exchange`, or call its `fail`."""

    def admit(self, scope: dict[str, Any], /) -> bool:
        """Check a request before its body arrives. Returns whether the body will be read. Raises Problem if the
        request is refused whatever the body, for example without a token."""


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
        """`management`: the application of the management listener, and its address."""
        self.limits = limits
        self.metrics = metrics
        self.bodies_bytes = 0
        self.unread = UnreadBudget(limits.answers_bytes_max, spares_last=True)
        self.server_state = ServerState()
        self._data = data
        self._management = management
        self.fixed = {
            "raftkv-node": node_id,
            "x-content-type-options": "nosniff",
            "content-security-policy": "default-src 'none'; sandbox",
            "cache-control": "no-store",
        }
        self.uvicorn_headers: list[tuple[bytes, bytes]] | None = None
        """The uvicorn headers that are in `cached_headers`. uvicorn replaces its list once a second."""
        self.cached_headers = b""
        """Cached `common_headers()`, valid while `uvicorn_headers` is still uvicorn's list."""

    def application_at(self, server: tuple[Any, ...]) -> Application:
        """The application of the listener that accepted a connection. `server`: the connection's local address."""
        if self._management is None:
            return self._data
        application, (host, port) = self._management
        return application if server[1] == port and host in (server[0], *_WILDCARDS) else self._data

    def common_headers(self, own: Container[str] = ()) -> bytes:
        """The headers of every response: node, date, and protection in browsers. `own`: names that the response sets
        itself."""
        self.uvicorn_headers = self.server_state.default_headers
        lines = {name.decode(): value.decode("latin-1") for name, value in self.uvicorn_headers} | self.fixed
        encoded = {name: f"{name}: {value}\r\n".encode("latin-1") for name, value in lines.items()}
        self.cached_headers = b"".join(encoded.values())
        return b"".join(line for name, line in encoded.items() if name not in own)
