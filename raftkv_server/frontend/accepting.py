"""Accepts connections up to the limit, and performs their TLS handshakes.

An asyncio server reports a connection only after its TLS handshake, which a client can delay. This module counts a
connection towards the limit as soon as it is accepted.
"""

from __future__ import annotations

import asyncio
import socket
import sys
from collections.abc import Callable, Sequence, Sized
from contextlib import suppress
from functools import partial
from ssl import SSLError
from typing import Any, Final

from raftkv_server._util.pause_detector import PAUSE_MIN_S
from raftkv_server._util.safe_logger import SafeLogger
from raftkv_server.frontend.credential_file_cache import follow_certificate
from raftkv_server.frontend.listener_settings import ListenerSettings
from raftkv_server.frontend.sockets import allow_files
from raftkv_server.frontend.tcp_state import silent_s
from raftkv_server.frontend.tls_failures import FailureLog, ReportingContext

__all__ = ["DISCONNECT_DELAY_S", "Acceptor"]

DISCONNECT_DELAY_S: Final = 0.01
"""Delay that lets the event loop notice disconnected clients."""
RETRY_INTERVAL_S: Final = 1.0
ACCEPT_BATCH_MAX: Final = 64
FULL_BATCH_MAX: Final = 8
"""Accept batch size in a full worker.

Evicted clients may reconnect endlessly, so small batches keep other requests fast.
"""
SPARE_HANDSHAKES: Final = 64
"""TLS connections above the limit that may finish their handshake, to learn why they are refused."""
TLS_SHUTDOWN_TIMEOUT_S: Final = 86_400.0
"""uvloop's timeout for closing TLS. Connections have their own, which spares a client that is still reading."""

_KEEPALIVE_OPTIONS: Final = {"TCP_KEEPIDLE": 60, "TCP_KEEPINTVL": 10, "TCP_KEEPCNT": 3}
"""TCP keepalive settings, to detect dead clients whose idle watches or lock waits would otherwise stay for ever."""

_logger = SafeLogger("raftkv.transport")


