"""etcd's clients for `benchmarks.many_clients`: leases, puts, and watches that cost the client next to nothing.

A watch is a pre-encoded gRPC request on a connection of its own, because ten thousand channels of a gRPC library
would leave the server no CPU time. A watch can receive only 64 KiB, as it never extends its HTTP/2 flow-control
window.
"""

from __future__ import annotations

from typing import Final

import grpc

__all__ = ["CREATED", "EtcdClient", "watch_request"]

CREATED: Final = b"\x18\x01"
"""The encoding of `created = true` in a WatchResponse."""
HEADERS: Final = {
    ":method": "POST",
    ":scheme": "http",
    ":path": "/etcdserverpb.Watch/Watch",
    ":authority": "127.0.0.1",
    "content-type": "application/grpc",
    "te": "trailers",
}


def watch_request(prefix: str) -> bytes:
    """Return the bytes that open a watch of `prefix`: the HTTP/2 preface, settings, headers and request message."""
    end = prefix[:-1] + chr(ord(prefix[-1]) + 1)
    message = _field(1, _field(1, prefix.encode()) + _field(2, end.encode()))
    headers = b"".join(b"\0" + _text(name) + _text(value) for name, value in HEADERS.items())
    data = b"\0" + len(message).to_bytes(4, "big") + message
    return (
        b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + _frame(4, 0, 0, b"") + _frame(1, 4, 1, headers) + _frame(0, 0, 1, data)
    )


class EtcdClient:
    """One connection of etcd's gRPC interface, for everything but watches."""

    def __init__(self, url: str) -> None:
        channel = grpc.insecure_channel(url.removeprefix("http://"))
        self._put: grpc.UnaryUnaryMultiCallable[bytes, bytes] = channel.unary_unary("/etcdserverpb.KV/Put")
        self._grant: grpc.UnaryUnaryMultiCallable[bytes, bytes] = channel.unary_unary(
            "/etcdserverpb.Lease/LeaseGrant"
        )
        self._keep: grpc.StreamStreamMultiCallable[bytes, bytes] = channel.stream_stream(
            "/etcdserverpb.Lease/LeaseKeepAlive"
        )

    def put(self, key: str, value: str, lease: int = 0) -> None:
        self._put(_field(1, key.encode()) + _field(2, value.encode()) + _field(3, lease))

    def grant(self, lease: int, ttl_s: int) -> None:
        self._grant(_field(1, ttl_s) + _field(2, lease))

    def keep_alive(self, lease: int) -> None:
        next(self._keep(iter((_field(1, lease),))))


def _field(number: int, value: bytes | int) -> bytes:
    """Encode a field of a protobuf message."""
    if isinstance(value, int):
        return _varint(number << 3) + _varint(value)
    return _varint(number << 3 | 2) + _varint(len(value)) + value


def _varint(value: int) -> bytes:
    parts = []
    while value > 127:
        parts.append(value & 127 | 128)
        value >>= 7
    return bytes((*parts, value))


def _text(value: str) -> bytes:
    """Encode a string for HPACK, uncompressed."""
    return bytes((len(value),)) + value.encode()


def _frame(kind: int, flags: int, stream: int, payload: bytes) -> bytes:
    return len(payload).to_bytes(3, "big") + bytes((kind, flags)) + stream.to_bytes(4, "big") + payload
