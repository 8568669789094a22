"""State shared by the handlers of one worker."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

from raftkv_core.config import Config
from raftkv_core.errors import OutcomeUnknown, RequestError
from raftkv_core.interfaces.transport import Store
from raftkv_core.values import Outcome, carried_out
from raftkv_transport_http_falcon.api.description import Operation
from raftkv_transport_http_falcon.api.gate import Gate
from raftkv_transport_http_falcon.metrics import Counters
from raftkv_transport_http_falcon.plugin import HttpSettings
from raftkv_transport_http_falcon.problems import Problem, from_error

__all__ = ["Resource", "Service"]


@dataclass
class Service:
    """The worker's shared state, for both listeners."""

    config: Config
    settings: HttpSettings
    counters: Counters
    store: Store = field(init=False)
    """Set when the application starts."""
    gate: Gate = field(init=False)
    """The access rules of the clients' listener."""
    paths: dict[str, dict[str, Mapping[str, Operation]]] = field(default_factory=dict)
    """The operations that are served, by listener, path and method. The routers fill it."""

    async def propose(self, command: bytes, **options: Any) -> Outcome:
        """Apply a client's command and return its outcome. `options`: those of `Store.propose`. Raises
        RequestError."""
        outcome = await self.store.propose(command, **options)
        if not outcome.status:
            return outcome
        try:
            return carried_out(outcome)
        except OutcomeUnknown as error:
            raise await self._turn_passed(error) from None

    async def _turn_passed(self, error: OutcomeUnknown) -> Problem:
        """Add how long the store remembers names: it tells the client whether an earlier attempt can have been
        applied."""
        problem = from_error(error)
        with suppress(RequestError):  # without it, the client treats the outcome as unknown
            settings = (await self.store.status())["settings"]
            problem.members["remembered_s"] = settings["dedupe_ttl_ms"] // 1_000
        return problem


class Resource:
    """Answers the requests of a path, with one method for each HTTP method, such as `on_get(req, resp)`."""

    def __init__(self, service: Service) -> None:
        self._service = service
