"""Connections for protocols in which a client sends a request and gets the response before it sends the next one.

A subclass of `StreamTransport` reads requests, handles them and formats errors. This module handles limits, timeouts,
authentication and an orderly stop.
"""

from __future__ import annotations

import asyncio
from abc import abstractmethod
from collections.abc import AsyncIterator, Callable
from contextlib import suppress
from functools import partial
from socket import socket
from typing import Any, ClassVar, Final

from raftkv_core.errors import InvalidRequest, Overloaded, RequestError
from raftkv_core.interfaces.transport import InProcessTransport, Store
from raftkv_server._util.pause_detector import PauseDetector
from raftkv_server._util.safe_logger import SafeLogger
from raftkv_server.auth import Access, LimitedStore, SignInPending, subject_of
from raftkv_server.frontend.accepting import Acceptor
from raftkv_server.frontend.connection_fairness import Activity, Shares
from raftkv_server.frontend.error_mapping import to_request_error
from raftkv_server.frontend.settings import ServingSettings
from raftkv_server.frontend.shared_metrics import SharedMetrics
from raftkv_server.frontend.sockets import listen

__all__ = ["Client", "StreamTransport"]

CHECK_INTERVAL_S: Final = 1.0
"""Maximum time between checks of the deadlines."""
REPORT_INTERVAL_S: Final = 1.0
"""Time between reports of the metrics to the node."""
LINGER_S: Final = 1.0
"""Time for which the socket of a refused client may stay open."""

_logger = SafeLogger("raftkv.transport")


class Client(asyncio.StreamReader):
    """One connection; read from it like from any StreamReader."""

    state: Any = None
    """State that the protocol keeps between this client's requests. A protocol that needs it passes the client along
    with each request.
    """
    token = b""
    """The last token that the client sent."""
    subject = ""
    """The common name in the client's certificate."""
    address = ""
    store: LimitedStore
    """The store, restricted to the permissions of the current request's caller."""

    def __init__(self, settings: ServingSettings, bytes_max: int, loop: asyncio.AbstractEventLoop) -> None:
        super().__init__(bytes_max, loop)
        self._settings = settings
        self._time = loop.time
        self.task: asyncio.Task[None]
        self.writer: asyncio.StreamWriter
        self.forget: Callable[[Client], None]
        self.busy = False
        """Whether a request is in progress; a stop waits for it."""
        self.watches = False
        self.has_left = False
        """Whether the client has closed its side, so that it will not read a watch."""
        self.deadline: float | None = None
        """The time at which the connection is closed."""
        self._idle = False

    @property
    def activity(self) -> Activity:
        return Activity.WRITING if self.busy else Activity.READING if self.watches else Activity.IDLE

    def abort(self) -> None:
        self.writer.transport.abort()
        self.forget(self)

    def wait(self) -> None:
        """Mark the connection as idle, until the next request."""
        self.busy, self._idle = False, True
        self.deadline = self._time() + self._settings.keepalive_s

    def feed_data(self, data: Any) -> None:
        if self._idle:
            self._idle = False
            self.deadline = self._time() + self._settings.request_timeout_s
        super().feed_data(data)

    def feed_eof(self) -> None:
        super().feed_eof()
        self.has_left = True
        if self.watches:
            self.task.cancel()

    def set_exception(self, _exc: BaseException) -> None:
        """Treat a broken connection as end of input. asyncio's reader would discard buffered, complete requests."""
        self.feed_eof()

    async def send(self, answer: bytes) -> None:
        """Send a response, unless the client has disconnected."""
        self.deadline = self._time() + self._settings.write_timeout_s
        if not self.writer.is_closing():
            self.writer.write(answer)
            with suppress(ConnectionError):
                await self.writer.drain()
        self.deadline = None


