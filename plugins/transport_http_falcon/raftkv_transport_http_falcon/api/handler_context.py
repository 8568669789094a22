"""State shared by the handlers of one worker."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from raftkv_core.config import Config
from raftkv_core.interfaces.transport import Store
from raftkv_server.auth import Authenticator
from raftkv_server.frontend.requests import RenewalWindow
from raftkv_transport_http_falcon.api.route_decorators import Operation
from raftkv_transport_http_falcon.metrics import Counters
from raftkv_transport_http_falcon.plugin import HttpSettings

__all__ = ["Resource", "Service"]


@dataclass
class Service:
    """Configuration, metrics and store connection shared by all request handlers of a worker."""

    config: Config
    settings: HttpSettings
    counters: Counters
    node: Store = field(init=False)
    """The store without any checks, for health checks and plugins; set when the application starts.

    Handlers use `req.store`, which is limited to the caller's permissions.
    """
    authenticator: Authenticator = field(init=False)
    """The authenticator of the client listener."""
    has_middleware: bool = False
    """Whether the client listener has middleware; set when the application starts."""
    paths: dict[str, dict[str, Mapping[str, Operation]]] = field(default_factory=dict)
    """The operations that are served, by listener, path and method. The routers fill it."""
    renewal_window: RenewalWindow | None = field(default_factory=RenewalWindow)
    """Where lease renewals wait for each other; None if they never wait."""


class Resource:
    """Base class of route handlers, with one responder per HTTP method, such as `on_get(req, resp)`."""

    def __init__(self, service: Service) -> None:
        self._service = service
