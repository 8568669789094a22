"""A host name with several addresses works as long as one of them does."""

from __future__ import annotations

import socket
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from typing import Any

import pytest

from raftkv_client import Client, Unavailable, addresses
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


@pytest.mark.parametrize(("is_silent", "why"), [(True, "timed out"), (False, "refused")])
def test_the_error_says_why_no_address_worked(
    silent: int, resolve: Callable[..., None], is_silent: bool, why: str
) -> None:
    """The write was certainly not applied."""
    resolve(silent if is_silent else REFUSING, REFUSING)
    with pytest.raises(Unavailable, match=why):
        Client("http://localhost:1").put("a", "1", timeout=0.05)
