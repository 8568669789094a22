"""Routes a request to an RPC method, a monitoring endpoint, or an error for unknown paths."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, NoReturn

from raftkv_core.errors import InvalidRequest
from raftkv_server.auth import Authenticator
from raftkv_transport_etcd.calls.gateway import Gateway
from raftkv_transport_etcd.calls.grpc import Grpc
from raftkv_transport_etcd.calls.monitoring import monitoring_routes
from raftkv_transport_etcd.calls.rpc_dispatch import BaseRoute, Codec, ServerStreamRoute, StreamRoute, UnaryRoute
from raftkv_transport_etcd.connections.exchange import Exchange, Route
from raftkv_transport_etcd.connections.headers import Head
from raftkv_transport_etcd.grpc_metrics import CALL_COUNTERS, CallCounters
from raftkv_transport_etcd.services.methods import remedy_for
from raftkv_transport_etcd.services.response_header import Node
from raftkv_transport_etcd.services.rpc_types import Method, ServerStreaming, Unary

__all__ = ["Router"]

PREFIXES: Final = ("/v3/", "/v3beta/")
_ONLY_POST: Final = (
    "no such route; this gateway takes only POST, and unlike etcd's offers no WebSocket. "
    "To watch, use gRPC, or POST /v3/watch and read its streamed response"
)


class Router:
    def __init__(self, methods: Iterable[Method], node: Node, authenticator: Authenticator) -> None:
        """Build the routing table, whose keys are the first fields of `Head`: method, path and `is_grpc`."""
        grpc = Grpc(CALL_COUNTERS["unary", ""])
        gateway = Gateway()

        def route(codec: Codec, method: Method) -> Route:
            if isinstance(method, Unary):
                return UnaryRoute(codec, authenticator, method, node.store)
            if isinstance(method, ServerStreaming):
                return ServerStreamRoute(codec, authenticator, method, node.store.leader_monitor())
            return StreamRoute(codec, authenticator, method, node.store)

        self._routes: dict[tuple[bytes, bytes, bool], Route] = {}
        for method in methods:
            self._routes[b"POST", f"/{method.path}".encode(), True] = route(Grpc(_counters_of(method)), method)
            for path in (prefix + name for name in method.routes.split() for prefix in PREFIXES):
                self._routes[b"POST", path.encode(), False] = route(gateway, method)

        for path, page in monitoring_routes(node, authenticator).items():
            self._routes |= {(verb, path.encode(), False): page for verb in (b"GET", b"HEAD")}
        self._unknown = {True: _Unknown(grpc, authenticator), False: _Unknown(gateway, authenticator)}

    def route(self, head: Head) -> Route:
        return self._routes.get(head[:3]) or self._unknown[head.is_grpc]


def _counters_of(method: Method) -> CallCounters:
    if isinstance(method, Unary):
        return CALL_COUNTERS["unary", ""]
    service = method.path.partition("/")[0]
    return CALL_COUNTERS.get(("bidi_stream", service), CALL_COUNTERS["server_stream", ""])


class _Unknown(BaseRoute):
    """The route for unknown paths. It fails before the body ends, because a streaming client may be waiting."""

    is_stream = True

    def admit(self, exchange: Exchange) -> NoReturn:
        """Reject the request, with the most specific advice that its path and method allow."""
        head = exchange.head
        remedy = remedy_for(head.path.decode("latin-1")) if head.method == b"POST" else ""
        if remedy:
            raise InvalidRequest(remedy, code="unimplemented")
        if head.is_grpc:
            raise InvalidRequest("unknown service or method; this port serves the etcd 3.6 API", code="unimplemented")
        if head.method == b"GET" and head.path.decode("latin-1").startswith(PREFIXES):
            raise InvalidRequest(_ONLY_POST, code="no_such_route")

        raise InvalidRequest(
            "no such route; this port serves the etcd API, such as POST /v3/kv/range", code="no_such_route"
        )

    async def run(self, exchange: Exchange) -> None:
        self.admit(exchange)
