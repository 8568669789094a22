"""The common part of `StreamTransport` and `ProtocolTransport`: TLS, authentication, connection limits, metrics."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from socket import socket
from typing import Any, ClassVar, Final

from raftkv_core.errors import RequestError
from raftkv_core.interfaces.transport import InProcessTransport, Store
from raftkv_server.auth import Access, LimitedStore, SignInPending
from raftkv_server.frontend.accepting import Acceptor
from raftkv_server.frontend.connection_fairness import Shares
from raftkv_server.frontend.settings import ServingSettings
from raftkv_server.frontend.shared_metrics import SharedMetrics
from raftkv_server.frontend.sockets import listen

__all__ = ["SecuredTransport"]

CHECK_INTERVAL_S: Final = 1.0
"""Maximum time between checks of the deadlines."""
REPORT_INTERVAL_S: Final = 1.0
"""Time between reports of the metrics to the node."""


class SecuredTransport(InProcessTransport):
    """Enforces `ServingSettings`. A client has `subject`, `address`, `check_deadline`, and what `Shares` needs."""

    enforces_security: ClassVar[bool] = True

    listener: socket | None = None
    """The socket to listen on; a worker sets it before `start`."""

    def __init__(self, store: Store, settings: Any) -> None:
        self.__store = store
        self.settings: ServingSettings = settings
        self.figures = SharedMetrics(settings.figures())
        self._access = Access(store)
        self._authenticator = self._access.door(token_file=settings.token_file, names=settings.access == "names")
        self._clients: set[Any] = set()
        self._shares: Shares[Any] = Shares(self._clients)
        self._tasks: list[asyncio.Task[None]] = []

    async def _start_accepting(self, connect: Callable[[bool], Any], *, protocol_refuses: bool) -> None:
        """Listen, load the users if needed, and start the acceptor and the background tasks. See `Acceptor`."""
        settings = self.settings
        loop = asyncio.get_running_loop()
        self._acceptor = Acceptor(
            settings,
            connect,
            self._clients,
            self.figures.count_refused,
            handshake_timeout_s=settings.request_timeout_s,
            protocol_refuses=protocol_refuses,
            make_room=self._shares.make_room,
            count_refused_handshake=self.figures.count_refused_handshake,
        )
        if self.listener is None:
            (self.listener,) = listen(f"transport.{settings.transport}.bind", settings.bind)

        self._connections_max = self._acceptor.connections_max
        self.figures["connections"] = 0
        if not self._authenticator.is_open:
            await self._access.start()

        self._acceptor.start(self.listener)
        self._tasks = [loop.create_task(self._check_deadlines()), loop.create_task(self._report_metrics())]

    async def _authenticate_client(self, client: Any, token: bytes) -> LimitedStore:
        """Return the caller's store, waiting for any sign-in, and count the connection for that user."""
        while True:
            try:
                store = self._authenticator.enter(token, client.subject, client.address)
                break
            except SignInPending as pending:
                await pending.wait()
        if client in self._clients:
            self._shares.assign(client, store.share)
        return store

    def _forget(self, client: Any) -> None:
        self._clients.discard(client)
        self._shares.release(client)

    async def _check_deadlines(self) -> None:
        """Close connections at their deadlines, with one timer for all: one each would cost more than a request."""
        settings = self.settings
        loop = asyncio.get_running_loop()
        shortest = min(settings.keepalive_s, settings.request_timeout_s, settings.write_timeout_s)
        while True:
            await asyncio.sleep(min(CHECK_INTERVAL_S, shortest / 4))
            now = loop.time()
            for client in [*self._clients]:
                client.check_deadline(now)

    async def _report_metrics(self) -> None:
        while self.figures.is_reporter:
            with suppress(RequestError):  # the node is down
                await self.__store.tell_figures(self.settings.transport, self.figures.totals())
            await asyncio.sleep(REPORT_INTERVAL_S)
