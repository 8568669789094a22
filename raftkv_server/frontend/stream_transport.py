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
from typing import Any, ClassVar, Final

from raftkv_core.errors import InvalidRequest, Overloaded, RequestError
from raftkv_core.interfaces.transport import Store
from raftkv_server._util.pause_detector import PauseDetector
from raftkv_server._util.safe_logger import SafeLogger
from raftkv_server.auth import LimitedStore, subject_of
from raftkv_server.frontend.connection_fairness import Activity
from raftkv_server.frontend.error_mapping import to_request_error
from raftkv_server.frontend.secured_transport import SecuredTransport
from raftkv_server.frontend.settings import ServingSettings

__all__ = ["Client", "StreamTransport"]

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
        if self.busy:
            return Activity.WRITING
        return Activity.READING if self.watches else Activity.IDLE

    def abort(self) -> None:
        self.writer.transport.abort()
        self.forget(self)

    def check_deadline(self, now: float) -> None:
        if self.deadline is not None and self.deadline < now:
            self.writer.transport.abort()

    def wait(self) -> None:
        """Mark the connection as idle, until the next request."""
        self.busy = False
        self._idle = True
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


class StreamTransport(SecuredTransport):
    """Base class for simple request-response protocols over TCP.

    It runs in the node's process, or in the workers that `in_workers` describes.
    """

    request_bytes_max: ClassVar[int] = 4 << 20
    """Longest request that `readuntil` accepts. `readexactly` has no limit, so check lengths before you call it."""

    limits_callers: ClassVar[bool] = False
    """Set this if `answer` uses only the `store` of the request's client. Otherwise, only admins are let in."""

    def __init__(self, store: Store, settings: Any) -> None:
        super().__init__(store, settings)
        self.store = store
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
        settings = self.settings
        loop = asyncio.get_running_loop()

        def connection(is_stale: bool) -> asyncio.StreamReaderProtocol:
            client = Client(settings, self.request_bytes_max, loop)
            return asyncio.StreamReaderProtocol(client, partial(self._accept, is_stale=is_stale), loop=loop)

        await self._start_accepting(connection, protocol_refuses=True)

    async def stop(self, deadline_s: float) -> None:
        """Stop accepting, close idle connections and watches, and give running requests `deadline_s` to finish."""
        self._stopping = True
        await self._acceptor.stop()
        request_tasks = [client.task for client in self._clients if client.busy]
        other_tasks = [*self._tasks, *(client.task for client in self._clients if not client.busy)]
        for task in other_tasks:
            task.cancel()

        if request_tasks:
            await asyncio.wait(request_tasks, timeout=deadline_s)
        for task in request_tasks:
            task.cancel()

        await asyncio.gather(*request_tasks, *other_tasks, return_exceptions=True)
        # A task that was cancelled before it started has not closed its connection.
        for client in self._clients:
            client.writer.transport.abort()
        await self._access.close()

    # ---------------------------------------------------------------- connections

    def _accept(self, client: asyncio.StreamReader, writer: asyncio.StreamWriter, *, is_stale: bool) -> None:
        """Refuse a new connection, or start the task that serves it."""
        assert isinstance(client, Client)
        client.writer = writer
        client.forget = self._forget
        # The kernel may have accepted this connection before the listener was closed.
        if self._stopping:
            writer.transport.abort()
            return

        if len(self._clients) >= self._connections_max:
            self.figures.count_refused()
            self._refuse(writer, Overloaded(f"too many clients ({self._connections_max}); retry later"))
            return

        # Only the protocol knows which requests are writes, so a stale connection is refused as a whole.
        if is_stale:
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
        # Closing TLS waits for the client to close its side too.
        if writer.get_extra_info("sslcontext") is not None:
            asyncio.get_running_loop().call_later(LINGER_S, writer.transport.abort)

    async def _serve(self, client: Client) -> None:
        """Read and serve a client's requests one after another, until it leaves or the transport stops."""
        try:
            while not self._stopping:
                client.wait()
                try:
                    request = await self.read(client)
                except asyncio.IncompleteReadError:
                    # The client has disconnected.
                    break
                except Exception as error:  # noqa: BLE001 - a protocol may raise anything for malformed data
                    await client.send(self.failure(self._malformed_request_error(error)))
                    break

                if request is None:
                    # The protocol wants the connection closed.
                    break
                await self._respond(client, request)

            # Give the client a limited time to read the last response.
            client.writer.close()
            client.deadline = asyncio.get_running_loop().time() + self.settings.write_timeout_s
            with suppress(OSError):
                await client.writer.wait_closed()
        finally:
            client.abort()
            self.figures["connections"] -= 1

    def _malformed_request_error(self, error: Exception) -> RequestError:
        if isinstance(error, RequestError):
            return to_request_error(error)
        return InvalidRequest(f"malformed request, or more than {self.request_bytes_max} bytes", code="malformed")

    async def _respond(self, client: Client, request: Any) -> None:
        """Authenticate one request, and send its response or error.

        A response is either bytes or a watch, which is an endless stream. The client is authenticated again before
        each part of a stream, so that revoked access ends it.
        """
        client.busy = True
        client.deadline = None
        self.figures["requests_total"] += 1
        try:
            token = self.token(request)
            # A request without a token uses the last one that was sent on this connection.
            if token is not None:
                client.token = token

            await self._admit(client)
            client.store.begin_request()
            response = await self.answer(request)
            if isinstance(response, bytes):
                await client.send(response)
                return
            if client.has_left:
                # A disconnect ends a running watch, but this client left before its watch began.
                return

            # A stop waits for busy connections, but cancels watches.
            client.busy = False
            client.watches = True
            async for part in response:
                await self._admit(client)
                await client.send(part)
        except Exception as error:
            if not isinstance(error, RequestError):
                _logger.exception("internal error in a request")
            await client.send(self.failure(to_request_error(error)))
        finally:
            client.watches = False

    async def _admit(self, client: Client) -> None:
        client.store = await self._authenticate_client(client, client.token)
        if not self.limits_callers:
            client.store.require("admin")
