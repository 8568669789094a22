"""The routes that serve RPC methods: authenticate, decode, call, and encode the response or error."""

from __future__ import annotations

import asyncio
from contextlib import aclosing, closing
from functools import partial
from time import perf_counter
from typing import Any, Final, Generic, Protocol

from google.protobuf.message import Message

from raftkv_core.errors import InvalidRequest, Unavailable
from raftkv_core.interfaces.transport import LeaderMonitor, Store
from raftkv_core.values import LeaderState
from raftkv_server.auth import Authenticator, LimitedStore, RateLimited, SignInPending, Unauthorized
from raftkv_server.frontend import to_request_error
from raftkv_server.frontend.connections import failures_of, is_server_error, slow_requests
from raftkv_transport_etcd.calls.rate_limit_delay import delay
from raftkv_transport_etcd.connections.exchange import SMALL_BYTES, Exchange
from raftkv_transport_etcd.connections.headers import HEAD_BYTES_MAX, Head
from raftkv_transport_etcd.error_mapping import Failure, failure_of
from raftkv_transport_etcd.grpc_metrics import CallCounters
from raftkv_transport_etcd.services.rpc_types import LongRange, RequestT, ServerStreaming, Streaming, Unary

__all__ = ["BaseRoute", "Codec", "ServerStreamRoute", "StreamRoute", "UnaryRoute"]

RECEIVED_MAX: Final = 256
"""The number of requests of one stream to handle before yielding to other clients."""
ELECTION_WAIT_S: Final = 0.5
"""How long a new stream with `WithRequireLeader` waits during an election.

Clients of a stopping leader reconnect at exactly that time, and would otherwise abandon their watches.
"""


class Codec(Protocol):
    """The wire encoding of RPCs: gRPC or JSON. Decoding methods raise InvalidRequest for malformed input."""

    counters: CallCounters | None

    def request(self, exchange: Exchange, kind: type[RequestT]) -> RequestT:
        """Decode the single request of a unary call from its complete body."""

    def requests(self, exchange: Exchange, kind: type[RequestT], count_max: int) -> list[RequestT]:
        """Decode and consume up to `count_max` fully received requests of a streaming RPC."""

    def answer(self, exchange: Exchange, response: Message) -> None: ...

    async def answer_long(self, exchange: Exchange, response: LongRange) -> None:
        """Send a large range incrementally as one response, which stays incomplete if a part raises."""

    def send(self, exchange: Exchange, response: bytes, kind: type[Message]) -> None:
        """Send one serialized response of a streaming RPC."""

    def end(self, exchange: Exchange) -> None:
        """End a streaming RPC without an error."""

    def refuse(self, exchange: Exchange, failure: Failure) -> None:
        """End a unary or streaming RPC with the error `failure`."""


class BaseRoute:
    """Base class for routes, with the authentication and error handling that all RPC methods share."""

    is_stream = is_write = waits = False
    small_bytes = SMALL_BYTES

    def __init__(self, codec: Codec, authenticator: Authenticator) -> None:
        self.codec = codec
        self.counters = codec.counters
        self._authenticator = authenticator

    def admit(self, exchange: Exchange) -> LimitedStore:
        """Authenticate the client, and return the store restricted to its permissions."""
        head = exchange.head
        connection = exchange.connection
        if head.is_from_browser:
            self._refuse_cross_site_request(head)

        try:
            store = self._authenticator.enter(head.token, connection.subject, connection.address)
        except Unauthorized as error:
            if head.token:
                raise
            # etcd's clients expect different errors for a missing token and for a wrong one.
            raise Unauthorized(str(error), code="no_token") from None

        # An open listener requires no login, so it cannot tell users apart.
        if not (self._authenticator.is_open or connection.is_closing):
            # The connection now counts towards this user's fair share of the worker's resources.
            connection.worker.shares.assign(connection, store.share)
        return store

    async def authenticate(self, exchange: Exchange) -> LimitedStore:
        """Authenticate like `admit`, but wait if an authentication plugin is still checking the token."""
        while True:
            try:
                return self.admit(exchange)
            except SignInPending as pending:
                await pending.wait()

    def _refuse_cross_site_request(self, head: Head) -> None:
        """Prevent CSRF: reject browser requests unless a token authenticates them.

        Any web page can make a browser send a POST, even to loopback and with a client certificate.
        """
        if head.is_from_browser and (self._authenticator.is_open or not head.token):
            raise InvalidRequest("browser requests need authentication enabled, and a token", code="foreign_origin")

    def refuse(self, exchange: Exchange, error: Exception) -> None:
        exchange.worker.metrics["failures_total"] += 1
        if is_server_error(error):
            exchange.worker.metrics["server_errors_total"] += 1
        self.codec.refuse(exchange, failure_of(error, is_write=self.is_write))
        # The traceback forms a reference cycle that would keep the request body alive.
        error.__traceback__ = None


