"""Assigns the clients' listening sockets to workers, as gunicorn's master starts and stops them.

A socket without a worker must be closed: the kernel would still assign connections to it, and nothing would accept
them.
"""

from __future__ import annotations

import socket
from collections.abc import Sequence
from contextlib import ExitStack
from typing import Any

from raftkv_server.frontend import connections
from raftkv_transport_http_falcon.plugin import HttpSettings

__all__ = ["adjust", "choose", "listen"]


def listen(settings: HttpSettings) -> list[socket.socket]:
    """Open one client socket for each worker, and one for the management listener, if there is one.

    Raises ConfigError if an address is in use, or does not belong to this machine.
    """
    with ExitStack() as undo:
        clients = connections.listen("transport.http.bind", settings.bind, settings.worker_count)
        for each in clients:
            undo.enter_context(each)
        management = settings.management_bind
        others = connections.listen("transport.http.management_bind", management) if management else []
        undo.pop_all()
    return clients + others


def adjust(clients: list[Any], count: int, taken: Sequence[Any]) -> None:
    """Open or close sockets until `clients` has `count`. The remaining workers' sockets, `taken`, stay open."""
    while len(clients) > count:
        free = choose(clients, taken)
        clients.remove(free)
        free.close()
    while len(clients) < count:
        clients.append(connections.listen_again(clients[0]))


def choose(clients: Sequence[Any], taken: Sequence[Any]) -> Any:
    """Return the listening socket that the fewest workers use. `taken` lists the sockets of all workers."""
    return min(clients, key=taken.count)
