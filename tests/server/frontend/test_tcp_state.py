"""What the kernel tells about a connection."""

from __future__ import annotations

import socket
import time

from raftkv_server.frontend.tcp_state import silent_s


def test_accept_delay_is_measured_from_connection_time() -> None:
    """Later data does not make the requests before it look fresh."""
    began = time.monotonic()
    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        socket.create_connection(listener.getsockname()) as client,
    ):
        time.sleep(0.1)
        client.sendall(b"later")
        with listener.accept()[0] as accepted:
            assert 0.08 <= silent_s(accepted) <= time.monotonic() - began + 0.02
