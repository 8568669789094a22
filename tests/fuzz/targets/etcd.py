"""HTTP/1 and HTTP/2 on etcd's port. An input is the peer's manner, then the bytes of a connection."""

from __future__ import annotations

from collections.abc import Iterator

from raftkv_transport_etcd.connections import frames
from raftkv_transport_etcd.connections.frames import NUMBER, PREFACE, SETTING, frame

from plugins.transport_etcd.tests.hosting import METHODS
from plugins.transport_http_falcon.tests.bad_requests import MALFORMED, NOT_SERVED
from raftkv_testing.simulation.virtual import run_virtual
from tests.fuzz.etcd_port import calls, header_block, outcome_of, over_http1, over_http2, serve

EXPECTED = {"HTTP/1.1 200", "HTTP/1.1 400", "HTTP/2", "gRPC OK"}


def run(data: bytes) -> str:
    return outcome_of(run_virtual(serve(data[0], data[1:]))) if data else ""


def seeds() -> Iterator[bytes]:
    for manner, connection in enumerate(_connections()):
        yield bytes([manner % 16]) + connection
    yield b"\0" + _rare_frames()


def _connections() -> Iterator[bytes]:
    yield from MALFORMED
    yield from (request for request, _status, _code in NOT_SERVED)
    for path in (b"/health", b"/version", b"/metrics", b"/readyz?verbose"):
        yield b"GET %b HTTP/1.1\r\nConnection: upgrade\r\nUpgrade: h2c\r\n\r\n" % path * 2
    yield b"POST /v3/watch HTTP/1.1\r\nExpect: 100-continue\r\nTransfer-Encoding: chunked\r\n\r\n2\r\n{}\r\n0\r\n\r\n"
    settings = frame(frames.SETTINGS, 0, 0, SETTING.pack(frames.INITIAL_WINDOW, 20))
    more = frame(frames.WINDOW_UPDATE, 0, 1, NUMBER.pack(1_000)) + frame(frames.PING, 0, 0, bytes(8))
    for method, body, message in {each[0].path: each for each in reversed([*calls()])}.values():
        yield over_http1(method, body) * 2
        yield PREFACE + settings + over_http2(method, message or b"") + more + over_http2(method, b"", 3)


def _rare_frames() -> bytes:
    block = b"\x20" + header_block(METHODS["Watch/Watch"], ("grpc-timeout", "5S"), ("hasleader", "true"))
    return b"".join(
        (
            PREFACE,
            frame(frames.HEADERS, frames.PADDED | frames.PRIORITIZED, 1, b"\1" + bytes(5) + block[:9] + b"\0"),
            frame(frames.CONTINUATION, frames.END_HEADERS, 1, block[9:]),
            frame(frames.DATA, frames.PADDED, 1, b"\2" + bytes(7)),
            frame(frames.HEADERS, frames.END_HEADERS, 3, block),
            frame(frames.RST_STREAM, 0, 1, bytes(4)),
            frame(frames.GOAWAY, 0, 0, bytes(8)),
        )
    )
