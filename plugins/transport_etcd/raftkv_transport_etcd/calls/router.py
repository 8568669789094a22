"""Finds the route of a request: a method, `/version`, `/health`, or an error for anything else."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, NoReturn

from raftkv_core.errors import InvalidRequest, RaftkvError
from raftkv_server.auth import Authenticator
from raftkv_transport_etcd.calls.gateway import Gateway, answer_document
from raftkv_transport_etcd.calls.grpc import Grpc
from raftkv_transport_etcd.calls.routes import BaseRoute, Codec, StreamRoute, UnaryRoute
from raftkv_transport_etcd.connections.exchange import Exchange, Route
from raftkv_transport_etcd.connections.heads import Head
from raftkv_transport_etcd.services.cluster import VERSION
from raftkv_transport_etcd.services.methods import remedy_for
from raftkv_transport_etcd.services.node import Node
from raftkv_transport_etcd.services.rpc_types import Method, Unary

__all__ = ["Router"]

PREFIXES: Final = ("/v3/", "/v3beta/")


class Router:
    def __init__(self, methods: Iterable[Method], node: Node, authenticator: Authenticator) -> None:
        grpc, gateway = Grpc(), Gateway()

        def route(codec: Codec, method: Method) -> Route:
            if isinstance(method, Unary):
                return UnaryRoute(codec, authenticator, method, node.store.leader_monitor())
            return StreamRoute(codec, authenticator, method, node.store.leader_monitor())

        self._routes: dict[tuple[bytes, bytes, bool], Route] = {}
        for method in methods:
            self._routes[b"POST", f"/{method.path}".encode(), True] = route(grpc, method)
            for path in (prefix + name for name in method.routes.split() for prefix in PREFIXES):
                self._routes[b"POST", path.encode(), False] = route(gateway, method)
        for verb in (b"GET", b"HEAD"):
            self._routes[verb, b"/version", False] = _Version(gateway, authenticator)
            self._routes[verb, b"/health", False] = _Health(gateway, authenticator, node)
        self._unknown = {True: _Unknown(grpc, authenticator), False: _Unknown(gateway, authenticator)}

    def route(self, head: Head) -> Route:
        return self._routes.get(head[:3]) or self._unknown[head.is_grpc]


class _Version(BaseRoute):
    async def run(self, exchange: Exchange) -> None:
        answer_document(exchange, 200, {"etcdserver": VERSION, "etcdcluster": VERSION.rpartition(".")[0] + ".0"})


class _Health(BaseRoute):
    """A node is healthy if it can serve a linearizable read. As in etcd, this needs no token."""

    def __init__(self, codec: Codec, authenticator: Authenticator, node: Node) -> None:
        super().__init__(codec, authenticator)
        self._node = node

    async def run(self, exchange: Exchange) -> None:
        try:
            await self._node.store.get(b"health")
        except RaftkvError:
            answer_document(exchange, 503, {"health": "false"})
        else:
            answer_document(exchange, 200, {"health": "true"})


class _Unknown(BaseRoute):
    """It answers at once, because the client may be waiting in a stream."""

    is_stream = True

    def admit(self, exchange: Exchange) -> NoReturn:
        head = exchange.head
        if remedy := remedy_for(head.path.decode("latin-1")) if head.method == b"POST" else "":
            raise InvalidRequest(remedy, code="unimplemented")
        if head.is_grpc:
            raise InvalidRequest(
                "unknown service or method; this port serves those of etcd 3.4", code="unimplemented"
            )
        raise InvalidRequest(
            "no such route; this port serves etcd's, such as POST /v3/kv/range", code="no_such_route"
        )

    async def run(self, exchange: Exchange) -> None:
        self.admit(exchange)