class Acceptor:
    """Accepts connections on one worker's listening sockets, enforcing the limit and handling TLS. Needs uvloop."""

    def __init__(
        self,
        settings: ListenerSettings,
        connect: Callable[[bool], asyncio.Protocol],
        connections: Sized,
        count_refused: Callable[[], None],
        *,
        handshake_timeout_s: float,
        alpn: Sequence[str] = (),
        protocol_refuses: bool = False,
        raises_file_limit: bool = True,
        make_room: Callable[[int], bool] = lambda _opening: False,
        count_refused_handshake: Callable[[tuple[Any, ...]], None] = lambda _local_address: None,
    ) -> None:
        """Create the acceptor. Raises ConfigError for unusable certificates.

        `connect(is_stale)` creates a connection's protocol, which adds itself to `connections` and removes itself.
        `is_stale` means that the connection waited so long to be accepted that its client may have given up; the
        protocol must then refuse the writes that are already waiting.

        With `protocol_refuses`, clients beyond `connections_max` are accepted, so that the protocol can tell them why
        it refuses them. `make_room(opening_count)` may evict a connection, and returns whether it did.
        `count_refused_handshake` gets the local address of each failed TLS handshake.
        """
        self.connections_max = (
            allow_files(settings.connections_max) if raises_file_limit else settings.connections_max
        )
        self.opening: dict[asyncio.Task[None], socket.socket] = {}
        """Accepted connections that are still being set up, for example in a TLS handshake."""
        self._loop: Any = asyncio.get_running_loop()
        self._connect = connect
        self._make_room = make_room
        self._connections = connections
        self._count_refused = count_refused
        self._count_refused_handshake = count_refused_handshake
        self._handshake_timeout_s = handshake_timeout_s
        self._accept_tasks: list[asyncio.Task[None]] = []
        self._handshake_failure_log = FailureLog()
        self._tls = follow_certificate(settings) if settings.tls_cert_file else None
        self._alpn = alpn
        if not protocol_refuses:
            self._accepted_max = self.connections_max
        elif self._tls is None:
            self._accepted_max = sys.maxsize
        else:
            # The protocol can refuse a client only after the handshake, which the client can delay.
            self._accepted_max = self.connections_max + SPARE_HANDSHAKES

    def start(self, listener: socket.socket) -> None:
        """Start accepting connections on `listener`, which is closed when the acceptor stops."""
        listener.setblocking(False)
        # Accepted connections inherit these options.
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for option, value in _KEEPALIVE_OPTIONS.items():
            listener.setsockopt(socket.IPPROTO_TCP, getattr(socket, option), value)
        self._accept_tasks.append(self._loop.create_task(self._accept_loop(listener)))
        self._accept_tasks[-1].add_done_callback(lambda _task: listener.close())

    async def stop(self) -> None:
        """Stop accepting, and cancel pending TLS handshakes.

        Connections without TLS are allowed to finish opening, which never blocks. If their setup were cancelled,
        uvloop might call `connection_made` but never `connection_lost`.
        """
        tasks = [*self._accept_tasks, *self.opening]
        for task in self._accept_tasks if self._tls is None else tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    async def _accept_loop(self, listener: socket.socket) -> None:
        """Accept connections on `listener` in batches, until cancelled."""
        is_readable = asyncio.Event()
        while True:
            self._loop.add_reader(listener, is_readable.set)
            try:
                await is_readable.wait()
            finally:
                self._loop.remove_reader(listener)
            is_readable.clear()

            if not self._free_slots():
                # Give the event loop time to notice disconnected clients, before any client is evicted or refused.
                await asyncio.sleep(DISCONNECT_DELAY_S)
            try:
                for _ in range(self._batch_size()):
                    self._admit(listener.accept()[0])
            except (BlockingIOError, ConnectionError):
                # The backlog is empty, or a client has given up.
                continue
            except OSError as error:
                _logger.warning("cannot accept a connection: %s", error, extra={"check": "open_files"})
                await asyncio.sleep(RETRY_INTERVAL_S)

    def _batch_size(self) -> int:
        """Return how many connections to accept at once. Even a full worker accepts some, to evict or refuse."""
        capacity_left = self.connections_max - len(self._connections) - len(self.opening)
        batch_size = min(ACCEPT_BATCH_MAX, max(capacity_left, FULL_BATCH_MAX))
        free_slots = self._free_slots()
        return min(free_slots, batch_size) if free_slots else batch_size

    def _free_slots(self) -> int:
        return max(0, self._accepted_max - len(self._connections) - len(self.opening))

    def _admit(self, client: socket.socket) -> None:
        """Start opening an accepted connection, evicting others if needed. Close it if no slot is free."""
        opening = len(self.opening)
        while len(self._connections) + opening >= self.connections_max and self._make_room(opening):
            self._count_refused()
        if not self._free_slots():
            self._count_refused()
            client.close()
            return
        task = self._loop.create_task(self._open(client))
        self.opening[task] = client
        task.add_done_callback(self._opened)

    async def _open(self, client: socket.socket) -> None:
        """Complete the TLS handshake, if any, and pass the connection to the protocol."""
        if self._tls is None:
            await self._loop.connect_accepted_socket(partial(self._connect, silent_s(client) > PAUSE_MIN_S), client)
            return

        current = self._tls.current()
        assert current is not None
        if self._alpn:
            current.set_alpn_protocols(self._alpn)

        context = ReportingContext(current, partial(self._report_failed_handshake, client, client.getpeername()))
        try:
            await self._loop.connect_accepted_socket(
                # The connection is never stale, because no request can precede our part of the handshake.
                partial(self._connect, False),
                client,
                ssl=context,
                ssl_handshake_timeout=self._handshake_timeout_s,
                ssl_shutdown_timeout=TLS_SHUTDOWN_TIMEOUT_S,
            )
        finally:
            context.detach()

    def _report_failed_handshake(
        self, client: socket.socket, peer: tuple[Any, ...], error: SSLError, alert: bytes
    ) -> None:
        """Log and count a failed TLS handshake, and send the alert to the client.

        The connection stays open until the client closes it or its time is up, because closing with unread input
        would reset it before the client has read the alert.
        """
        self._handshake_failure_log.log(error, peer[0], self._loop.time())
        self._count_refused_handshake(client.getsockname())
        # Sending fails if the client has already disconnected.
        with suppress(OSError):
            client.send(alert)
            client.shutdown(socket.SHUT_WR)

    def _opened(self, task: asyncio.Task[None]) -> None:
        """Stop tracking a connection whose setup has ended, and close it if the setup failed."""
        client = self.opening.pop(task)
        if task.cancelled():
            client.close()
            return

        error = task.exception()
        # The client did not speak TLS, was too slow, or has disconnected.
        if error is not None:
            _logger.debug("a connection closed before its first request: %r", error)
            client.close()
