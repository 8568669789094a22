"""An exchange: one request and its response, over HTTP/1.1 or HTTP/2.

A connection calls `open`, then `feed` for each part of the body, then `complete`; or `close` at any time. The route
runs in a task: at once if it serves a stream, otherwise when the body is complete.
"""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from operator import attrgetter
from typing import Final, Protocol

from raftkv_core.errors import InvalidRequest, Overloaded, RequestError
from raftkv_server.auth import SignInPending
from raftkv_server.frontend.connections import CROWDED, node_stopping
from raftkv_transport_etcd.connections.client_socket import ClientSocket
from raftkv_transport_etcd.connections.headers import Fields, Head
from raftkv_transport_etcd.grpc_metrics import CallCounters

__all__ = ["AHEAD_BYTES", "BODY_BYTES_MAX", "SMALL_BYTES", "Exchange", "Route"]

BODY_BYTES_MAX: Final = 3 << 20
"""The size limit of a request body, which fits the largest command in base64."""
AHEAD_BYTES: Final = 256 << 10
"""How many unconsumed bytes a client may send on a stream before flow control blocks it."""
SMALL_BYTES: Final = 4 << 10
"""A body up to this size is accepted although large ones have used up `bodies_bytes_max`."""
CONGESTED_BYTES: Final = 1 << 20
"""A stream stops producing responses while the client has more unread bytes than this."""


class Route(Protocol):
    """The handler for the requests to one path."""

    is_stream: bool
    """Whether the handler consumes the body incrementally, as it arrives."""
    is_write: bool
    """Whether the handler writes. If so, it runs to completion even if the client disconnects."""
    waits: bool
    """Whether the handler may block indefinitely, in which case shutdown does not wait for it."""
    counters: CallCounters | None
    """The gRPC call counters; None for other routes."""
    small_bytes: int
    """The largest body that is buffered before authentication by `admit`. At least `SMALL_BYTES`."""

    def admit(self, exchange: Exchange) -> object:
        """Authenticate the client before its body is buffered. Raises RequestError to reject it."""

    async def run(self, exchange: Exchange) -> None:
        """Handle the request and send the response. Never raises."""

    def refuse(self, exchange: Exchange, error: Exception) -> None:
        """Finish the response with an error, even if its headers are already sent."""


