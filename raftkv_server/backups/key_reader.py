"""Reads keys straight from a backup, without a store."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from raftkv_core.commands.row_encoding import decode_record, table_key, user_key
from raftkv_core.values import Record
from raftkv_server.fsm.snapshots.snapshot import read_rows

__all__ = ["read_records"]


def read_records(backup: Iterable[bytes], prefix: bytes) -> Iterator[tuple[bytes, Record]]:
    """Yield the keys with a prefix in order, from chunks of any length. Raises StreamInvalid, for a wrong checksum
    only at the end."""
    wanted = table_key(prefix)
    for table, rows in read_rows(backup):
        if table == "kv":
            yield from ((user_key(key), decode_record(row)) for key, row in rows if key.startswith(wanted))
