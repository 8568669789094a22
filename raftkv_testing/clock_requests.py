"""Requests that the nodes of a `LocalCluster` advance their lease clock. `adjustable_node.py` serves them."""

from __future__ import annotations

import socket
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Final

__all__ = ["DONE", "NOT_LEADER", "PORT_FILE", "advance"]

PORT_FILE: Final = "clock.port"
DONE: Final = "done"
NOT_LEADER: Final = "no node is the leader, so the clock cannot advance"
_TIMEOUT_S: Final = 60.0


def advance(data_directories: Iterable[str], milliseconds: str, *held_leases: str) -> str:
    """Have the leader among these nodes advance the clock, and renew `held_leases`. Returns an error text, or ""."""
    request = f"{milliseconds} {' '.join(held_leases)}\n".encode()
    for directory in data_directories:
        # A node that is down has no listener.
        with suppress(FileNotFoundError, ConnectionRefusedError):
            address = ("127.0.0.1", int(Path(directory, PORT_FILE).read_text()))
            with socket.create_connection(address, _TIMEOUT_S) as connection, connection.makefile() as responses:
                connection.sendall(request)
                response = responses.read()
            if response == DONE:
                return ""
            if response != NOT_LEADER:
                return response or "the leader has failed while the clock advanced"
    return NOT_LEADER
