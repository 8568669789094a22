"""etcd's JSON gateway, on either version of HTTP. A stream is a sequence of documents in both directions."""

from __future__ import annotations

import json
from typing import Any, Final

import msgspec
from google.protobuf.message import Message

from raftkv_core.errors import InvalidRequest
from raftkv_transport_etcd.calls.documents import document_of, message_of
from raftkv_transport_etcd.connections.exchange import Exchange
from raftkv_transport_etcd.connections.heads import Fields
from raftkv_transport_etcd.failures import Failure, GrpcStatus
from raftkv_transport_etcd.services.kinds import RequestT

__all__ = ["Gateway", "answer_document"]

STREAMED_BYTES_MAX: Final = 8 << 10
"""Limit on one request of a stream, which is parsed again whenever more of it arrives."""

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
_decode_first: Final = json.JSONDecoder().raw_decode


class Gateway:
    """A `Coding`."""

    def request(self, exchange: Exchange, kind: type[RequestT]) -> RequestT:
        try:
            document = msgspec.json.decode(exchange.body or b"{}")
        except (msgspec.DecodeError, ValueError, RecursionError) as error:
            raise InvalidRequest(f"the body is not JSON: {error}", code="malformed") from None
        return message_of(kind, document)

    def requests(self, exchange: Exchange, kind: type[RequestT], most: int) -> list[RequestT]:
        found: list[RequestT] = []
        while len(found) < most and exchange.body:
            text = exchange.body[:STREAMED_BYTES_MAX].decode("latin-1")  # one character a byte; no member is text
            if blank := len(text) - len(text.lstrip()):
                exchange.take(blank)
                continue
            try:
                document, length = _decode_first(text)
            except (ValueError, RecursionError):
                if found or not (exchange.is_complete or len(text) == STREAMED_BYTES_MAX):
                    break
                raise InvalidRequest(
                    f"a request of a stream must be JSON of at most {STREAMED_BYTES_MAX} bytes", code="malformed"
                ) from None
            found.append(message_of(kind, document))
            exchange.take(length)
        return found

    def answer(self, exchange: Exchange, response: Message) -> None:
        exchange.answer(_OK, _encode(document_of(response)))

    def send(self, exchange: Exchange, response: bytes, kind: type[Message]) -> None:
        if not exchange.has_begun:
            exchange.begin(_OK)
        exchange.send(_encode({"result": document_of(kind.FromString(response))}) + b"\n")

    def end(self, exchange: Exchange) -> None:
        if exchange.has_begun:
            exchange.end()
        else:
            exchange.answer(_OK, b"")

    def refuse(self, exchange: Exchange, failure: Failure) -> None:
        status, code, text = _HTTP_STATUS[failure.status], int(failure.status), failure.text
        if exchange.has_begun:
            exchange.send(_encode({"error": {"grpc_code": code, "http_code": status, "message": text}}) + b"\n")
            exchange.end()
        else:
            answer_document(exchange, status, {"error": text, "message": text, "code": code}, *failure.ours)


def answer_document(exchange: Exchange, status: int, document: dict[str, Any], *more: tuple[bytes, bytes]) -> None:
    exchange.answer(Fields(status, *_TYPE, *more), b"" if exchange.head.method == b"HEAD" else _encode(document))
