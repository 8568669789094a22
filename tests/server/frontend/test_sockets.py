"""Where a transport listens, and the limit of open files."""

from __future__ import annotations

import resource
import socket

import pytest

from raftkv_core.errors import ConfigError
from raftkv_server.frontend.sockets import allow_files, listen


@pytest.mark.parametrize(
    ("soft", "hard", "connections", "fitting", "raised"),
    [
        (1024, 4096, 1_000, 1_000, 1_128),
        (1024, 4096, 500, 500, None),
        (256, 512, 1_000, 384, 512),
        (100, 100, 1_000, 1, None),
        (resource.RLIM_INFINITY, resource.RLIM_INFINITY, 1_000, 1_000, None),
    ],
)
def test_connection_limit_stays_below_the_open_file_limit(
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    soft: int,
    hard: int,
    connections: int,
    fitting: int,
    raised: int | None,
) -> None:
    """The limit is raised as far as allowed. If that is too little, fewer connections are allowed, with a warning."""
    limits = [soft, hard]
    monkeypatch.setattr(resource, "getrlimit", lambda _: tuple(limits))
    monkeypatch.setattr(resource, "setrlimit", lambda _, new: limits.__setitem__(slice(None), new))
    assert allow_files(connections) == fitting
    assert limits[0] == (soft if raised is None else raised)
    assert ("connections_max lowered" in caplog.text) == (fitting < connections)


def test_sockets_of_one_transport_share_a_port_but_a_second_transport_is_refused() -> None:
    """One transport's sockets share a port. Another transport on that port is refused, with the reason."""
    sockets = listen("transport.lines.bind", "127.0.0.1:0", 3)
    try:
        (port,) = {each.getsockname()[1] for each in sockets}
        with pytest.raises(ConfigError, match=rf"transport.lines.bind = '127.0.0.1:{port}': .* another port"):
            listen("transport.lines.bind", f"127.0.0.1:{port}", 3)
    finally:
        for each in sockets:
            each.close()


@pytest.mark.parametrize("count", [1, 3])
def test_binding_a_port_opens_no_temporary_listening_socket(monkeypatch: pytest.MonkeyPatch, count: int) -> None:
    """Closing a listening socket would reset the clients that connect while a node starts."""
    listening = []
    original = socket.socket.listen

    def record(self: socket.socket, backlog: int) -> None:
        listening.append(self)
        original(self, backlog)

    monkeypatch.setattr(socket.socket, "listen", record)
    sockets = listen("transport.lines.bind", "127.0.0.1:0", count)
    for each in sockets:
        each.close()
    assert listening == sockets
