"""Decodes `meta` rows that were read from a backup rather than from a store."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from raftkv_core.interfaces.storage import ReadTransaction
from raftkv_server.fsm.storage.meta import Meta, read_meta

__all__ = ["meta_from"]


def meta_from(rows: Mapping[bytes, bytes]) -> Meta:
    """Decode store metadata from a dictionary of `meta` rows.

    Raises StorageError if their data format version is too new for this release.
    """
    return read_meta(_MetaRows(rows))


class _MetaRows(ReadTransaction):
    def __init__(self, rows: Mapping[bytes, bytes]) -> None:
        self._rows = rows

    def get(self, _table: str, key: bytes) -> bytes | None:
        return self._rows.get(key)

    def scan(self, *_table_and_range: Any, **_options: Any) -> Iterator[tuple[bytes, bytes]]:
        return iter(())

    def close(self) -> None:
        """Do nothing: the rows are the caller's."""
