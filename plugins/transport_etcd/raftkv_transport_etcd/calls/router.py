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
_GRPC: Final = True
_PLAIN_HTTP: Final = False
_ONLY_POST: Final = (
    "no such route; this gateway takes only POST, and unlike etcd's offers no WebSocket. "
    "To watch, use gRPC, or POST /v3/watch and read its streamed response"
)


class Router:
    def __init__(self, methods: Iterable[Method], node: Node, authenticator: Authenticator) -> None:
        """Build the routing table, whose keys are a request's HTTP method, its path, and whether it is gRPC."""
        gateway = Gateway()
        self._routes: dict[tuple[bytes, bytes, bool], Route] = {}
        for method in methods:
            grpc_route = _build_route(method, Grpc(_counters_of(method)), node, authenticator)
            self._routes[b"POST", f"/{method.path}".encode(), _GRPC] = grpc_route
            for path in _gateway_paths(method):
                self._routes[b"POST", path.encode(), _PLAIN_HTTP] = _build_route(method, gateway, node, authenticator)

        for path, page in monitoring_routes(node, authenticator).items():
            for http_method in (b"GET", b"HEAD"):
                self._routes[http_method, path.encode(), _PLAIN_HTTP] = page

        self._unknown = {
            _GRPC: _UnknownRoute(Grpc(CALL_COUNTERS["unary", ""]), authenticator),
            _PLAIN_HTTP: _UnknownRoute(gateway, authenticator),
        }

    def route(self, head: Head) -> Route:
        return self._routes.get(head[:3]) or self._unknown[head.is_grpc]


def _build_route(method: Method, codec: Codec, node: Node, authenticator: Authenticator) -> Route:
    if isinstance(method, Unary):
        return UnaryRoute(codec, authenticator, method, node.store)
    if isinstance(method, ServerStreaming):
        return ServerStreamRoute(codec, authenticator, method, node.store.leader_monitor())
    return StreamRoute(codec, authenticator, method, node.store)


def _gateway_paths(method: Method) -> list[str]:
    """Return the paths at which the JSON gateway serves an RPC method, such as `/v3/kv/range`."""
    return [prefix + name for name in method.routes.split() for prefix in PREFIXES]


def _counters_of(method: Method) -> CallCounters:
    if isinstance(method, Unary):
        return CALL_COUNTERS["unary", ""]
    service = method.path.partition("/")[0]
    return CALL_COUNTERS.get(("bidi_stream", service), CALL_COUNTERS["server_stream", ""])


class _UnknownRoute(BaseRoute):
    """The route for unknown paths. It fails before the body ends, because a streaming client may be waiting."""

    is_stream = True

    def admit(self, exchange: Exchange) -> NoReturn:
        """Reject a request to an unknown path, with the most specific advice that its path and method allow."""
        head = exchange.head
        path = head.path.decode("latin-1")
        advice_for_unsupported_rpc = remedy_for(path) if head.method == b"POST" else ""
        if advice_for_unsupported_rpc:
            raise InvalidRequest(advice_for_unsupported_rpc, code="unimplemented")
        if head.is_grpc:
            raise InvalidRequest("unknown service or method; this port serves the etcd 3.6 API", code="unimplemented")
        is_gateway_path = path.startswith(PREFIXES)
        if head.method == b"GET" and is_gateway_path:
            raise InvalidRequest(_ONLY_POST, code="no_such_route")

        raise InvalidRequest(
            "no such route; this port serves the etcd API, such as POST /v3/kv/range", code="no_such_route"
        )

    async def run(self, exchange: Exchange) -> None:
        self.admit(exchange)
