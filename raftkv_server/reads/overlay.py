"""Lets a read see changes that the node has applied, but not yet committed to storage.

A reader names its keys and ranges when it asks for a barrier. Instead of waiting for a storage commit, the node may
answer with an `Overlay`, which the reader lays over its own view of storage.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

from raftkv_core.interfaces.storage import ReadTransaction
from raftkv_server.fsm.storage.meta import STATE_KEY

__all__ = ["OverlaidView", "Overlay", "Place"]

Place = bytes | tuple[bytes, bytes | None]
"""A key, or the start and the end of a range."""


class Overlay(NamedTuple):
    """All that has changed in some places since the log index `visible`. The ranges among them have not changed."""

    visible: int
    state_row: bytes
    """The encoded state after the newest applied entry."""
    rows: dict[bytes, bytes | None]
    """Rows of the table `kv`; None for a deleted key."""


class OverlaidView(ReadTransaction):
    """A view that shows the overlay's state, and the newest records in the overlay's places. All else is older.

    The underlying view must stand between `visible` and that state. It stays open when this one is closed.
    """

    def __init__(self, txn: ReadTransaction, overlay: Overlay) -> None:
        self._txn = txn
        self.overlay = overlay

    def get(self, table: str, key: bytes) -> bytes | None:
        if table == "kv" and key in self.overlay.rows:
            return self.overlay.rows[key]
        if table == "meta" and key == STATE_KEY:
            return self.overlay.state_row
        return self._txn.get(table, key)

    def scan(
        self,
        table: str,
        start: bytes = b"",
        end: bytes | None = None,
        *,
        reverse: bool = False,
        limit: int | None = None,
    ) -> Iterator[tuple[bytes, bytes]]:
        return self._txn.scan(table, start, end, reverse=reverse, limit=limit)

    def scan_heads(
        self, table: str, start: bytes, end: bytes, length: int, /, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        return self._txn.scan_heads(table, start, end, length, reverse=reverse)

    def close(self) -> None:
        """Do nothing: other reads share the underlying view."""
