"""Runs a method for an exchange: checks the credentials, decodes, calls, and encodes the response or the error."""

from __future__ import annotations

import asyncio
from contextlib import nullcontext
from typing import Any, Final, Generic

from raftkv_core.errors import InvalidRequest
from raftkv_core.interfaces.transport import LeaderMonitor
from raftkv_core.values import LeaderState
from raftkv_server.auth import Authenticator, LimitedStore, Unauthorized
from raftkv_transport_etcd.calls.coding import Coding
from raftkv_transport_etcd.connections.exchange import Exchange
from raftkv_transport_etcd.connections.heads import Head
from raftkv_transport_etcd.failures import failure_of
from raftkv_transport_etcd.services.kinds import RequestT, Streaming, Unary

__all__ = ["CodedRoute", "StreamRoute", "UnaryRoute"]

RECEIVED_MAX: Final = 256
"""Requests of a stream that are handled before other clients get their turn."""
ELECTION_WAIT_S: Final = 0.5
"""How long a new stream that needs a leader waits during an election. The clients of a leader that stops arrive at
just that time, and would give their watches up."""


class CodedRoute:
    """The part of a `Route` that does not depend on the method."""

    is_stream = is_write = waits = False

    def __init__(self, coding: Coding, door: Authenticator) -> None:
        self.coding = coding
        self._door = door

    def admit(self, exchange: Exchange) -> LimitedStore:
        """Return the store with the client's rights."""
        head, connection = exchange.head, exchange.connection
        if head.is_from_browser:
            self._check_origin(head)
        try:
            return self._door.enter(head.token, connection.subject, connection.address)
        except Unauthorized as error:
            if head.token:
                raise
            raise Unauthorized(str(error), code="no_token") from None

    def _check_origin(self, head: Head) -> None:
        """Any web page can make a browser send a POST, also to loopback, and also with a certificate."""
        if head.is_from_browser and (self._door.is_open or not head.token):
            raise InvalidRequest("web pages need a token, and a listener that requires one", code="foreign_origin")

    def refuse(self, exchange: Exchange, error: Exception) -> None:
        exchange.worker.figures["failures_total"] += 1
        self.coding.refuse(exchange, failure_of(error))


class UnaryRoute(CodedRoute):
    def __init__(self, coding: Coding, door: Authenticator, method: Unary[Any], leader: LeaderMonitor) -> None:
        super().__init__(coding, door)
        self._leader = leader
        self._method = method
        self.is_write, self.waits = method.kind == "write", method.kind == "wait"

    async def run(self, exchange: Exchange) -> None:
        method, coding = self._method, self.coding
        try:
            if needs_leader := exchange.head.needs_leader:
                self._leader.require_leader()
            if method.answer is not None and (method.answer_stranger is None or self._is_known(exchange)):
                store, request = self.admit(exchange), coding.request(exchange, method.request)
                if needs_leader and self.waits:
                    with self._leader.guard():
                        response = await method.answer(store, request)
                else:
                    response = await method.answer(store, request)
            else:
                assert method.answer_stranger is not None
                self._check_origin(exchange.head)
                request = coding.request(exchange, method.request)
                response = await method.answer_stranger(request, exchange.connection.address)
            coding.answer(exchange, response)
        except Exception as error:  # noqa: BLE001 - the client gets an error, and a defect is logged
            self.refuse(exchange, error)

    def _is_known(self, exchange: Exchange) -> bool:
        """Return whether the client has valid credentials. Having none is no refusal for the audit log."""
        if not (self._door.is_open or exchange.head.token or exchange.connection.subject):
            return False
        try:
            self.admit(exchange)
        except Unauthorized:
            return False
        return True


class StreamRoute(CodedRoute):
    is_stream = waits = True

    def __init__(self, coding: Coding, door: Authenticator, method: Streaming[Any], leader: LeaderMonitor) -> None:
        super().__init__(coding, door)
        self._method = method
        self._leader = leader

    async def run(self, exchange: Exchange) -> None:
        try:
            if needs_leader := exchange.head.needs_leader:
                if self._leader.state is LeaderState.ELECTION:
                    await asyncio.sleep(ELECTION_WAIT_S)
                self._leader.require_leader()
            with self._leader.guard() if needs_leader else nullcontext():
                await self._method.serve(self.admit(exchange), _Call(exchange, self.coding, self._method))
            self.coding.end(exchange)
        except Exception as error:  # noqa: BLE001 - the client gets an error, and a defect is logged
            self.refuse(exchange, error)


class _Call(Generic[RequestT]):
    """A `Call` on an exchange."""

    def __init__(self, exchange: Exchange, coding: Coding, method: Streaming[RequestT]) -> None:
        self._exchange = exchange
        self._coding = coding
        self._method = method
        self.drained = exchange.drained
        self.fail = exchange.fail

    async def receive(self) -> list[RequestT]:
        exchange = self._exchange
        if exchange.body:
            await asyncio.sleep(0)
        while not (found := self._coding.requests(exchange, self._method.request, RECEIVED_MAX)):
            if exchange.is_complete:
                break
            await exchange.arrival()
        return found

    def send(self, response: bytes) -> None:
        self._coding.send(self._exchange, response, self._method.response)

    @property
    def is_congested(self) -> bool:
        return self._exchange.is_congested
