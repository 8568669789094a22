"""The bodies of etcd's calls: the gateway's JSON, and gRPC's messages. The connection around them is always valid.

An input is the peer's manner, the number of a method, then the body. The manner's own bits choose gRPC if not 0.
"""

from __future__ import annotations

from collections.abc import Iterator

from raftkv_transport_etcd.connections.frames import PREFACE

from plugins.transport_etcd.tests.hosting import METHODS
from raftkv_testing.simulation.virtual import run_virtual
from tests.fuzz.etcd_port import calls, outcome_of, over_http1, over_http2, serve
from tests.fuzz.peer import OWN_BITS_SHIFT

EXPECTED = {"HTTP/1.1 200", "HTTP/1.1 400", "gRPC OK"}
_METHODS = [*METHODS.values()]


def run(data: bytes) -> str:
    if len(data) < 2:
        return ""
    manner, method, body = data[0], _METHODS[data[1] % len(_METHODS)], data[2:]
    request = PREFACE + over_http2(method, body) if manner >> OWN_BITS_SHIFT else over_http1(method, body)
    return outcome_of(run_virtual(serve(manner, request)))


def seeds() -> Iterator[bytes]:
    for method, body, message in calls():
        number = _METHODS.index(method)
        yield bytes([0, number]) + body
        if message is not None:
            yield bytes([1 << OWN_BITS_SHIFT, number]) + message
