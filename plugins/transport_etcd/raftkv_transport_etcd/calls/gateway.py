"""etcd's JSON gateway over HTTP/1.1 or HTTP/2. Streams are sequences of JSON documents."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from itertools import chain
from time import monotonic
from typing import Any, Final

import msgspec
from google.protobuf.message import Message

from raftkv_core.errors import InvalidRequest
from raftkv_core.limits import WIDE_PARTS_MAX
from raftkv_server.frontend.connections import TIME_SLICE_S
from raftkv_transport_etcd.calls.json_mapping import PART_BYTES, document_of, message_of, parse_float, parts_of
from raftkv_transport_etcd.connections.exchange import Exchange
from raftkv_transport_etcd.connections.headers import Fields
from raftkv_transport_etcd.error_mapping import Failure, GrpcStatus
from raftkv_transport_etcd.generated.etcd_pb2 import RangeResponse
from raftkv_transport_etcd.grpc_metrics import CallCounters
from raftkv_transport_etcd.services.rpc_types import LongRange, RequestT

__all__ = ["Gateway", "answer_document"]

STREAMED_BYTES_MAX: Final = 16 << 10
"""The size limit of one request on a stream, which is parsed again whenever more of it arrives.

A watch request with two maximum-length keys fits.
"""
CHUNK_BYTES: Final = 256 << 10
"""A large response is sent in chunks of about this size."""
VALUES_MAX: Final = 16 * WIDE_PARTS_MAX
"""The maximum number of JSON values in a request: enough for the largest transaction, yet few enough to convert
without yielding to the event loop.
"""

_HTTP_STATUS: Final = {
    GrpcStatus.UNKNOWN: 500,
    GrpcStatus.INVALID_ARGUMENT: 400,
    GrpcStatus.NOT_FOUND: 404,
    GrpcStatus.PERMISSION_DENIED: 403,
    GrpcStatus.RESOURCE_EXHAUSTED: 429,
    GrpcStatus.FAILED_PRECONDITION: 412,
    GrpcStatus.OUT_OF_RANGE: 400,
    GrpcStatus.UNIMPLEMENTED: 501,
    GrpcStatus.UNAVAILABLE: 503,
    GrpcStatus.UNAUTHENTICATED: 401,
}
_TYPE: Final = (b"content-type", b"application/json"), (b"x-content-type-options", b"nosniff")
_OK: Final = Fields(200, *_TYPE)
_encode: Final = msgspec.json.Encoder().encode
_decode: Final = msgspec.json.Decoder(float_hook=parse_float).decode
_decode_first: Final = json.JSONDecoder(parse_float=parse_float).raw_decode


class Gateway:
    """The `Codec` that decodes requests and encodes responses as gateway JSON."""

    counters: CallCounters | None = None

    def request(self, exchange: Exchange, kind: type[RequestT]) -> RequestT:
        """Decode the body as one JSON request. Its values are counted roughly first, to bound the cost of parsing."""
        body = exchange.body or b"{}"
        if len(body) > VALUES_MAX and body.count(b",") + body.count(b"{") > VALUES_MAX:
            raise InvalidRequest(f"the request has more than {VALUES_MAX} values; split it", code="command_too_large")
        try:
            document = _decode(body)
        except (msgspec.DecodeError, ValueError, RecursionError) as error:
            raise InvalidRequest(f"the body is not JSON: {error}", code="malformed") from None
        return message_of(kind, document)

    def requests(self, exchange: Exchange, kind: type[RequestT], count_max: int) -> list[RequestT]:
        """Decode and consume up to `count_max` complete JSON documents from the start of a streamed request body."""
        decoded: list[RequestT] = []
        while len(decoded) < count_max and exchange.body:
            # Latin-1 keeps one character per byte. It garbles nothing, because streamed requests have no text fields.
            text = exchange.body[:STREAMED_BYTES_MAX].decode("latin-1")
            leading_whitespace = len(text) - len(text.lstrip())
            if leading_whitespace:
                exchange.take(leading_whitespace)
                continue

            try:
                document, length = _decode_first(text)
            except (ValueError, RecursionError):
                may_be_incomplete = not exchange.is_complete and len(text) < STREAMED_BYTES_MAX
                if decoded or may_be_incomplete:
                    # The valid requests are served first. The next call tries this document again.
                    break
                raise InvalidRequest(
                    f"each request in a stream must be JSON of at most {STREAMED_BYTES_MAX} bytes", code="malformed"
                ) from None

            decoded.append(message_of(kind, document))
            exchange.take(length)

        return decoded

    def answer(self, exchange: Exchange, response: Message) -> None:
        if response.ByteSize() <= PART_BYTES:
            exchange.answer(_OK, _encode(document_of(response)))
        else:
            exchange.defer(_concatenate_and_send(parts_of(response), partial(exchange.answer, _OK)))

    async def answer_long(self, exchange: Exchange, response: LongRange) -> None:
        """Send a large range as one JSON object, in chunks, yielding to other clients in between."""
        exchange.begin(_OK)
        # The summary's closing brace is cut off, so that the rows can follow inside the same object.
        gathered = bytearray(_encode(document_of(response.summary))[:-1])
        separator = b',"kvs":['
        async for part in response.parts:
            until = monotonic() + TIME_SLICE_S
            for row in RangeResponse.FromString(part).kvs:
                gathered += separator + _encode(document_of(row))
                separator = b","
                if len(gathered) >= CHUNK_BYTES or monotonic() > until:
                    exchange.send(bytes(gathered))
                    gathered.clear()
                    await asyncio.sleep(0)
                    await exchange.drained()
                    until = monotonic() + TIME_SLICE_S

        exchange.send(bytes(gathered) + b"]}")
        exchange.end()

    def send(self, exchange: Exchange, response: bytes, kind: type[Message]) -> None:
        """Send one response of a stream as a line of JSON. A large one, and any after it, is converted in steps."""
        if not exchange.has_begun:
            exchange.begin(_OK)
        message = kind.FromString(response)
        if len(response) <= PART_BYTES and not exchange.deferred:
            exchange.send(_encode({"result": document_of(message)}) + b"\n")
        else:
            exchange.defer(_concatenate_and_send(chain([b'{"result":'], parts_of(message), [b"}\n"]), exchange.send))

    def end(self, exchange: Exchange) -> None:
        if exchange.has_begun:
            exchange.defer(_concatenate_and_send([], lambda _nothing: exchange.end()))
        else:
            exchange.answer(_OK, b"")

    def refuse(self, exchange: Exchange, failure: Failure) -> None:
        """Send an error: as the last line of a stream that has begun, or else as the whole response."""
        status = _HTTP_STATUS[failure.status]
        code = int(failure.status)
        text = failure.text
        if exchange.has_begun:
            error = {"code": code, "grpc_code": code, "http_code": status, "message": text}
            exchange.send(_encode({"error": error}) + b"\n")
            exchange.end()
        else:
            answer_document(exchange, status, {"error": text, "message": text, "code": code}, *failure.headers)


def _concatenate_and_send(parts: Iterable[bytes], send: Callable[[bytes], None]) -> Iterator[None]:
    """Concatenate `parts` and send them, yielding after each time slice so that other clients are served."""
    gathered = bytearray()
    until = monotonic() + TIME_SLICE_S
    for part in parts:
        gathered += part
        if monotonic() > until:
            yield
            until = monotonic() + TIME_SLICE_S
    send(bytes(gathered))


def answer_document(exchange: Exchange, status: int, document: dict[str, Any], *more: tuple[bytes, bytes]) -> None:
    exchange.answer(Fields(status, *_TYPE, *more), b"" if exchange.head.method == b"HEAD" else _encode(document))
