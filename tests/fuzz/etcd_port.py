"""etcd's port on a store in memory, and the requests of the tests, for the targets `etcd` and `gateway`."""

from __future__ import annotations

import json
import struct
from collections.abc import Iterator
from unittest.mock import patch

from hpack import Encoder
from raftkv_transport_etcd.calls.json_mapping import message_of
from raftkv_transport_etcd.connections import frames
from raftkv_transport_etcd.connections.frames import frame
from raftkv_transport_etcd.plugin import EtcdSettings
from raftkv_transport_etcd.services.rpc_types import Method

from plugins.transport_etcd.tests.hosting import FACTS, METHODS, Hosted
from raftkv_core import commands
from raftkv_core.errors import InvalidRequest
from raftkv_server.frontend.connections import Acceptor
from raftkv_testing.in_memory_store import MachineStore
from tests.fuzz.peer import Peer
from tests.released.release import ETCD_CONVERSATION, for_gateway

SETTINGS = EtcdSettings(request_timeout_s=3, write_timeout_s=3, keepalive_s=3, progress_s=3)


async def serve(manner: int, data: bytes) -> bytes:
    """Send bytes on one connection, and return the answer. The client's departure must free all that it held."""
    store = MachineStore()
    store.facts |= FACTS
    store.set_up(a=b"1", b=b"2")
    store.apply(commands.delete(b"b"))
    transport = Hosted(store, SETTINGS)
    transport.listener = object()
    with patch.object(Acceptor, "start", lambda _self, _listener: None):
        await transport.start()
    peer = Peer(transport._acceptor._connect(False))
    await peer.play(manner, data)
    worker = transport._worker
    held = worker.connections, worker.open_count, worker.running, worker.bodies_bytes, worker.unread.held_bytes
    assert not any((*held, worker.metrics["watches"])), held
    await transport.stop(1.0)
    return bytes(peer.received)


def calls() -> Iterator[tuple[Method, bytes, bytes | None]]:
    """Yield each method with a request as JSON, and as a message of gRPC unless it is malformed."""
    by_route = {route: method for method in METHODS.values() for route in method.routes.split()}
    known = [(by_route[route], for_gateway(message)) for route, message in ETCD_CONVERSATION if route in by_route]
    for method, body in [*known, *((method, b"{}") for method in METHODS.values())]:
        try:
            yield method, body, message_of(method.request, json.loads(body)).SerializeToString()
        except InvalidRequest:
            yield method, body, None


def over_http1(method: Method, body: bytes) -> bytes:
    path = f"/v3/{method.routes.partition(' ')[0]}".encode()
    return b"POST %b HTTP/1.1\r\nhost: x\r\ncontent-length: %d\r\n\r\n%b" % (path, len(body), body)


def header_block(method: Method, *more: tuple[str, str]) -> bytes:
    headers = [(":method", "POST"), (":path", f"/{method.path}"), ("content-type", "application/grpc"), *more]
    return Encoder().encode(headers, huffman=False)


def over_http2(method: Method, message: bytes, stream_id: int = 1) -> bytes:
    """Return the frames of one call."""
    return (
        frame(frames.HEADERS, frames.END_HEADERS, stream_id, header_block(method))
        + frames.data_frames(stream_id, struct.pack(">BL", 0, len(message)) + message)
        + frame(frames.DATA, frames.END_STREAM, stream_id)
    )


def outcome_of(answer: bytes) -> str:
    """Name an answer by its protocol and status. An answer of HTTP/2 must consist of whole frames."""
    if not answer or answer.startswith(b"HTTP/1.1 "):
        return answer[:12].decode()
    at = 0
    while at < len(answer):
        at += frames.FRAME_HEAD.size + (frames.FRAME_HEAD.unpack_from(answer, at)[0] >> 8)
    assert at == len(answer), answer
    return "gRPC OK" if b"grpc-status\x010" in answer else "HTTP/2"
