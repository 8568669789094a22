"""The interface that gRPC and the JSON gateway implement to carry calls."""

from __future__ import annotations

from typing import Protocol

from google.protobuf.message import Message

from raftkv_transport_etcd.connections.exchange import Exchange
from raftkv_transport_etcd.failures import Failure
from raftkv_transport_etcd.services.kinds import RequestT

__all__ = ["Coding"]


class Coding(Protocol):
    """Methods that read raise InvalidRequest for a malformed request."""

    def request(self, exchange: Exchange, kind: type[RequestT]) -> RequestT:
        """Read the only request from a complete body."""

    def requests(self, exchange: Exchange, kind: type[RequestT], most: int) -> list[RequestT]:
        """Take the requests of a stream that have arrived completely, at most `most`."""

    def answer(self, exchange: Exchange, response: Message) -> None: ...

    def send(self, exchange: Exchange, response: bytes, kind: type[Message]) -> None:
        """Send one serialized response of a stream."""

    def end(self, exchange: Exchange) -> None:
        """End a stream without an error."""

    def refuse(self, exchange: Exchange, failure: Failure) -> None:
        """End a call or a stream with an error."""
