"""Keeps the stores of the pytest fixtures running from test to test, because a start takes longer than a reset."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import ExitStack
from typing import Any, Final

from raftkv_client import RequestError
from raftkv_testing.local_cluster import LocalCluster

__all__ = ["StorePool"]

CONFIGURED_STORES_MAX: Final = 4
"""How many stores with options keep running. A suite may parametrize its tests with any number of options."""


class StorePool:
    """One running store for each number of nodes and set of options."""

    def __init__(self) -> None:
        self._running: dict[tuple[int, str], tuple[LocalCluster, ExitStack]] = {}

    def get_empty(self, nodes: int, options: Mapping[str, Any]) -> LocalCluster:
        """Return an empty store in which all nodes serve. Raises RuntimeError if it does not start."""
        key = nodes, repr(sorted(options.items())) if options else ""
        if key in self._running:
            store, _stack = self._running[key]
            try:
                store.reset()
            except RequestError:
                # A write check or a limit of the project refuses the cleanup, so only a new store is empty.
                self._stop(key)
            else:
                return store

        configured = [each for each in self._running if each[1]]
        if options and len(configured) >= CONFIGURED_STORES_MAX:
            self._stop(configured[0])
        stack = ExitStack()
        store = stack.enter_context(LocalCluster(nodes, options))
        self._running[key] = store, stack
        return store

    def _stop(self, key: tuple[int, str]) -> None:
        _store, stack = self._running.pop(key)
        stack.close()

    def close(self) -> None:
        for key in [*self._running]:
            self._stop(key)
