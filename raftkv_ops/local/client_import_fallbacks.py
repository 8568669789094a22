"""Imports from client 0.1.7 or later, with fallbacks, because a separately installed `raftkv-client` may be older."""

from __future__ import annotations

__all__ = ["Latch", "may_open"]

try:
    from raftkv_client.connections.local import may_open
    from raftkv_client.latch import Latch
except ImportError:
    from threading import Event as Latch  # type: ignore[assignment]  # the store uses only what both have

    def may_open(folder: str) -> bool:  # noqa: ARG001 - such a client does not mark its background work
        return True
