"""An acceptor and the connections that are still opening."""

from __future__ import annotations

import asyncio
import socket

import pytest
import uvloop

from raftkv_server.frontend.accepting import Acceptor
from raftkv_server.frontend.connection_fairness import Activity, Shares
from raftkv_server.frontend.listener_settings import ListenerSettings

OPENING_TURNS = 8
"""More turns of the loop than a connection needs to open."""


@pytest.mark.parametrize("turns", range(OPENING_TURNS))
def test_connection_made_is_always_followed_by_connection_lost(turns: int) -> None:
    """Otherwise it stays among the server's connections, and the server waits for it until its time is up."""
    transports: set[asyncio.BaseTransport] = set()

    class Protocol(asyncio.Protocol):
        def connection_made(self, transport: asyncio.BaseTransport) -> None:
            self.transport = transport
            transports.add(transport)

        def connection_lost(self, _error: Exception | None) -> None:
            transports.remove(self.transport)

    async def run() -> None:
        settings = ListenerSettings(bind="127.0.0.1:0")
        acceptor = Acceptor(settings, lambda _is_stale: Protocol(), transports, lambda: None, handshake_timeout_s=1.0)
        listener = socket.create_server(("127.0.0.1", 0))
        with socket.create_connection(listener.getsockname()):
            acceptor.start(listener)
            for _ in range(turns):
                await asyncio.sleep(0)
            await acceptor.stop()
            assert not acceptor.opening
            assert transports or turns < OPENING_TURNS - 1
            for transport in [*transports]:
                transport.close()
            await asyncio.sleep(0)
            assert not transports

    uvloop.run(run())


@pytest.mark.parametrize(("held", "kept"), [(4, 4), (10, 5)])
def test_connections_in_handshake_count_as_unauthenticated(held: int, kept: int) -> None:
    """Otherwise unfinished TLS handshakes, which need no token, would close the connections of every name."""

    class Connection:
        activity = Activity.IDLE

        def abort(self) -> None:
            connections.remove(self)
            shares.release(self)

    connections = {Connection() for _ in range(held)}
    shares: Shares[Connection] = Shares(connections)
    for each in connections:
        shares.assign(each, "red")

    async def run() -> None:
        acceptor = Acceptor(
            ListenerSettings(bind="127.0.0.1:0", connections_max=10),
            lambda _is_stale: asyncio.Protocol(),
            connections,
            lambda: None,
            handshake_timeout_s=1.0,
            make_room=shares.make_room,
        )
        for _ in range(20):
            acceptor._admit(socket.socket())
        for task, client in acceptor.opening.items():
            task.cancel()
            client.close()

    uvloop.run(run())
    assert len(connections) == kept