class Exchange(ABC):
    """One HTTP request and its response. Sending is a no-op after the response ends or the client disconnects.

    The request and the response advance independently. The request becomes `is_complete` with its last byte. A
    streamed response first `has_begun`, and every response becomes `is_answered`, which can happen before the request
    is complete. `is_closed` follows once the response is sent or the client is gone.
    """

    # Rarely changed defaults are class attributes: setting them would cost a microsecond per request.
    body: bytes | bytearray = b""
    """The received bytes that the route has not consumed yet."""
    is_complete = False
    """Whether the whole request has been received."""
    has_begun = False
    """Whether the response headers have been sent."""
    is_answered = False
    """Whether the response is finished, so that nothing can be added."""
    is_closed = False
    pause: Callable[[], Awaitable[None]] | None = None
    """Set by a route to retry later: it is awaited, and the route runs again if the client is still connected.

    The route must not have had any effect yet.
    """
    delayed_until: float | None = None
    _buffered_bytes = 0
    _is_running = False
    _waiting_since: float | None = None
    _body_waiter: asyncio.Future[None] | None = None
    _drained: asyncio.Event | None = None
    deferred: deque[Iterator[None]] | None = None
    """The unfinished response work queued by `defer`."""

    def __init__(self, connection: ClientSocket, head: Head, route: Route) -> None:
        self.connection = connection
        self.head = head
        self.worker = connection.worker
        self.route = route

    # ---------------------------------------------------------------- for routes

    @abstractmethod
    def answer(self, fields: Fields, body: bytes, trailers: Fields | None = None) -> None:
        """Send a complete response. Only HTTP/2 sends trailers."""

    @abstractmethod
    def begin(self, fields: Fields) -> None:
        """Send the headers of a streamed response."""

    @abstractmethod
    def send(self, data: bytes) -> None:
        """Append data to the response. Never blocks, so the caller must check `is_congested`."""

    @abstractmethod
    def end(self, trailers: Fields | None = None) -> None:
        """Finish the response once its buffered data is sent."""

    @property
    @abstractmethod
    def unread_bytes(self) -> int: ...

    @property
    def is_congested(self) -> bool:
        return self.unread_bytes > CONGESTED_BYTES or bool(self.deferred)

    @abstractmethod
    def ask_for_more(self) -> None:
        """Lift flow control so that the client can send the rest of the current request or message."""

    def defer(self, steps: Iterator[None]) -> None:
        """Queue slow work on the response, to run in order at one step per event loop iteration."""
        if self.deferred:
            self.deferred.append(steps)
        else:
            self.deferred = deque([steps])
            self._run_deferred_step(self.deferred)

    async def drained(self) -> None:
        """Wait until the client has read enough for sending to continue."""
        while self.is_congested:
            self._drained = self._drained or asyncio.Event()
            await self._drained.wait()

    async def arrival(self) -> None:
        """Wait until more of the body, or its end, has arrived."""
        self._body_waiter = self.worker.loop.create_future()
        self.ask_for_more()
        await self._body_waiter

    def take(self, length: int) -> None:
        """Drop the first `length` bytes of the body, which a streaming route has consumed."""
        if isinstance(self.body, bytearray):
            del self.body[:length]
        else:
            self.body = self.body[length:]
        if length:
            self._waiting_since = None
        self._set_buffered_bytes(min(self._buffered_bytes, len(self.body)))

    def free_body(self) -> None:
        self.body = b""
        self._set_buffered_bytes(0)

    def fail(self, error: Exception) -> None:
        """Finish the response with an error, and cancel the handler unless it is a write."""
        if not self.is_answered:
            self.route.refuse(self, error)
        self._cancel_handler()

    # ---------------------------------------------------------------- for connections

    def open(self) -> None:
        """Count a new request, and fail it if the worker is stopping or overloaded. A stream's handler starts now."""
        worker = self.worker
        worker.requests_total[0] += 1
        counters = self.route.counters
        if counters is not None:
            worker.grpc_counts[counters.started] += 1

        worker.open_count += 1
        self.connection.open_count += 1
        streams_max = worker.settings.streams_max
        try:
            if worker.is_stopping:
                raise node_stopping()
            # A write keeps running after its client has disconnected, so running handlers are limited too.
            if worker.open_count > streams_max or len(worker.running) >= streams_max:
                raise Overloaded(f"this worker already has {streams_max} open requests and streams; retry later")
            if worker.open_count > CROWDED * streams_max:
                # Near the limit, one user must not take all the remaining streams.
                self._require_fair_share_of_streams()
            if self.route.is_stream:
                self._authenticate()
                self._start_handler()
        except RequestError as error:
            self.fail(error)

    def _require_fair_share_of_streams(self) -> None:
        """Raise RequestError if this request's user holds too many of a nearly full worker's streams."""
        has_credential = self.head.token or self.connection.subject
        if has_credential:
            # A new connection has no user yet. If the credential is wrong, the route rejects it later.
            with suppress(RequestError):
                self.route.admit(self)
        worker = self.worker
        held_by = attrgetter("open_count")
        worker.shares.require_room(
            self.connection, "streams_max", worker.open_count, worker.settings.streams_max, held_by
        )

    def feed(self, data: bytes) -> None:
        """Add received bytes to the request's body, and wake a streaming handler that waits for them."""
        if self.is_answered:
            return
        if not self.body and len(data) <= SMALL_BYTES:
            # Most requests arrive in one small chunk, which needs no copy and cannot exceed a limit.
            self.body = data
        else:
            try:
                self._append(data)
            except RequestError as error:
                self.fail(error)

        if self._body_waiter is not None:
            self._wake_reader()

    def complete(self) -> None:
        self.is_complete = True
        if self.route.is_stream:
            self._wake_reader()
        elif not self.is_answered:
            self._start_handler()

    def close(self) -> None:
        """Release the exchange's resources after the response is sent or the client disconnects."""
        if self.is_closed:
            return
        self.is_closed = True
        self.worker.open_count -= 1
        self.connection.open_count -= 1
        if not self.is_complete and self not in self.worker.running:
            # No handler will read the partial body, and this object may linger until a garbage collection.
            self.body = b""

        if not self.is_answered:
            # The client has gone before its response was finished.
            self.is_answered = True
            counters = self.route.counters
            if counters is not None:
                self.worker.grpc_counts[counters.cancelled] += 1
            self._cancel_handler()

        # A handler that is still running frees its share of the worker's memory when it ends.
        if self._buffered_bytes and self not in self.worker.running:
            self._set_buffered_bytes(0)

    def expire(self, now: float) -> None:
        """Time out a request or stream message that arrives too slowly.

        The timer starts at the first call, and runs only while the server waits for the client.
        """
        awaits_rest_of_message = self.body and self._body_waiter
        if self.is_complete or (self.route.is_stream and not awaits_rest_of_message):
            return

        timeout_s = self.worker.settings.request_timeout_s
        if self._waiting_since is None:
            self._waiting_since = now
        elif now - max(self._waiting_since, self.connection.full_at) >= timeout_s:
            self.fail(InvalidRequest(f"the request was not complete after {timeout_s:g} s", code="request_timeout"))

    def shut_down(self) -> None:
        """Fail the request at shutdown, unless it is fully received and will finish soon."""
        if self.route.waits or not self.is_complete:
            self.fail(node_stopping())

    def notify_drained(self) -> None:
        """Wake the tasks that wait in `drained`."""
        if self._drained is not None and not self.is_congested:
            self._drained.set()
            self._drained = None

    # ---------------------------------------------------------------- steps

    def _authenticate(self) -> None:
        try:
            self.route.admit(self)
        except SignInPending as pending:
            pending.answered.add_done_callback(self._authenticate_again)

    def _authenticate_again(self, _answered: object) -> None:
        """Reject a request that is still uploading if the authentication plugin has refused its token."""
        if not (self.is_answered or self.is_complete or self.route.is_stream):
            try:
                self._authenticate()
            except RequestError as error:
                self.fail(error)

    def _append(self, data: bytes) -> None:
        """Add received bytes to the body. Raises RequestError beyond the limits of the request or of the worker."""
        length = len(self.body) + len(data)
        if length > BODY_BYTES_MAX:
            raise InvalidRequest(f"the request has more than {BODY_BYTES_MAX} bytes", code="command_too_large")
        if length > self.route.small_bytes:
            # Only large bodies count towards the worker's memory limit.
            self._reserve_memory(length, added_bytes=len(data))

        if not isinstance(self.body, bytearray):
            self.body = bytearray(self.body)
        self.body += data
        if not self.route.is_stream:
            # The handler starts only with the whole body, so flow control must not hold back the rest.
            self.ask_for_more()

    def _reserve_memory(self, length: int, *, added_bytes: int) -> None:
        """Count a large body of `length` bytes against the worker's memory for bodies. Raises RequestError."""
        has_just_become_large = not self._buffered_bytes
        if has_just_become_large:
            # Only an authenticated client may take this memory.
            self._authenticate()
        used = self.worker.bodies_bytes + added_bytes
        limit = self.worker.settings.bodies_bytes_max
        self.worker.shares.require_room(self.connection, "bodies_bytes_max", used, limit, attrgetter("bodies_bytes"))
        if used > limit:
            raise Overloaded("this worker is receiving too many large requests; retry later")
        self._set_buffered_bytes(length)

    def _set_buffered_bytes(self, length: int) -> None:
        self.worker.bodies_bytes += length - self._buffered_bytes
        self.connection.bodies_bytes += length - self._buffered_bytes
        self._buffered_bytes = length

    def _wake_reader(self) -> None:
        arrival = self._body_waiter
        self._body_waiter = None
        if arrival is not None and not arrival.done():
            arrival.set_result(None)

    def _start_handler(self) -> None:
        self.worker.running[self] = self.worker.loop.create_task(self._run())

    async def _run(self) -> None:
        """Run the request's handler. If it sets `pause`, as for a rate limit, await that and run it again."""
        self._is_running = True
        try:
            while True:
                if self.route.is_write and self.worker.loop.time() > self.connection.checked_until:
                    # The client may have disconnected since the connection was last checked. Its write must not be
                    # applied long after it has given up.
                    self._fail_if_abandoned()
                if not self.is_answered:
                    await self.route.run(self)
                pause = self.pause
                if pause is None:
                    break
                self.pause = None
                await pause()
        finally:
            self._is_running = False
            del self.worker.running[self]
            if self._buffered_bytes:
                self.free_body()

    def _fail_if_abandoned(self) -> None:
        try:
            self.connection.check_fresh()
        except RequestError as error:
            self.fail(error)

    def _run_deferred_step(self, deferred: deque[Iterator[None]]) -> None:
        """Run the deferred work up to its next `yield`, and schedule the rest for the next loop iteration."""
        while deferred and not self.is_answered:
            for _ in deferred[0]:
                self.worker.loop.call_soon(self._run_deferred_step, deferred)
                return
            deferred.popleft()
        deferred.clear()
        self.notify_drained()

    def _cancel_handler(self) -> None:
        """Cancel the handler task, unless it is a write or has not started (it would skip its `finally`)."""
        if self._is_running and not self.route.is_write:
            self._is_running = False
            self.worker.running[self].cancel()
