"""The transport contract, part three: many clients, broken clients, and malformed input."""

from __future__ import annotations

import random
import socket
import struct
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from functools import partial
from typing import Any, Final

import pytest

from raftkv_core.errors import InvalidRequest, RequestError
from raftkv_core.limits import LARGE_VALUE_BYTES_MAX, LONG_KEY_BYTES_MAX, VALUE_BYTES_MAX
from raftkv_testing.transport.kit import Served, TransportKit, eventually
from raftkv_testing.transport.sockets import end_sending, recorded
from raftkv_testing.transport_client import DEADLINE_S, Client

__all__ = ["ConnectionsContract"]

CLIENTS: Final = 8
IDLE: Final = 200
FAR_TOO_LARGE: Final = 16 << 20

RUBBISH: Final = {
    "nothing": b"",
    "zeros": bytes(10_000),
    "ones": b"\xff" * 10_000,
    "a length of 2^32 - 1": struct.pack(">I", 0xFFFFFFFF) + bytes(100),
    "line ends": b"\r\n" * 1_000,
    "a line without an end": b"a" * 100_000,
    "HTTP": b"GET / HTTP/1.1\r\nHost: nobody\r\n\r\n",
    "TLS": b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03" + bytes(500),
    "msgpack, very deep": b"\x91" * 50_000,
    "msgpack, a map of 2^32 - 1": b"\xdf\xff\xff\xff\xff" + bytes(100),
    "chance": random.Random(1).randbytes(50_000),  # noqa: S311 - no secret
}