class UnaryRoute(BaseRoute):
    def __init__(self, codec: Codec, authenticator: Authenticator, method: Unary[Any], store: Store) -> None:
        super().__init__(codec, authenticator)
        self._leader = store.leader_monitor()
        self._failures = failures_of(store)
        self._method = method
        self.is_write = method.kind == "write"
        self.waits = method.kind == "wait"
        is_always_anonymous = method.answer is None
        if is_always_anonymous:
            # Authenticate is such a method, and its password may be as long as a token header.
            self.small_bytes = HEAD_BYTES_MAX

    async def run(self, exchange: Exchange) -> None:  # noqa: PLR0912 - hot path; function calls are costly
        """Serve one unary RPC: authenticate, decode the request, call the method, and send the response or error.

        A method has a handler for authenticated callers (`answer`), one for anonymous callers, or both. If the
        request must wait before it has had any effect, this sets `exchange.pause`, and is called again afterwards.
        """
        method = self._method
        codec = self.codec
        # The user's store is None until an authenticated handler starts. The `except` clauses rely on that.
        store = None
        began = perf_counter()
        # The log of slow calls shows this for a call that ends without a result, including one that will run again.
        outcome = "cancelled"

        try:
            needs_leader = exchange.head.needs_leader
            if needs_leader:
                self._leader.require_leader()

            if method.answer is not None and (method.answer_anonymous is None or self._is_authenticated(exchange)):
                admitted_store = self.admit(exchange)
                request = codec.request(exchange, method.request)
                store = admitted_store
                # A rate limit may refuse the call at its start, but not halfway through.
                store.begin_request()
                if needs_leader and self.waits:
                    # A call that blocks, such as Lock, must also fail if the leader is lost meanwhile.
                    with self._leader.guard():
                        response = await method.answer(store, request)
                else:
                    response = await method.answer(store, request)
            else:
                assert method.answer_anonymous is not None
                self._refuse_cross_site_request(exchange.head)
                request = codec.request(exchange, method.request)
                response = await method.answer_anonymous(request, exchange.connection.address)

            if isinstance(response, LongRange):
                with closing(response):
                    await codec.answer_long(exchange, response)
            else:
                codec.answer(exchange, response)

            outcome = "ok"
        except SignInPending as pending:
            # A plugin is still checking the token. Only a handler that has not started can safely run again.
            if store is None:
                exchange.pause = pending.wait
            else:
                self.refuse(exchange, pending)
        except RateLimited as refusal:
            # etcd's clients give up after a rate-limit error, so the request is delayed and run again instead.
            assert store is not None
            exchange.pause = partial(delay, exchange, store.name, refusal.with_traceback(None))
        except Exception as error:  # noqa: BLE001 - the client gets an error, and a bug is logged
            outcome = to_request_error(error).outcome
            if store is None and isinstance(error, Unavailable):
                self._count_failure_before_store(error)
            self.refuse(exchange, error)
        finally:
            duration_s = perf_counter() - began
            if duration_s >= slow_requests.threshold_s and not self.waits:
                _log_slow_call(exchange, store, duration_s, outcome)

    def _count_failure_before_store(self, error: Unavailable) -> None:
        """Report to `raftkv doctor` that a request has failed before it reached the store, as in a sign-in."""
        if self.is_write:
            self._failures.writes.add_error(error)
        elif self._method.path.endswith("/Range"):
            self._failures.reads.add_error(error)

    def _is_authenticated(self, exchange: Exchange) -> bool:
        """Return whether the client has valid credentials. Missing ones are not audited as a denial."""
        if not (self._authenticator.is_open or exchange.head.token or exchange.connection.subject):
            return False
        try:
            self.admit(exchange)
        except Unauthorized:
            return False
        return True


