"""Keeps commands that name a bad row out of the log. Apply could not pass them, so one would stop a node that has no
other member to repair it."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any, Final

from raftkv_core.commands.operations import Op
from raftkv_core.commands.records import KEYS_END, table_key
from raftkv_core.errors import StorageError, damaged_store
from raftkv_core.interfaces.storage import Storage
from raftkv_server.auth.required_rights import ranges_of
from raftkv_server.fsm.leases import Leases

__all__ = ["refuse_bad_rows"]

READ_BYTES_MAX: Final = 32 << 20
ROW_COST_BYTES: Final = 2 << 10
"""The event loop reads the rows, so a command with more is refused unread."""


def refuse_bad_rows(storage: Storage, leases: Leases, command: Sequence[Any], *, may_scan: bool) -> None:
    """Raise Unavailable unless all keys and leases that a decoded command names can be read. Without `may_scan`,
    that includes each command with a range."""
    op = command[0]
    named = command[2] if op == Op.LEASE_KEEPALIVE else command[2:] if op == Op.LEASE_REVOKE else ()
    if not all(leases.is_readable(lease, with_keys=op == Op.LEASE_REVOKE) for lease in named):
        raise damaged_store()
    left_bytes = READ_BYTES_MAX
    try:
        with storage.read() as txn:
            for start, end in ranges_of(command):
                rows: Iterable[tuple[bytes, bytes]]
                if end == start + b"\0":  # a scan would also touch the next page
                    rows = txn.get_many("kv", [table_key(start)]).items()
                elif may_scan:
                    rows = txn.scan("kv", table_key(start), KEYS_END if end is None else table_key(end))
                else:
                    raise damaged_store()
                for _key, row in rows:
                    if (left_bytes := left_bytes - ROW_COST_BYTES - len(row)) < 0:
                        raise damaged_store()
    except StorageError as error:
        raise damaged_store() from error
