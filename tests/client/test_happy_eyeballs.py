"""A silent address or node delays a call only for a moment, as long as another one accepts."""

from __future__ import annotations

import socket
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from typing import Any

import pytest

from plugins.transport_http_falcon.tests.conftest import run_at
from raftkv_client import Client, Unavailable
from raftkv_client.connections import happy_eyeballs, retry_loop
from raftkv_client.connections.http_codec import Request
from raftkv_client.connections.nodes import Nodes, Overtaken, Rivals
from tests.client.answers import NO_LEADER
from tests.client.asking import ask, ask_from_asyncio, ask_from_uvloop

REFUSING = 1


@pytest.fixture
def silent() -> Iterator[int]:
    """A port that neither accepts nor refuses, like that of a dead machine: its backlog is full."""
    with ExitStack() as stack:
        listener = stack.enter_context(socket.create_server(("127.0.0.1", 0), backlog=0))
        stack.enter_context(socket.create_connection(listener.getsockname()))
        yield listener.getsockname()[1]


@pytest.fixture
def resolve(monkeypatch: pytest.MonkeyPatch) -> Callable[..., None]:
    """Makes every name lead to these ports of this machine."""

    def to(*ports: int) -> None:
        def look_up(*_name: object, flags: int = 0, **_options: object) -> list[Any]:
            if flags & socket.AI_NUMERICHOST:
                raise socket.gaierror
            return [(socket.AF_INET, socket.SOCK_STREAM, 6, "", ("127.0.0.1", port)) for port in ports]

        monkeypatch.setattr(socket, "getaddrinfo", look_up)

    monkeypatch.setattr(happy_eyeballs, "NEXT_S", 0.01)
    return to


@pytest.mark.parametrize("ask", [ask, ask_from_asyncio, ask_from_uvloop])
def test_silent_or_refusing_address_falls_back_to_the_next(
    served: Any, silent: int, resolve: Callable[..., None], ask: Callable[[str], None]
) -> None:
    """The call has days to wait, and spends them on neither a silent address nor one that refuses."""
    resolve(silent, REFUSING, silent, served.port)
    ask(f"http://localhost:{served.port}")
    assert served.store.asked


def ask_from_the_shell(url: str) -> None:
    assert run_at(url, "put", "a", "1", "--timeout", "1e6").returncode == 0


@pytest.mark.parametrize("ask", [ask, ask_from_asyncio, ask_from_uvloop, ask_from_the_shell])
def test_dead_hosts_do_not_delay_a_write_until_their_timeout(
    served: Any, db: Client, silent: int, monkeypatch: pytest.MonkeyPatch, ask: Callable[[str], None]
) -> None:
    """Each has days to answer, yet the living node gets the write, once."""
    monkeypatch.setattr(retry_loop, "ATTEMPT_S", 1e6)
    ask(",".join(f"127.0.0.1:{port}" for port in (silent, silent, REFUSING, served.port)))
    assert [entry.version for entry in db.range()] == [1]


def test_slow_connecting_node_eventually_gets_the_request() -> None:
    """It gets more time against a node that refuses the request, and all its time against one that hangs."""
    nodes = Nodes("far:1,near:1", None, None, None)
    far, near = nodes.all
    steps: Any = retry_loop.attempts(nodes, retry_loop.Call(Request("GET", "/"), bool, timeout=60), 0.0)
    first = next(steps)[3]
    assert steps.throw(Overtaken(near))[0] is near
    assert isinstance(steps.send(NO_LEADER), retry_loop.Pause)
    assert next(steps)[::3] == (far, Rivals(nodes.all, 2 * first.after_s))
    steps.throw(Overtaken(near))
    steps.throw(TimeoutError())
    assert next(steps)[3].nodes == [far]


def test_a_new_client_tries_every_node_before_it_gives_up(served: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """The first may take long to fail, for example in a TLS handshake."""
    monkeypatch.setattr("raftkv_client.connections.retry_rules.REFUSED_S", 0.0)
    ask(f"127.0.0.1:{REFUSING},127.0.0.1:{served.port}")
    assert served.store.asked


def test_connect_timeout_is_named_in_the_error(silent: int, resolve: Callable[..., None]) -> None:
    """The write was certainly not applied."""
    resolve(silent, REFUSING)
    with pytest.raises(Unavailable, match="timed out"):
        Client("http://localhost:1").put("a", "1", timeout=0.05)


def test_the_error_says_that_all_addresses_refused(
    resolve: Callable[..., None], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The call does not wait for its timeout."""
    monkeypatch.setattr("raftkv_client.connections.retry_rules.REFUSED_S", 0.0)
    resolve(REFUSING, REFUSING)
    with pytest.raises(Unavailable, match="refused"):
        ask("http://localhost:1")
