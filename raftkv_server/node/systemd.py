"""Notifies systemd that the node has started, once it serves requests or is only waiting for its peers."""

from __future__ import annotations

import asyncio
import os
import resource
import socket
import time
from collections.abc import Sequence
from contextlib import suppress
from threading import Thread
from typing import Any, Final

from raftkv_core.addresses import Address
from raftkv_core.config import Config
from raftkv_core.errors import RequestError
from raftkv_core.registry import Registry
from raftkv_server.ipc.calls import StatusCall
from raftkv_server.ipc.client import NodeClient
from raftkv_server.process.address_wait import bind_error, bound
from raftkv_server.process.datadir import Layout
from raftkv_server.process.systemd import NOTIFY_SOCKET, notify

__all__ = ["report_start"]

_PATIENCE_S: Final = 90
"""How long a start may make no progress."""
_PEERS_S: Final = 5.0
"""A node that responds but makes no progress for this long is assumed to be waiting for its peers."""
_POLL_INTERVAL_S: Final = 0.2


def report_start(config: Config, registry: Registry) -> None:
    """Report startup progress and readiness to systemd.

    Call it before the transports listen. It uses a thread, as opening a large store blocks the event loop.
    """
    if os.environ.get(NOTIFY_SOCKET):
        listeners = [each.address for each in bound(config, registry) if each.transport and each.address.port > 0]
        # a port in use belongs to another program, or means that only the node process has restarted
        if not any(map(bind_error, listeners)):
            Thread(target=asyncio.run, args=(_report(config, listeners),), name="systemd", daemon=True).start()


async def _report(config: Config, listeners: Sequence[Address]) -> None:
    """Notify systemd once the node serves, and extend its timeout for as long as the node makes progress."""
    client = NodeClient(Layout(config.node.data_dir).node_socket, config.node.id, pending_max=1)
    await client.start(wait_s=0.0)
    last = None
    advanced_at = time.monotonic()
    while True:
        status: dict[str, Any] = {}
        with suppress(RequestError):  # it does not listen yet
            status = await client.call(StatusCall(), _PEERS_S)

        # Until the node responds, its disk reads and CPU time indicate progress.
        usage = resource.getrusage(resource.RUSAGE_SELF)
        progress = status.get("applied_index", (usage.ru_inblock, int(usage.ru_utime)))
        if progress != last:
            last = progress
            advanced_at = time.monotonic()
            notify(f"EXTEND_TIMEOUT_USEC={_PATIENCE_S * 1_000_000}")

        has_settled = status and (status["ready"] or time.monotonic() - advanced_at > _PEERS_S)
        if has_settled and all(map(_serves, listeners)):
            break
        await asyncio.sleep(_POLL_INTERVAL_S)

    notify("READY=1")
    await client.close()


def _serves(address: Address) -> bool:
    """Return whether a worker is serving connections at `address`.

    The kernel accepts connections even before a worker runs, so this waits for the worker to close the connection.
    """
    try:
        with socket.create_connection(address, _PEERS_S) as connection:
            connection.shutdown(socket.SHUT_WR)
            connection.recv(1)
    except OSError:
        return False
    return True
