"""An acceptor that stops while a connection opens."""

from __future__ import annotations

import asyncio
import socket

import pytest
import uvloop

from raftkv_server.frontend.accepting import Acceptor
from raftkv_server.frontend.listener_settings import ListenerSettings

OPENING_TURNS = 8
"""More turns of the loop than a connection needs to open."""


@pytest.mark.parametrize("turns", range(OPENING_TURNS))
def test_a_protocol_that_got_its_connection_also_learns_of_its_end(turns: int) -> None:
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
