"""The transport contract, part six: limits of one process, if users can configure them."""

from __future__ import annotations

from contextlib import closing, suppress
from pathlib import Path
from typing import Final

import pytest

from raftkv_core.errors import RequestError
from raftkv_testing.transport.kit import Served, TransportKit, eventually, needs
from raftkv_testing.transport.sockets import has_ended, memory_bytes, recorded
from raftkv_testing.transport_client import Client

__all__ = ["LimitsContract"]

CONNECTIONS: Final = 4
IDLE_S: Final = 0.5
ENDLESS_BYTES: Final = 64 << 20


class LimitsContract(TransportKit):
    """Tests of connection and request limits, for transports whose limits are configurable."""

    @needs("limits")
    def test_no_more_connections_than_allowed(self, tmp_path: Path) -> None:
        """A client beyond the connection limit is refused, and is served once another disconnects."""
        with self.serving(tmp_path, **self.limit(connections=CONNECTIONS)) as served:
            # The connection that found the transport started may still hold a connection slot.
            clients = [eventually(lambda: _served_client(served), "an allowed client") for _ in range(CONNECTIONS)]
            assert not _is_served(served), f"{CONNECTIONS} connections are allowed; one more was served"
            clients[0].close()
            eventually(lambda: _is_served(served), "a place that became free is given to the next, which")

    @needs("limits")
    @pytest.mark.parametrize("part", [0.0, 0.5], ids=["nothing", "half a request"])
    def test_who_says_no_more_is_hung_up_on(self, served: Served, tmp_path: Path, part: float) -> None:
        """The server closes connections that send no complete request."""
        request = served.put_on_the_wire()  # under the short limit, a slow machine could not complete this one
        with (
            self.serving(tmp_path, **self.limit(seconds=IDLE_S)) as impatient,
            impatient.connect() as connection,
            suppress(ConnectionError),
        ):
            connection.sendall(request[: int(len(request) * part)])
            try:
                while connection.recv(65_536):
                    pass
            except TimeoutError:
                raise AssertionError(f"a client that is silent for {IDLE_S} s must be disconnected") from None

    @needs("limits")
    def test_no_request_is_endless(self, served: Served) -> None:
        """The server closes the connection of a request that does not end. It may first close only its own side."""
        request = served.put_on_the_wire()
        with served.connect() as connection, suppress(ConnectionError):
            connection.sendall(request[: len(request) // 2] + b"a" * ENDLESS_BYTES)
            assert has_ended(connection), (
                f"request size must be limited: {ENDLESS_BYTES} bytes were accepted in one request"
            )
        served.assert_goes_on("an endless request")

    @needs("limits")
    def test_no_value_of_any_length_is_held(self, served: Served) -> None:
        """A request that announces a huge value is refused at once, or its bytes are dropped as they arrive."""
        # Any error will do: a refusal, a closed connection, or a length that the client cannot encode.
        with recorded(served.address) as wire, closing(served.client(address=wire.address)) as client:  # noqa: SIM117
            with suppress(Exception):
                client.put(b"huge", b"v" * ENDLESS_BYTES)
        unfinished = memoryview(wire.sent)[: ENDLESS_BYTES * 7 // 8]
        served.assert_goes_on("a huge value")
        before = memory_bytes(served.host.pids())
        with served.connect() as connection, suppress(ConnectionError, TimeoutError):
            connection.sendall(unfinished)
            grown = memory_bytes(served.host.pids()) - before
            assert grown < ENDLESS_BYTES // 2, (
                f"a value of any length must not be read into memory: the server holds {grown >> 20} MiB of one."
                " Check the announced length before reading"
            )


def _is_served(served: Served) -> bool:
    """Return whether a new client is served."""
    client = _served_client(served)
    if client:
        client.close()
    return client is not None


def _served_client(served: Served) -> Client | None:
    """Return a new client that has been served; None if it was refused."""
    try:
        client = served.client()
        client.put(b"k", b"v")
    except (RequestError, OSError):
        return None
    return client
