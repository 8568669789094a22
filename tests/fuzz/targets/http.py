"""HTTP/1 in the HTTP plugin, with its routes. An input is the peer's manner, then the bytes of a connection.

The manner's own bits choose the management listener if not 0. A `Content-Length` of `#` becomes the length of the
rest of the input, so that the fuzzer can change a body without being refused for its length.
"""

from __future__ import annotations

import asyncio
import json
import re
from collections.abc import Iterator, Mapping

import msgpack
from raftkv_transport_http_falcon.api.handler_context import Service
from raftkv_transport_http_falcon.connections.manager import ConnectionManager
from raftkv_transport_http_falcon.metrics import Counters
from raftkv_transport_http_falcon.plugin import HttpSettings
from raftkv_transport_http_falcon.serving.app import Site
from raftkv_transport_http_falcon.serving.routes import route_labels

from plugins.transport_http_falcon.tests.bad_requests import BAD_INSERTS, MALFORMED, NOT_SERVED
from plugins.transport_http_falcon.tests.conftest import Patchable
from plugins.transport_http_falcon.tests.rights_table import ROWS
from raftkv_core.config import Config, Selected
from raftkv_testing.in_memory_store import MachineStore
from raftkv_testing.simulation.virtual import run_virtual
from tests.fuzz.peer import OWN_BITS_SHIFT, Peer
from tests.released.release import CONVERSATION, MANAGEMENT

EXPECTED = {"HTTP/1.1 200", "HTTP/1.1 204", "HTTP/1.1 400", "HTTP/1.1 404"}
SETTINGS = HttpSettings(header_timeout_s=3, body_timeout_s=3, write_timeout_s=3, keepalive_s=3, heartbeat_s=3)
_CONFIG = Config(storage=Selected(name="memory"), consensus=Selected(name="solo"), transports=[])
_STORE = Patchable(None)
_SITE = Site(Service(_CONFIG, SETTINGS, Counters(route_labels(), 1)), lambda: asyncio.sleep(0, _STORE))
_PORT, _MANAGEMENT_PORT = 1, 2
_ANY_LENGTH = b"Content-Length: #\r\n\r\n"
_PLACEHOLDER = re.compile("TEAM|LEASE|CLAIM|TOKEN|NEWEST")


def run(data: bytes) -> str:
    if not data:
        return ""
    head, mark, body = data[1:].partition(_ANY_LENGTH)
    request = head + b"Content-Length: %d\r\n\r\n" % len(body) * bool(mark) + body
    return run_virtual(_serve(data[0], request))[:12].decode()


async def _serve(manner: int, data: bytes) -> bytes:
    _STORE._store = MachineStore()
    _STORE.set_up(**{"a": b"1", "1/a": b"2"})
    site = _SITE
    if not hasattr(site.data, "router"):  # only once: making the routes takes longer than most inputs
        await site.open()
    management = site.management, ("127.0.0.1", _MANAGEMENT_PORT)
    manager = ConnectionManager(site.data, management, SETTINGS, site.service.counters.of(0), node_id="node1")
    manager.start([])
    peer = Peer(manager.acceptor._connect(False), _MANAGEMENT_PORT if manner >> OWN_BITS_SHIFT else _PORT)
    await peer.play(manner, data)
    held = manager.connections, manager.tasks, manager.bodies_bytes, manager.unread.held_bytes
    assert not any(held), held
    _STORE._store = None  # garbage now, while the collector still looks at it
    return bytes(peer.received)


def seeds() -> Iterator[bytes]:
    for number, (is_management, request) in enumerate(_requests()):
        if len(request) < 2_000:
            yield bytes([is_management << OWN_BITS_SHIFT | number % 16]) + request


def _requests() -> Iterator[tuple[bool, bytes]]:
    for request in [*MALFORMED, *(request for request, _status, _code in NOT_SERVED)]:
        yield False, request
    for body in BAD_INSERTS:
        yield False, _request("POST", "/insert-val", body, {"Content-Type": "application/msgpack"})
    for is_management, requests in enumerate((CONVERSATION, MANAGEMENT)):
        for method, target, text, headers in requests:
            yield bool(is_management), _request(method, target, text.encode(), headers)
    lease = _request("POST", "/v1/leases?ttl_s=600", b"", {})
    for name, row in ROWS.items():
        listener, method, _path = name.split()
        target, document = json.loads(_PLACEHOLDER.sub("1", json.dumps([row.target + row.waits, row.body])))
        body = msgpack.packb(document) if "msgpack" in row.content_type else json.dumps(document).encode()
        request = _request(method, target, b"" if document is None else body, {"Content-Type": row.content_type})
        yield listener == "management", lease * ("lease" in row.target) + request


def _request(method: str, target: str, body: bytes, headers: Mapping[str, str]) -> bytes:
    lines = [f"{method} {target} HTTP/1.1", "Host: localhost", *map(": ".join, headers.items())]
    return "\r\n".join([*lines, ""]).encode() + (_ANY_LENGTH + body if body else b"\r\n")
