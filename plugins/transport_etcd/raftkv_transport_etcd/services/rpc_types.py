"""Descriptors for the RPC types: unary, server-streaming and bidirectional."""

from __future__ import annotations

from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable
from dataclasses import dataclass
from typing import Any, Generic, Literal, Protocol, TypeVar

from google.protobuf.message import Message

from raftkv_server.auth import LimitedStore
from raftkv_transport_etcd.generated.etcd_pb2 import RangeResponse

__all__ = ["Call", "LongRange", "Method", "RequestT", "ServerStreaming", "Streaming", "Unary"]

RequestT = TypeVar("RequestT", bound=Message)


class Call(Protocol[RequestT]):
    """A bidirectional RPC stream, over gRPC or JSON. Its task is cancelled when the client disconnects."""

    user_agent: bytes

    async def receive(self) -> list[RequestT]:
        """Wait for the next requests, in order. Returns [] when the client will send no more."""

    def send(self, response: bytes) -> None:
        """Send a serialized response. It never waits, so check `is_congested`."""

    @property
    def is_congested(self) -> bool:
        """Whether the client is far behind with reading."""

    async def drained(self) -> None:
        """Wait until the stream is not congested."""

    def fail(self, error: Exception) -> None:
        """Close the stream with an error, from another task."""


@dataclass(frozen=True)
class LongRange:
    """A RangeResponse that is sent as fast as its client reads."""

    summary: RangeResponse
    """The response without its `kvs`."""
    size_bytes: int
    """The total size of `parts`."""
    parts: AsyncIterator[bytes]
    """Serialized RangeResponse fragments that contain only `kvs`."""
    close: Callable[[], None]
    """Frees the parts that were not sent. Always call it."""


@dataclass(frozen=True)
class Unary(Generic[RequestT]):
    path: str
    routes: str
    """Paths of the JSON gateway, after `/v3/`, separated by spaces."""
    request: type[RequestT]
    answer: Callable[[LimitedStore, RequestT], Awaitable[Message | LongRange]] | None
    """The handler for authenticated clients. If None, `answer_anonymous` serves every client."""
    kind: Literal["read", "write", "wait"] = "read"
    """The call type. A "write" completes even if its client disconnects; a "wait" may block indefinitely."""
    answer_anonymous: Callable[[RequestT, str], Awaitable[Message]] | None = None
    """The handler for unauthenticated clients, which gets their address. If None, they are rejected."""


@dataclass(frozen=True)
class ServerStreaming(Generic[RequestT]):
    path: str
    routes: str
    request: type[RequestT]
    response: type[Message]
    serve: Callable[[LimitedStore, RequestT], AsyncGenerator[bytes, None]] | None
    """The handler, which yields serialized responses as the client reads. If None, `serve_anonymous` is used."""
    serve_anonymous: Callable[[RequestT], AsyncGenerator[bytes, None]] | None = None


@dataclass(frozen=True)
class Streaming(Generic[RequestT]):
    path: str
    routes: str
    request: type[RequestT]
    response: type[Message]
    serve: Callable[[LimitedStore, Call[RequestT]], Awaitable[None]]


Method = Unary[Any] | ServerStreaming[Any] | Streaming[Any]