class ConnectionsContract(TransportKit):
    """One connection does not affect others."""

    def test_answers_are_not_mixed(self, served: Served) -> None:
        """Many connections have requests in progress; each gets its own response, in any order."""
        keys = [b"mixed-%d" % number for number in range(CLIENTS)]
        for key in keys:
            served.put(key, b"value of " + key)

        clients = [served.client() for _ in keys]
        for client in clients:
            client.get(b"connected")

        reads = self._at_once(served, [partial(client.get, key) for client, key in zip(clients, keys, strict=True)])
        values = [got.value for got in reads]
        assert values == [b"value of " + key for key in keys], f"each read must get its own response: {values}"
        writes = self._at_once(
            served, [partial(client.put, key, b"new") for client, key in zip(clients, keys, strict=True)]
        )
        made = served.call(lambda: [self.told(served.store.record(key).mod_revision) for key in keys])  # type: ignore[union-attr]
        assert writes == made, f"each write must get its own response: reported {writes}, applied {made}"

    def _at_once(self, served: Served, requests: Sequence[Callable[[], Any]]) -> list[Any]:
        """Send all requests while the store blocks them, then complete them in reverse order."""
        served.call(served.store.hold)
        with ThreadPoolExecutor(len(requests)) as pool:
            try:
                futures = [pool.submit(request) for request in requests]
                what = (
                    f"{len(requests)} connections' requests under way at once: one must not wait for another, which"
                )
                eventually(lambda: len(served.store.held) == len(requests), what)
            finally:
                served.call(lambda: served.store.release(reverse=True))
            return [future.result(DEADLINE_S) for future in futures]

    def test_a_client_that_goes_away_in_the_middle(self, served: Served) -> None:
        """An incomplete request is not proposed and affects no other client, wherever it is cut off and however
        the connection ends.
        """
        request = served.put_on_the_wire()
        for cut in range(0, len(request), max(1, len(request) // 25)):
            for abruptly in (False, True):
                with served.connect() as connection:
                    served.replay(connection, request[:cut])
                    if abruptly:
                        connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        served.assert_proposed(0, "half a request must not be carried out")
        served.assert_goes_on("half requests")

    @pytest.mark.parametrize("when", ["at once", "while it is under way"])
    def test_what_was_sent_whole_is_proposed_once(self, served: Served, when: str) -> None:
        """If a client sends a complete request and does not wait for the response, the command is still proposed
        once; with `drops_abandoned`, at most once.
        """
        request = served.put_on_the_wire()
        if when != "at once":
            served.call(served.store.hold)

        with served.connect() as connection:
            served.replay(connection, request)
            if when != "at once":
                eventually(
                    lambda: served.store.held,
                    "set `has_handshake` if the protocol has one; a request that was sent whole must be carried out, "
                    "which",
                )

        served.call(served.store.release)
        if when == "at once" and self.drops_abandoned:
            served.client().get(b"k")
            assert len(served.store.commands) <= 1, "a complete request must cause at most one command"
            return

        eventually(lambda: served.store.commands, "a request that was sent whole must be carried out, which")
        served.assert_proposed(1, "a request that was sent whole is one command")
        served.assert_goes_on("a client that did not wait")

    @pytest.mark.parametrize("name", RUBBISH)
    def test_rubbish_is_survived(self, served: Served, name: str) -> None:
        """Malformed bytes close at most their own connection, and nothing is proposed."""
        for _twice in range(2):
            with served.connect() as connection, suppress(ConnectionError):
                connection.sendall(RUBBISH[name])
                end_sending(connection)
        served.assert_proposed(0, "what is no request must not be carried out")
        served.assert_goes_on(f"rubbish ({name})")

    def test_damaged_requests_are_survived(self, served: Served) -> None:
        """The server keeps running when single bytes of a request are corrupted, whatever the request then means."""
        request, chance = served.put_on_the_wire(), random.Random(2)  # noqa: S311 - no secret
        for _ in range(100):
            damaged = bytearray(request)
            damaged[chance.randrange(len(damaged))] = chance.randrange(256)
            with served.connect() as connection, suppress(ConnectionError):
                connection.sendall(damaged)
                end_sending(connection)
        served.assert_goes_on("damaged requests")

    def test_idle_connections_keep_nobody_out(self, served: Served) -> None:
        """While many connections are silent or stop within a request, others are served, and afterwards too."""
        request = served.put_on_the_wire()
        with ExitStack() as stack:
            for number in range(IDLE):
                connection = stack.enter_context(served.connect())
                if number % 2:
                    connection.sendall(request[: len(request) // 2])
            served.assert_goes_on(f"{IDLE} idle connections were opened")
        served.assert_goes_on(f"{IDLE} idle connections were closed")

    def test_a_client_that_never_reads(self, served: Served) -> None:
        """A client that does not read its responses does not hold up others."""
        served.put(b"large", bytes(VALUE_BYTES_MAX))
        with recorded(served.address) as wire, closing(served.client(address=wire.address)) as client:
            assert client.get(b"large").value == bytes(VALUE_BYTES_MAX)
        with served.connect() as connection:
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4_096)
            connection.settimeout(0.1)
            with suppress(OSError):  # the server may stop reading requests
                for _ in range(16):
                    connection.sendall(wire.sent)
            served.assert_goes_on("a client that reads nothing")

    @pytest.mark.parametrize(
        ("key", "value"),
        [(b"", b"v"), (b"k" * (LONG_KEY_BYTES_MAX + 1), b"v"), (b"k", bytes(LARGE_VALUE_BYTES_MAX + 1))],
        ids=["empty key", "key too long", "value too large"],
    )
    def test_a_put_beyond_the_limits_is_refused(self, served: Served, key: bytes, value: bytes) -> None:
        """A put with an invalid key or an oversized value gets an explanatory error, and nothing is proposed."""
        error = self._refusal(served.client(), key, value)
        assert isinstance(error, InvalidRequest), f"an oversized request must raise InvalidRequest, not {error!r}"
        assert str(error).strip(), "a refusal must say what is wrong"
        served.assert_proposed(0, "a put beyond the limits must not be proposed")
        served.assert_goes_on("a put beyond the limits")

    def test_a_put_far_beyond_the_limits_is_refused(self, served: Served) -> None:
        """A hugely oversized put is not proposed. The server may close the connection instead of reading it all."""
        self._refusal(served.client(), b"k", bytes(FAR_TOO_LARGE))
        served.assert_proposed(0, "a put beyond the limits must not be proposed")
        served.assert_goes_on("a put far beyond the limits")

    def _refusal(self, client: Client, key: bytes, value: bytes) -> Exception:
        try:
            client.put(key, value)
        except (RequestError, OSError) as error:
            return error
        raise AssertionError(f"a key of {len(key)} and a value of {len(value)} bytes must be refused, not accepted")