def _log_slow_call(exchange: Exchange, store: LimitedStore | None, duration_s: float, outcome: str) -> None:
    slow_requests.log(
        operation=exchange.head.path.decode("latin-1"),
        user="" if store is None else store.name,
        client=exchange.connection.address,
        duration_s=round(duration_s, 3),
        outcome=outcome,
    )


class ServerStreamRoute(BaseRoute):
    waits = True

    def __init__(
        self, codec: Codec, authenticator: Authenticator, method: ServerStreaming[Any], leader: LeaderMonitor
    ) -> None:
        super().__init__(codec, authenticator)
        self._method = method
        self._leader = leader

    async def run(self, exchange: Exchange) -> None:
        """Serve an RPC with one request and a stream of responses, which are sent as fast as the client reads."""
        method = self._method
        codec = self.codec
        try:
            if exchange.head.needs_leader:
                self._leader.require_leader()
            if method.serve is None:
                # Only a method that needs no authentication, such as the health watch, has no `serve`.
                assert method.serve_anonymous is not None
                responses = method.serve_anonymous(codec.request(exchange, method.request))
            else:
                store = await self.authenticate(exchange)
                # A rate limit may refuse the call at its start, but not halfway through.
                store.begin_request()
                responses = method.serve(store, codec.request(exchange, method.request))

            async with aclosing(responses):
                async for response in responses:
                    codec.send(exchange, response, method.response)
                    await exchange.drained()
            codec.end(exchange)
        except Exception as error:  # noqa: BLE001 - the client gets an error, and a bug is logged
            self.refuse(exchange, error)


class StreamRoute(BaseRoute):
    is_stream = waits = True

    def __init__(self, codec: Codec, authenticator: Authenticator, method: Streaming[Any], store: Store) -> None:
        super().__init__(codec, authenticator)
        self._method = method
        self._leader = store.leader_monitor()
        self._failures = failures_of(store)

    def refuse(self, exchange: Exchange, error: Exception) -> None:
        if self._method.path.endswith("/Watch"):
            self._failures.reads.add_watch_error(error)
        super().refuse(exchange, error)

    async def run(self, exchange: Exchange) -> None:
        """Serve a bidirectional stream. If the client requires a leader, the stream fails whenever there is none."""
        try:
            if exchange.head.needs_leader:
                await self._require_leader_after_election()
                with self._leader.guard():
                    await self._serve(exchange)
            else:
                await self._serve(exchange)
            self.codec.end(exchange)
        except Exception as error:  # noqa: BLE001 - the client gets an error, and a bug is logged
            self.refuse(exchange, error)

    async def _require_leader_after_election(self) -> None:
        """Raise Unavailable if there is no leader, but first give a running election a moment to finish."""
        if self._leader.state is LeaderState.ELECTION:
            # When a leader stops, its clients reconnect during the election. An error would end their watches.
            await asyncio.sleep(ELECTION_WAIT_S)
        self._leader.require_leader()

    async def _serve(self, exchange: Exchange) -> None:
        store = await self.authenticate(exchange)
        # A rate limit may refuse the call at its start, but not halfway through.
        store.begin_request()
        await self._method.serve(store, _Call(exchange, self.codec, self._method))


class _Call(Generic[RequestT]):
    """Implements `Call`, a bidirectional RPC stream, on top of an HTTP exchange."""

    def __init__(self, exchange: Exchange, codec: Codec, method: Streaming[RequestT]) -> None:
        self._exchange = exchange
        self._codec = codec
        self._method = method
        self.drained = exchange.drained
        self.fail = exchange.fail
        self.user_agent = exchange.head.user_agent

    async def receive(self) -> list[RequestT]:
        exchange = self._exchange
        # Requests are waiting already, so the loop below would never yield to other clients.
        if exchange.body:
            await asyncio.sleep(0)

        while True:
            found = self._codec.requests(exchange, self._method.request, RECEIVED_MAX)
            if found or exchange.is_complete:
                return found
            await exchange.arrival()

    def send(self, response: bytes) -> None:
        self._codec.send(self._exchange, response, self._method.response)

    @property
    def is_congested(self) -> bool:
        return self._exchange.is_congested
