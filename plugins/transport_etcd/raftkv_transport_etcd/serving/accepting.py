"""Accepts connections, up to the limit.

A server of asyncio reports a connection only after its TLS handshake. Here it counts from the start.
"""

from __future__ import annotations

import asyncio
import logging
import socket
from collections.abc import Callable
from typing import Final

from raftkv_core.serving.sockets import allow_files
from raftkv_transport_etcd.connections.client_socket import ClientSocket, Worker

__all__ = ["NOTICE_S", "Acceptor"]

NOTICE_S: Final = 0.01
"""Time in which the loop notices that clients have left."""
AGAIN_S: Final = 1.0
ACCEPTED_AT_ONCE: Final = 64

_PROBES: Final = {socket.TCP_KEEPIDLE: 60, socket.TCP_KEEPINTVL: 10, socket.TCP_KEEPCNT: 3}
"""Find a client whose machine is gone: its quiet watch or waiting lock would otherwise stay for ever."""

_logger = logging.getLogger("raftkv.transport")


class Acceptor:
    def __init__(self, worker: Worker, connect: Callable[[], ClientSocket]) -> None:
        """Raises ConfigError for unusable certificates."""
        self._worker = worker
        self._connect = connect
        self._most = allow_files(worker.settings.connections_max)
        self._greeting: dict[asyncio.Task[None], socket.socket] = {}
        self._tls = worker.settings.tls()
        if self._tls is not None:
            self._tls.set_alpn_protocols(["h2", "http/1.1"])  # gRPC's clients refuse a server that does not offer h2

    async def run(self, listener: socket.socket) -> None:
        """Accept until cancelled, which also ends the handshakes."""
        listener.setblocking(False)
        try:
            while True:
                await self._readable(listener)
                if not self._room():
                    await asyncio.sleep(NOTICE_S)
                try:
                    for _ in range(min(self._room(), ACCEPTED_AT_ONCE) or ACCEPTED_AT_ONCE):
                        self._admit(listener.accept()[0])
                except (BlockingIOError, ConnectionError):  # nobody else waits, or a client has given up
                    continue
                except OSError as error:
                    _logger.warning("cannot accept a connection: %s", error)
                    await asyncio.sleep(AGAIN_S)
        finally:
            for task in self._greeting:
                task.cancel()
            await asyncio.gather(*self._greeting, return_exceptions=True)

    async def _readable(self, listener: socket.socket) -> None:
        is_readable = asyncio.Event()
        self._worker.loop.add_reader(listener, is_readable.set)
        try:
            await is_readable.wait()
        finally:
            self._worker.loop.remove_reader(listener)

    def _room(self) -> int:
        return max(0, self._most - len(self._worker.connections) - len(self._greeting))

    def _admit(self, client: socket.socket) -> None:
        if not self._room():
            self._worker.figures["connections_refused_total"] += 1
            client.close()
            return
        task = asyncio.ensure_future(self._greet(client))
        self._greeting[task] = client
        task.add_done_callback(self._greeted)

    async def _greet(self, client: socket.socket) -> None:
        client.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for option, value in _PROBES.items():
            client.setsockopt(socket.IPPROTO_TCP, option, value)
        timeout_s = self._worker.settings.request_timeout_s if self._tls else None
        await self._worker.loop.connect_accepted_socket(
            self._connect, client, ssl=self._tls, ssl_handshake_timeout=timeout_s
        )

    def _greeted(self, task: asyncio.Task[None]) -> None:
        client = self._greeting.pop(task)
        if task.cancelled():
            client.close()
        elif (error := task.exception()) is not None:  # not TLS, too slow, or gone
            _logger.debug("a connection ended before its first request: %r", error)
            client.close()
