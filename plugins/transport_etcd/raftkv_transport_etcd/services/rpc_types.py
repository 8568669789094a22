"""The kinds of method: one request with one answer or with many, or a stream of both."""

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
    """A stream, over gRPC or as JSON. Its task is cancelled when the client leaves."""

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
        """End the stream from another task."""


@dataclass(frozen=True)
class LongRange:
    """A RangeResponse that is sent as fast as its client reads."""

    summary: RangeResponse
    """All fields but the rows."""
    size_bytes: int
    """Of all parts."""
    parts: AsyncIterator[bytes]
    """Serialized responses that have only rows."""
    close: Callable[[], None]
    """Frees the parts that were not sent. Always call it."""


@dataclass(frozen=True)
class Unary(Generic[RequestT]):
    path: str
    routes: str
    """Paths of the JSON gateway, after `/v3/`, separated by spaces."""
    request: type[RequestT]
    answer: Callable[[LimitedStore, RequestT], Awaitable[Message | LongRange]] | None
    """None: credentials do not matter, and every client is anonymous."""
    kind: Literal["read", "write", "wait"] = "read"
    """A write runs on when its client leaves. A wait may take any time."""
    answer_anonymous: Callable[[RequestT, str], Awaitable[Message]] | None = None
    """Answers a client without valid credentials, given its address. None: such a client is refused."""


@dataclass(frozen=True)
class ServerStreaming(Generic[RequestT]):
    path: str
    routes: str
    request: type[RequestT]
    response: type[Message]
    serve: Callable[[LimitedStore, RequestT], AsyncGenerator[bytes, None]] | None
    """Yields serialized responses, and is resumed when the client has room. None: every client is anonymous."""
    serve_anonymous: Callable[[RequestT], AsyncGenerator[bytes, None]] | None = None


@dataclass(frozen=True)
class Streaming(Generic[RequestT]):
    path: str
    routes: str
    request: type[RequestT]
    response: type[Message]
    serve: Callable[[LimitedStore, Call[RequestT]], Awaitable[None]]


Method = Unary[Any] | ServerStreaming[Any] | Streaming[Any]
