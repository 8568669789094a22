"""Keeps a test that uses a fixture away from real stores, even through clients that were made before it.

Every request of both clients gets its addresses from `Operations.nodes`, so replacing that attribute reaches them
all, with their views, watches and leases.
"""

from __future__ import annotations

import gc
import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from unittest.mock import patch
from weakref import WeakSet

from raftkv_client.base_view import VIEWS
from raftkv_client.connections.nodes import DEFAULT_URL, Node, Nodes
from raftkv_client.errors import InvalidRequest
from raftkv_client.steps.operations import Operations
from raftkv_client.view import View

__all__ = ["Redirection"]


class _Refusing:
    """A replacement for a client's `Nodes` that fails every call before anything is sent."""

    def __init__(self, nodes: Nodes, remedy: str) -> None:
        self._nodes = nodes
        self._remedy = remedy

    def __str__(self) -> str:
        return str(self._nodes)

    def __getattr__(self, name: str) -> object:
        if name != "current":
            return getattr(self._nodes, name)
        raise InvalidRequest(
            f"a test with the fixture `raftkv` or `raftkv_cluster` must not use the store at {self}; {self._remedy}",
            code="real_store",
        )


class Redirection:
    """Redirects this process's clients to the test store, or blocks them, during a test that uses a store fixture."""

    def __init__(self) -> None:
        self._imported: WeakSet[Nodes] = WeakSet()
        self._real: set[tuple[str, int]] = set()
        self._targets: list[Nodes] = []
        self._is_guarding = False

    def note_imported(self) -> None:
        """Mark all existing clients as created at import time, so that `guarding` blocks their requests."""
        self._imported.update(each for each in gc.get_objects() if type(each) is Nodes)

    @contextmanager
    def guarding(self) -> Iterator[None]:
        """Block requests to real stores: from clients of RAFTKV_URL, and from clients created at import time.

        Calls may be nested.
        """
        if not self._targets:  # during a redirection, RAFTKV_URL names a test store, not a real one
            with suppress(ValueError, OSError):  # an invalid RAFTKV_URL has no clients
                self._real |= _addresses(Nodes(os.environ.get("RAFTKV_URL") or DEFAULT_URL, "-", None, None))

        if self._is_guarding:
            yield
            return

        self._is_guarding = True
        # A property on the class takes precedence over each client's own attribute, so every read calls `_choose`.
        nodes = property(self._choose, lambda operations, own: vars(operations).update(nodes=own))
        try:
            with patch.object(Operations, "nodes", nodes, create=True):
                yield
        finally:
            self._is_guarding = False
            self._real = set()

    @contextmanager
    def to(self, url: str) -> Iterator[None]:
        """Send the clients of RAFTKV_URL to another store, with the credentials that the environment has now."""
        with self.guarding():
            target = Nodes(url, None, None, None)
            self._targets.append(target)
            try:
                for view in list(VIEWS.values()):
                    if isinstance(view, View) and not view._is_closed and view._follower._operations.nodes is target:
                        view._reload()  # until then, it shows the other store
                yield
            finally:
                self._targets.remove(target)

    def _choose(self, operations: Operations) -> Nodes | _Refusing:
        """Return the nodes that a client may use now: the test store's, its own, or a stand-in that refuses calls."""
        own: Nodes = vars(operations)["nodes"]
        if _addresses(own) & self._real:
            targets = self._targets[-1:]  # one read, since another thread may end the redirection
            if targets:
                return targets[0]
            return _Refusing(own, "let the fixture that made this call request one of them, so that it runs inside")
        if own in self._imported:
            return _Refusing(own, "make this client without a URL, or inside a test or fixture")
        return own


def _addresses(nodes: Nodes) -> set[tuple[str, int]]:
    return {(_host(node), node.port) for node in nodes.all}


def _host(node: Node) -> str:
    return "127.0.0.1" if node.host == "localhost" else node.host
