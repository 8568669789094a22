"""Wraps a server library that is built on asyncio's protocols, such as aiohttp, and secures its connections."""

from __future__ import annotations

import asyncio
from abc import abstractmethod
from collections.abc import Callable
from math import inf
from typing import Any

from raftkv_core.errors import NotApplied
from raftkv_server._util.pause_detector import DISTRUST_S, PauseDetector
from raftkv_server.auth import LimitedStore, subject_of
from raftkv_server.frontend.connection_fairness import Activity
from raftkv_server.frontend.secured_transport import SecuredTransport

__all__ = ["ProtocolTransport"]


class ProtocolTransport(SecuredTransport):
    """Base class of a transport around a server library. It has no `store`: each request calls `store_for`."""

    @abstractmethod
    async def open_server(self) -> Callable[[], asyncio.BaseProtocol]:
        """Set up the library without a socket or TLS, and return the factory that `loop.create_server` would take."""

    @abstractmethod
    async def close_server(self, deadline_s: float) -> None:
        """End watches and finish running requests, within `deadline_s`. Remaining connections are then aborted."""

    async def store_for(self, connection: asyncio.BaseTransport | None, token: bytes = b"") -> LimitedStore:
        """Authenticate one request, and return a store that enforces the caller's permissions and rate limits.

        `connection` is the argument of the protocol's `connection_made`. Without a `token`, the client's certificate
        counts. Raises RequestError, for a bad credential with the code `unauthorized`.
        """
        self.figures["requests_total"] += 1
        client = self._by_transport.get(connection)
        if client is None:
            raise NotApplied("the connection is closed, or is not an asyncio transport of this listener")
        if asyncio.get_running_loop().time() < client.stale_until:
            raise PauseDetector.refusal()
        store = await self._authenticate_client(client, token)
        client.deadline = inf
        store.begin_request()
        return store

    async def start(self) -> None:
        self._by_transport: dict[object, _Connection] = {}
        factory = await self.open_server()
        await self._start_accepting(lambda is_stale: _Connection(self, factory(), is_stale), protocol_refuses=False)

    async def stop(self, deadline_s: float) -> None:
        await self._acceptor.stop()
        try:
            await self.close_server(deadline_s)
        finally:
            for client in [*self._clients]:
                client.abort()
            for task in self._tasks:
                task.cancel()
            await self._access.close()

    def _register(self, client: _Connection) -> None:
        self._clients.add(client)
        self._by_transport[client.transport] = client
        self.figures["connections"] = len(self._clients)

    def _forget(self, client: _Connection) -> None:
        super()._forget(client)
        self._by_transport.pop(client.transport, None)
        self.figures["connections"] = len(self._clients)


class _Connection:
    """Tracks one connection, and forwards the event loop's calls to the library's protocol."""

    activity = Activity.READING  # only the library knows better

    def __init__(self, owner: ProtocolTransport, protocol: asyncio.BaseProtocol, is_stale: bool) -> None:
        self._owner = owner
        self._protocol = protocol
        now = asyncio.get_running_loop().time()
        self.stale_until = now + DISTRUST_S if is_stale else -inf
        self.deadline = now + owner.settings.keepalive_s
        """For the first authenticated request. After it, the library's timeouts apply."""

    def __getattr__(self, name: str) -> Any:
        return getattr(self._protocol, name)

    def connection_made(self, transport: asyncio.Transport) -> None:
        self.transport = transport
        self._socket = transport.get_extra_info("socket")
        self.subject = subject_of(transport.get_extra_info("peercert"))
        self.address = (transport.get_extra_info("peername") or ("",))[0]
        self._owner._register(self)
        self._protocol.connection_made(transport)

    def connection_lost(self, error: Exception | None) -> None:
        self._owner._forget(self)
        self._protocol.connection_lost(error)

    def check_deadline(self, now: float) -> None:
        if self.transport.is_closing():  # the client may never read the rest, or finish the TLS shutdown
            self.deadline = min(self.deadline, now + self._owner.settings.write_timeout_s)
        is_lost = self._socket is None or self._socket.fileno() < 0  # `set_protocol` bypasses our `connection_lost`
        if is_lost or self.deadline < now:
            self.abort()

    def abort(self) -> None:
        self.transport.abort()
        self._owner._forget(self)
