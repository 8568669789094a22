"""A host name with several addresses works as long as one of them does."""

from __future__ import annotations

import socket
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from typing import Any

import pytest

from raftkv_client import Client, Unavailable, addresses, attempts
from tests.client.test_diagnosis import ask, ask_from_asyncio, ask_from_uvloop

pytestmark = pytest.mark.http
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

    monkeypatch.setattr(addresses, "NEXT_S", 0.01)
    return to


@pytest.mark.parametrize("ask", [ask, ask_from_asyncio, ask_from_uvloop])
def test_the_next_address_is_tried_in_time(
    served: Any, silent: int, resolve: Callable[..., None], ask: Callable[[str], None]
) -> None:
    """The call has days to wait, and spends them on neither a silent address nor one that refuses."""
    resolve(silent, REFUSING, silent, served.port)
    ask(f"http://localhost:{served.port}")
    assert served.store.asked


def test_the_error_says_that_an_address_was_silent(silent: int, resolve: Callable[..., None]) -> None:
    """The write was certainly not applied."""
    resolve(silent, REFUSING)
    with pytest.raises(Unavailable, match="timed out"):
        Client("http://localhost:1").put("a", "1", timeout=0.05)


def test_the_error_says_that_all_addresses_refused(
    resolve: Callable[..., None], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The call does not wait for its timeout."""
    monkeypatch.setattr(attempts, "REFUSED_S", 0.0)
    resolve(REFUSING, REFUSING)
    with pytest.raises(Unavailable, match="refused"):
        ask("http://localhost:1")
