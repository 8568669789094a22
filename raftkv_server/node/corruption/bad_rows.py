"""Checks whether a command touches a corrupt row.

Applying such a command fails, which would stop a node that has no other member to repair it. `write_gate.py` keeps
such commands out of the log.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from typing import Final

import msgspec

from raftkv_core.commands.row_encoding import KEYS_END, RECORD_HEAD, table_key
from raftkv_core.commands.typed.base import TypedOperation
from raftkv_core.commands.typed.leases import LeaseEnd
from raftkv_core.errors import StorageError
from raftkv_core.interfaces.storage import ReadTransaction
from raftkv_server.fsm.leases import Leases, lease_key
from raftkv_server.fsm.storage.checksums import CheckedReader, get_or_verify_absence
from raftkv_server.fsm.storage.scrub import UNREADABLE

__all__ = ["CommandRows", "can_read", "rows_of"]

READ_BYTES_MAX: Final = 32 << 20
ROW_COST_BYTES: Final = 2 << 10
"""Limits on the check, which runs on the event loop. A command that touches more data is rejected."""
_LEASE_FIELD: Final = 5
"""Where `RECORD_HEAD` has the id of the key's lease, or 0."""


class CommandRows(msgspec.Struct, array_like=True):
    """The keys, ranges and leases that applying a command may read, in any branch. Sent between members."""

    keys: list[bytes] = []
    ranges: list[tuple[bytes, bytes]] = []
    """`keys` and `ranges` hold encoded storage keys."""
    leases: list[int] = []
    ended_lease: int = 0

    def include(self, keys: Collection[bytes], leases: Leases) -> bool:
        """Return whether the command touches any of these storage keys. Call it only after `can_read` has passed."""
        leased = map(table_key, leases.keys(self.ended_lease)) if self.ended_lease else ()
        if any(key in keys for key in (*self.keys, *leased)):
            return True
        return any(start <= key < end for start, end in self.ranges for key in keys)


def rows_of(operation: TypedOperation) -> CommandRows:
    """Return the storage rows that applying an operation may read. A range's `end` of None means no upper bound."""
    rows = CommandRows(leases=[*operation.named_leases()])
    if isinstance(operation, LeaseEnd):
        rows.ended_lease = operation.lease
    for start, end in operation.ranges():
        is_single_key = end == start + b"\0"
        if is_single_key:
            # Scanning it as a range would also touch the next page, which may be corrupt.
            rows.keys.append(table_key(start))
        else:
            rows.ranges.append((table_key(start), KEYS_END if end is None else table_key(end)))
    return rows


def can_read(reader: CheckedReader, leases: Leases, rows: CommandRows, *, may_scan: bool) -> bool:
    """Return whether this member can read all `rows` of a command without hitting corruption, by trying it.

    More than `READ_BYTES_MAX` count as unreadable, and so do key ranges without `may_scan`.
    """
    if rows.ranges and not may_scan:
        return False
    ends_a_lease = rows.ended_lease != 0
    if ends_a_lease and "lease_keys" in reader.unreadable_tables:
        # Ending a lease deletes its keys, which only that table lists.
        return False

    try:
        with reader.read() as txn:
            if not _read_within_budget(txn, rows):
                return False
        return not ends_a_lease or leases.is_readable(rows.ended_lease)
    except (StorageError, *UNREADABLE):
        return False


def _read_within_budget(txn: ReadTransaction, rows: CommandRows) -> bool:
    """Read and discard the records and leases in `rows`. Returns False if they exceed `READ_BYTES_MAX`."""
    remaining_bytes = READ_BYTES_MAX
    for lease_id in rows.leases:
        get_or_verify_absence(txn, "lease", lease_key(lease_id))
    for key, record in _read_records(txn, rows):
        lease_id = RECORD_HEAD.unpack_from(record)[_LEASE_FIELD]
        if lease_id:
            # A write detaches the key from its lease, so it reads the lease's rows too.
            txn.get("lease", lease_key(lease_id))
            txn.get("lease_keys", lease_key(lease_id) + key[1:])
        remaining_bytes -= ROW_COST_BYTES + len(record)
        if remaining_bytes < 0:
            return False
    return True


def _read_records(txn: ReadTransaction, rows: CommandRows) -> Iterator[tuple[bytes, bytes]]:
    """Yield the storage key and record of each existing key in `rows`. Storage raises for a corrupt row."""
    for key in rows.keys:
        record = get_or_verify_absence(txn, "kv", key)
        if record is None:
            # A put would remove the key's tombstone.
            get_or_verify_absence(txn, "tombstones", key)
        else:
            yield key, record
    for start, end in rows.ranges:
        yield from txn.scan("kv", start, end)
