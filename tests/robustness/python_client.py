"""The Python client on the rig's nodes, which may live in network namespaces and be replaced by others.

with reaching(cluster.nodes), client_of(cluster.nodes) as db:
    add_new_members(db, cluster.nodes)
    db.put("a", "1")
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import AbstractContextManager
from functools import partial
from unittest import mock

from raftkv_client import Client
from raftkv_client.connections import blocking_pool
from raftkv_client.connections.http_codec import NotSent
from raftkv_client.connections.nodes import Node
from raftkv_testing.deployment import Deployment
from tests.robustness.client import ADMIN_TOKEN

__all__ = ["add_new_members", "client_of", "reaching"]


def client_of(nodes: Mapping[str, Deployment]) -> Client:
    return Client([_url(node) for node in nodes.values()], token=ADMIN_TOKEN)


def add_new_members(db: Client, nodes: Mapping[str, Deployment]) -> None:
    """Tell the client of members that have replaced others."""
    known = db._operations.nodes
    for url in {_url(node) for node in nodes.values()} - {node.url for node in known.all}:
        known.all.append(known._parse_node(url))
        known._update_headers()  # which also gives the node its Host header


def reaching(nodes: Mapping[str, Deployment]) -> AbstractContextManager[object]:
    """Within the block, all clients of this process connect to these nodes only."""
    return mock.patch.object(blocking_pool, "connect", partial(_connect, nodes))


def _url(node: Deployment) -> str:
    return f"http://127.0.0.1:{node.port}"


def _connect(
    nodes: Mapping[str, Deployment], node: Node, timeout: float, _rivals: object
) -> blocking_pool.BlockingConnection:
    """Connect to a node, in its network namespace if it has one. Raises NotSent."""
    reached = [each for each in nodes.values() if each.port == node.port]
    if not reached:
        raise NotSent("it is gone")
    try:
        sock = reached[0].open_socket()
        try:
            sock.settimeout(timeout)
            sock.connect((node.host, node.port))
        except OSError:
            sock.close()
            raise
    except OSError as error:
        raise NotSent(str(error)) from error
    return blocking_pool.BlockingConnection(sock)
