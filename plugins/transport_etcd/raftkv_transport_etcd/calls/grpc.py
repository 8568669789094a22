"""gRPC on HTTP/2: each message has a prefix with its length, and the trailers carry the status."""

from __future__ import annotations

from struct import Struct
from typing import Final

from google.protobuf.message import DecodeError, Message

from raftkv_core.errors import InvalidRequest
from raftkv_core.limits import COMMAND_BYTES_MAX
from raftkv_transport_etcd.connections.exchange import Exchange
from raftkv_transport_etcd.connections.headers import Fields
from raftkv_transport_etcd.error_mapping import Failure, printable
from raftkv_transport_etcd.grpc_metrics import RECEIVED_BYTES, SENT_BYTES, CallCounters
from raftkv_transport_etcd.services.rpc_types import LongRange, RequestT

__all__ = ["Grpc"]

_PREFIX: Final = Struct(">BL")
"""The gRPC message prefix: the compression flag and the message length."""
_PREFIX_BYTES: Final = _PREFIX.size
_TYPE: Final = b"content-type", b"application/grpc"
_BEGIN: Final = Fields(200, _TYPE)
_OK: Final = Fields(None, (b"grpc-status", b"0"))
_EMPTY_STREAM: Final = Fields(200, _TYPE, (b"grpc-status", b"0"))


class Grpc:
    """The gRPC `Codec` for one call type. It counts finished calls; `Exchange` counts cancelled ones."""

    def __init__(self, counters: CallCounters) -> None:
        self.counters: CallCounters | None = counters
        self._handled = counters.handled

    def request(self, exchange: Exchange, kind: type[RequestT]) -> RequestT:
        body = exchange.body
        length = len(body) - _PREFIX_BYTES
        if length < 0 or _PREFIX.unpack_from(body)[1] != length:
            raise InvalidRequest("this method takes exactly one message", code="malformed")
        exchange.worker.grpc_counts[RECEIVED_BYTES] += length
        return _decode_message(kind, body[_PREFIX_BYTES:], body[0])

    def requests(self, exchange: Exchange, kind: type[RequestT], count_max: int) -> list[RequestT]:
        """Decode and consume up to `count_max` complete gRPC messages from the start of a streamed request body."""
        decoded: list[RequestT] = []
        body = exchange.body
        offset = 0
        while len(decoded) < count_max and len(body) - offset >= _PREFIX_BYTES:
            is_compressed, length = _PREFIX.unpack_from(body, offset)
            if length > COMMAND_BYTES_MAX:
                raise InvalidRequest(f"a message has more than {COMMAND_BYTES_MAX} bytes", code="command_too_large")
            message_start = offset + _PREFIX_BYTES
            message_end = message_start + length
            if message_end > len(body):
                break
            decoded.append(_decode_message(kind, body[message_start:message_end], is_compressed))
            exchange.worker.grpc_counts[RECEIVED_BYTES] += length
            offset = message_end

        exchange.take(offset)
        if not decoded and exchange.is_complete and exchange.body:
            raise InvalidRequest("the stream ended in the middle of a message", code="malformed")
        return decoded

    def answer(self, exchange: Exchange, response: Message) -> None:
        serialized = response.SerializeToString()
        counts = exchange.worker.grpc_counts
        counts[self._handled[0]] += not exchange.is_answered
        counts[SENT_BYTES] += len(serialized)
        exchange.answer(_BEGIN, _PREFIX.pack(0, len(serialized)) + serialized, _OK)

    async def answer_long(self, exchange: Exchange, response: LongRange) -> None:
        """Send a large range as one gRPC message: its rows part by part, and then the other fields."""
        summary = response.summary.SerializeToString()
        exchange.begin(_BEGIN)
        exchange.send(_PREFIX.pack(0, response.size_bytes + len(summary)))
        async for part in response.parts:
            exchange.send(part)
            await exchange.drained()
        exchange.send(summary)
        exchange.worker.grpc_counts[SENT_BYTES] += response.size_bytes + len(summary)
        self.end(exchange)

    def send(self, exchange: Exchange, response: bytes, _kind: type[Message]) -> None:
        if not exchange.has_begun:
            exchange.begin(_BEGIN)
        exchange.worker.grpc_counts[SENT_BYTES] += len(response)
        exchange.send(_PREFIX.pack(0, len(response)) + response)

    def end(self, exchange: Exchange) -> None:
        exchange.worker.grpc_counts[self._handled[0]] += not exchange.is_answered
        if exchange.has_begun:
            exchange.end(_OK)
        else:
            exchange.answer(_EMPTY_STREAM, b"")

    def refuse(self, exchange: Exchange, failure: Failure) -> None:
        """Count the call as failed, and end it with the error's status in the trailers."""
        if not exchange.is_answered:
            exchange.worker.grpc_counts[self._handled[failure.status]] += 1

        status = (
            (b"grpc-status", b"%d" % failure.status),
            (b"grpc-message", printable(failure.text)),
            *failure.headers,
        )
        if exchange.has_begun:
            exchange.end(Fields(None, *status))
        else:
            exchange.answer(Fields(200, _TYPE, *status), b"")


def _decode_message(kind: type[RequestT], serialized: bytes | bytearray, is_compressed: int) -> RequestT:
    if is_compressed:
        raise InvalidRequest("requests must not be compressed; turn compression off", code="unimplemented")
    try:
        return kind.FromString(bytes(serialized))
    except DecodeError:
        raise InvalidRequest(f"the gRPC message cannot be decoded as {kind.__name__}", code="malformed") from None
