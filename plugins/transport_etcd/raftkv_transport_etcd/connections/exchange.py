"""One request and its answer, over either version of HTTP.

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
from raftkv_transport_etcd.connections.heads import Fields, Head
from raftkv_transport_etcd.counters import CallCounters

__all__ = ["AHEAD_BYTES", "BODY_BYTES_MAX", "SMALL_BYTES", "Exchange", "Route"]

BODY_BYTES_MAX: Final = 3 << 20
"""Limit on a request: the largest command, in base64."""
AHEAD_BYTES: Final = 256 << 10
"""What a client may send on a stream before the route asks for it. Then flow control makes it wait."""
SMALL_BYTES: Final = 4 << 10
"""A body up to this size is accepted although large ones have used up `bodies_bytes_max`."""
CONGESTED_BYTES: Final = 1 << 20
"""With more unread bytes, a stream produces nothing further."""


class Route(Protocol):
    """Serves the exchanges of one path."""

    is_stream: bool
    """It reads the body while it arrives."""
    is_write: bool
    """Once it has begun, it runs to its end although the client has left."""
    waits: bool
    """It may run for any time, so a stop does not wait for it."""
    counters: CallCounters | None
    """None unless it serves gRPC."""
    small_bytes: int
    """A body up to this size is taken before `admit`. At least `SMALL_BYTES`."""

    def admit(self, exchange: Exchange) -> object:
        """Raise a RequestError if the client may not even send the body."""

    async def run(self, exchange: Exchange) -> None:
        """Answer. It raises nothing."""

    def refuse(self, exchange: Exchange, error: Exception) -> None:
        """End the answer with an error, also after it has begun."""


class Exchange(ABC):
    """Methods that send do nothing once the answer has ended or the client has left."""

    # The class holds what most exchanges never change, because setting it would cost each request a microsecond.
    body: bytes | bytearray = b""
    """The received bytes that the route has not taken yet."""
    is_complete = False
    """The client has sent everything."""
    has_begun = False
    """The headers of the answer are sent."""
    is_answered = False
    """Nothing more can be added to the answer."""
    is_closed = False
    pause: Callable[[], Awaitable[None]] | None = None
    """A route that has done nothing yet may set this and return. Unless the client has left, it then runs again."""
    delayed_until: float | None = None
    _held_bytes = 0
    _is_running = False
    _seen_at: float | None = None
    _arrival: asyncio.Future[None] | None = None
    _drained: asyncio.Event | None = None
    deferred: deque[Iterator[None]] | None = None
    """The work on the answer that `defer` has not finished."""

    def __init__(self, connection: ClientSocket, head: Head, route: Route) -> None:
        self.connection = connection
        self.head = head
        self.worker = connection.worker
        self.route = route

    # ---------------------------------------------------------------- for routes

    @abstractmethod
    def answer(self, fields: Fields, body: bytes, trailers: Fields | None = None) -> None:
        """Send a whole answer. Only HTTP/2 sends trailers."""

    @abstractmethod
    def begin(self, fields: Fields) -> None:
        """Begin an answer of unknown length."""

    @abstractmethod
    def send(self, data: bytes) -> None:
        """Add to the answer. It never waits, so check `is_congested`."""

    @abstractmethod
    def end(self, trailers: Fields | None = None) -> None:
        """End the answer once its data is sent."""

    @property
    @abstractmethod
    def unread_bytes(self) -> int: ...

    @property
    def is_congested(self) -> bool:
        return self.unread_bytes > CONGESTED_BYTES or bool(self.deferred)

    @abstractmethod
    def ask_for_more(self) -> None:
        """Let the client send the rest of a request or message, however large it may be."""

    def defer(self, steps: Iterator[None]) -> None:
        """Run long work on the answer, one step in each turn of the loop, after the work that was deferred before."""
        if self.deferred:
            self.deferred.append(steps)
        else:
            self.deferred = deque([steps])
            self._step(self.deferred)

    async def drained(self) -> None:
        """Wait until the exchange is not congested."""
        while self.is_congested:
            self._drained = self._drained or asyncio.Event()
            await self._drained.wait()

    async def arrival(self) -> None:
        """Wait until more of the body, or its end, has arrived."""
        self._arrival = self.worker.loop.create_future()
        self.ask_for_more()
        await self._arrival

    def take(self, length: int) -> None:
        """Remove the start of the body, which a stream has read."""
        if isinstance(self.body, bytearray):
            del self.body[:length]
        else:
            self.body = self.body[length:]
        if length:
            self._seen_at = None
        self._hold(min(self._held_bytes, len(self.body)))

    def free_body(self) -> None:
        self.body = b""
        self._hold(0)

    def fail(self, error: Exception) -> None:
        """End the answer with an error, and stop the route."""
        if not self.is_answered:
            self.route.refuse(self, error)
        self._interrupt()

    # ---------------------------------------------------------------- for connections

    def open(self) -> None:
        worker = self.worker
        worker.metrics["requests_total"] += 1
        if (counters := self.route.counters) is not None:
            worker.metrics[counters.started] += 1
        worker.open_count += 1
        self.connection.open_count += 1
        streams_max = worker.settings.streams_max
        try:
            if worker.is_stopping:
                raise node_stopping()
            if worker.open_count > streams_max or len(worker.running) >= streams_max:
                raise Overloaded(f"this worker has {streams_max} open requests and streams; retry later")
            if worker.open_count > CROWDED * streams_max:
                if self.head.token or self.connection.subject:  # a new connection has no name yet
                    with suppress(RequestError):  # the route refuses it later, if it needs a caller
                        self.route.admit(self)
                held_by = attrgetter("open_count")
                worker.shares.require_room(self.connection, "streams_max", worker.open_count, streams_max, held_by)
            if self.route.is_stream:
                self._admit()
                self._start()
        except RequestError as error:
            self.fail(error)

    def feed(self, data: bytes) -> None:
        if self.is_answered:
            return
        if not self.body and len(data) <= SMALL_BYTES:
            self.body = data
        else:
            try:
                self._append(data)
            except RequestError as error:
                self.fail(error)
        if self._arrival is not None:
            self._wake()

    def complete(self) -> None:
        self.is_complete = True
        if self.route.is_stream:
            self._wake()
        elif not self.is_answered:
            self._start()

    def close(self) -> None:
        """Forget the exchange, because its answer is sent or its client has left."""
        if self.is_closed:
            return
        self.is_closed = True
        self.worker.open_count -= 1
        self.connection.open_count -= 1
        if not self.is_complete and self not in self.worker.running:
            self.body = b""  # a closed connection may stay in memory until the next garbage collection
        if not self.is_answered:
            self.is_answered = True
            if (counters := self.route.counters) is not None:
                self.worker.metrics[counters.cancelled] += 1
            self._interrupt()
        if self._held_bytes and self not in self.worker.running:
            self._hold(0)

    def expire(self, now: float) -> None:
        """Refuse a request, or a message of a stream, that arrives too slowly. Time counts from the first call, and
        only while the server waits for the client."""
        if self.is_complete or (self.route.is_stream and not (self.body and self._arrival)):
            return
        timeout_s = self.worker.settings.request_timeout_s
        if self._seen_at is None:
            self._seen_at = now
        elif now - max(self._seen_at, self.connection.full_at) >= timeout_s:
            self.fail(InvalidRequest(f"the request was not complete after {timeout_s:g} s", code="request_timeout"))

    def shut_down(self) -> None:
        """Refuse the exchange, unless it is a complete request that will be answered soon."""
        if self.route.waits or not self.is_complete:
            self.fail(node_stopping())

    def notify_drained(self) -> None:
        """Wake the tasks that wait in `drained`."""
        if self._drained is not None and not self.is_congested:
            self._drained.set()
            self._drained = None

    # ---------------------------------------------------------------- steps

    def _admit(self) -> None:
        try:
            self.route.admit(self)
        except SignInPending as pending:
            pending.answered.add_done_callback(self._admit_again)

    def _admit_again(self, _answered: object) -> None:
        """Free a body that is still arriving, if the sign-in has refused its token."""
        if not (self.is_answered or self.is_complete or self.route.is_stream):
            try:
                self._admit()
            except RequestError as error:
                self.fail(error)

    def _append(self, data: bytes) -> None:
        length = len(self.body) + len(data)
        if length > BODY_BYTES_MAX:
            raise InvalidRequest(f"the request has more than {BODY_BYTES_MAX} bytes", code="command_too_large")
        if length > self.route.small_bytes:
            if not self._held_bytes:
                self._admit()
            used, most = self.worker.bodies_bytes + len(data), self.worker.settings.bodies_bytes_max
            self.worker.shares.require_room(
                self.connection, "bodies_bytes_max", used, most, attrgetter("bodies_bytes")
            )
            if used > most:
                raise Overloaded("this worker is receiving too many large requests; retry later")
            self._hold(length)
        if not isinstance(self.body, bytearray):
            self.body = bytearray(self.body)
        self.body += data
        if not self.route.is_stream:
            self.ask_for_more()

    def _hold(self, length: int) -> None:
        self.worker.bodies_bytes += length - self._held_bytes
        self.connection.bodies_bytes += length - self._held_bytes
        self._held_bytes = length

    def _wake(self) -> None:
        arrival, self._arrival = self._arrival, None
        if arrival is not None and not arrival.done():
            arrival.set_result(None)

    def _start(self) -> None:
        self.worker.running[self] = self.worker.loop.create_task(self._run())

    async def _run(self) -> None:
        self._is_running = True
        try:
            while True:
                if self.route.is_write and self.worker.loop.time() > self.connection.checked_until:
                    self._check_fresh()
                if not self.is_answered:
                    await self.route.run(self)
                if (pause := self.pause) is None:
                    break
                self.pause = None
                await pause()
        finally:
            self._is_running = False
            del self.worker.running[self]
            if self._held_bytes:
                self.free_body()

    def _check_fresh(self) -> None:
        try:
            self.connection.check_fresh()
        except RequestError as error:
            self.fail(error)

    def _step(self, deferred: deque[Iterator[None]]) -> None:
        while deferred and not self.is_answered:
            for _ in deferred[0]:
                self.worker.loop.call_soon(self._step, deferred)
                return
            deferred.popleft()
        deferred.clear()
        self.notify_drained()

    def _interrupt(self) -> None:
        """Cancel the route. A task that has not started is left alone: it would skip its `finally`."""
        if self._is_running and not self.route.is_write:
            self._is_running = False
            self.worker.running[self].cancel()