class StreamTransport(InProcessTransport):
    """Base class for simple request-response protocols over TCP.

    It runs in the node's process, or in the workers that `in_workers` describes.
    """

    request_bytes_max: ClassVar[int] = 4 << 20
    """Longest request that `readuntil` accepts. `readexactly` has no limit, so check lengths before you call it."""

    limits_callers: ClassVar[bool] = False
    """Set this if `answer` uses only the `store` of the request's client. Otherwise, only admins are let in."""

    listener: socket | None = None
    """The socket to listen on; a worker sets it before `start`."""

    def __init__(self, store: Store, settings: Any) -> None:
        self.store = store
        self.settings: ServingSettings = settings
        self.figures = SharedMetrics(settings.figures())
        self._access = Access(store)
        self._authenticator = self._access.door(token_file=settings.token_file, names=settings.access == "names")
        self._clients: set[Client] = set()
        self._shares: Shares[Client] = Shares(self._clients)
        self._tasks: list[asyncio.Task[None]] = []
        self._stopping = False

    # ---------------------------------------------------------------- implemented by each protocol

    @abstractmethod
    async def read(self, client: Client) -> Any:
        """Return the next complete request, or None to close the connection. Any exception is reported to the client
        as InvalidRequest and closes the connection."""

    @abstractmethod
    async def answer(self, request: Any) -> bytes | AsyncIterator[bytes]:
        """Handle a request and return the encoded response.

        For a watch, return an iterator of chunks, which runs until the client disconnects. May raise any exception.
        """

    @abstractmethod
    def failure(self, error: RequestError) -> bytes:
        """Encode an error response. The error is one of the kinds that `to_request_error` returns."""

    def token(self, _request: Any) -> bytes | None:
        """Return the token in a request, which is also valid for later requests on the connection. A protocol without
        tokens admits only certificates, unless the listener is open."""
        return None

    # ---------------------------------------------------------------- called by the node or a worker

    async def start(self) -> None:
        settings, loop = self.settings, asyncio.get_running_loop()

        def connection(is_stale: bool) -> asyncio.StreamReaderProtocol:
            client = Client(settings, self.request_bytes_max, loop)
            return asyncio.StreamReaderProtocol(client, partial(self._accept, is_stale=is_stale), loop=loop)

        self._acceptor = Acceptor(
            settings,
            connection,
            self._clients,
            self.figures.count_refused,
            handshake_timeout_s=settings.request_timeout_s,
            protocol_refuses=True,
            make_room=self._shares.make_room,
        )
        if self.listener is None:
            (self.listener,) = listen(f"transport.{settings.transport}.bind", settings.bind)
        self._connections_max = self._acceptor.connections_max
        self.figures["connections"] = 0
        if not self._authenticator.is_open:
            await self._access.start()
        self._acceptor.start(self.listener)
        self._tasks = [loop.create_task(self._check_deadlines()), loop.create_task(self._report_metrics())]

    async def stop(self, deadline_s: float) -> None:
        self._stopping = True
        await self._acceptor.stop()
        busy = [client.task for client in self._clients if client.busy]
        others = [*self._tasks, *(client.task for client in self._clients if not client.busy)]
        for task in others:
            task.cancel()
        if busy:
            await asyncio.wait(busy, timeout=deadline_s)
        for task in busy:
            task.cancel()
        await asyncio.gather(*busy, *others, return_exceptions=True)
        for client in self._clients:  # their tasks were cancelled before they began
            client.writer.transport.abort()
        await self._access.close()

    # ---------------------------------------------------------------- connections

    def _accept(self, client: asyncio.StreamReader, writer: asyncio.StreamWriter, *, is_stale: bool) -> None:
        assert isinstance(client, Client)
        client.writer, client.forget = writer, self._forget
        if self._stopping:  # the kernel had accepted it before the listener was closed
            writer.transport.abort()
            return
        if len(self._clients) >= self._connections_max:
            self.figures.count_refused()
            self._refuse(writer, Overloaded(f"too many clients ({self._connections_max}); retry later"))
            return
        if is_stale:  # only the protocol knows which requests are writes
            self._refuse(writer, PauseDetector.refusal())
            return
        client.subject = subject_of(writer.get_extra_info("peercert"))
        client.address = (writer.get_extra_info("peername") or ("",))[0]
        client.task = asyncio.get_running_loop().create_task(self._serve(client))
        self._clients.add(client)
        self.figures["connections"] += 1

    def _refuse(self, writer: asyncio.StreamWriter, error: RequestError) -> None:
        writer.write(self.failure(error))
        writer.close()
        if writer.get_extra_info("sslcontext") is not None:  # TLS waits for the client to close its side too
            asyncio.get_running_loop().call_later(LINGER_S, writer.transport.abort)

    async def _serve(self, client: Client) -> None:
        try:
            while not self._stopping:
                client.wait()
                try:
                    request = await self.read(client)
                except asyncio.IncompleteReadError:
                    break
                except Exception as error:  # noqa: BLE001 - a protocol may raise anything for malformed data
                    await client.send(self.failure(self._malformed_request_error(error)))
                    break
                if request is None:
                    break
                await self._respond(client, request)
            client.writer.close()
            client.deadline = asyncio.get_running_loop().time() + self.settings.write_timeout_s
            with suppress(OSError):
                await client.writer.wait_closed()
        finally:
            client.abort()
            self.figures["connections"] -= 1

    def _forget(self, client: Client) -> None:
        self._clients.discard(client)
        self._shares.release(client)

    def _malformed_request_error(self, error: Exception) -> RequestError:
        if isinstance(error, RequestError):
            return to_request_error(error)
        return InvalidRequest(f"malformed request, or more than {self.request_bytes_max} bytes", code="malformed")

    async def _respond(self, client: Client, request: Any) -> None:
        client.busy, client.deadline = True, None
        self.figures["requests_total"] += 1
        try:
            if (shown := self.token(request)) is not None:
                client.token = shown
            await self._admit(client)
            client.store.begin_request()
            answer = await self.answer(request)
            if isinstance(answer, bytes):
                await client.send(answer)
                return
            if client.has_left:
                return
            client.busy, client.watches = False, True
            async for part in answer:
                await self._admit(client)
                await client.send(part)
        except Exception as error:
            if not isinstance(error, RequestError):
                _logger.exception("internal error in a request")
            await client.send(self.failure(to_request_error(error)))
        finally:
            client.watches = False

    async def _admit(self, client: Client) -> None:
        while True:
            try:
                client.store = self._authenticator.enter(client.token, client.subject, client.address)
                break
            except SignInPending as pending:
                await pending.wait()
        if client in self._clients:
            self._shares.assign(client, client.store.share)
        if not self.limits_callers:
            client.store.require("admin")

    async def _check_deadlines(self) -> None:
        """Close connections at their deadlines, with one timer for all: one each would cost more than a request."""
        settings, loop = self.settings, asyncio.get_running_loop()
        shortest = min(settings.keepalive_s, settings.request_timeout_s, settings.write_timeout_s)
        while True:
            await asyncio.sleep(min(CHECK_INTERVAL_S, shortest / 4))
            now = loop.time()
            for client in self._clients:
                if client.deadline is not None and client.deadline < now:
                    client.writer.transport.abort()

    async def _report_metrics(self) -> None:
        while self.figures.is_reporter:
            with suppress(RequestError):  # the node is down
                await self.store.tell_figures(self.settings.transport, self.figures.totals())
            await asyncio.sleep(REPORT_INTERVAL_S)
