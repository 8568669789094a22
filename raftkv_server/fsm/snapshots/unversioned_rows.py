"""The replicated rows that have no history: users, granted leases, settings, quotas, and any other row of `meta`.

Incremental backups find their changes by comparing ids, which are hashes of their contents. So that one change is one
small row, the user list is split by user, and leases lose their expiry, which every keep-alive moves. A lease that
belongs to one key is not one of these rows: it changes only with its key.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from hashlib import blake2b
from itertools import chain
from typing import Final

import msgspec

from raftkv_core.interfaces.storage import ReadTransaction
from raftkv_server.fsm.snapshots.incremental_backup_format import BackupPosition, TableRow
from raftkv_server.fsm.storage.meta import (
    DIGEST_MASK,
    ENGINE_KEY,
    LABEL_KEY,
    STATE_KEY,
    TIMES_END,
    TIMES_START,
    USERS_KEY,
    Meta,
)

__all__ = [
    "NAMES",
    "add_ids",
    "is_own",
    "join_names",
    "position_of",
    "read_unversioned",
    "row_id",
    "unversioned_in",
    "with_expiry",
]

NAMES: Final = "names"
"""Pseudo table name for the rows of individual users."""

_EXCLUDED_KEYS: Final = (LABEL_KEY, ENGINE_KEY, STATE_KEY)
_FIXED_EXPIRY_MS: Final = 1
"""Replaces a lease's expiry. It is not 0, which would mean that the lease is being removed."""
_EXPIRY: Final = slice(10, 18)
_IS_KEY_TTL: Final = 18
"""Offsets in a lease row."""


def read_unversioned(txn: ReadTransaction) -> Iterator[TableRow]:
    """Yield the rows that have no revision history: users, granted leases, settings, quotas and other metadata."""
    yield from unversioned_in("meta", chain(txn.scan("meta", b"", TIMES_START), txn.scan("meta", TIMES_END)))
    yield from unversioned_in("lease", txn.scan("lease"))


def unversioned_in(table: str, rows: Iterable[tuple[bytes, bytes]]) -> Iterator[TableRow]:
    """Extract the rows without revision history (users, leases, settings, quotas) from one table's rows.

    Incremental backups compare these rows to find changes, so anything that changes all the time is left out.
    """
    if table == "lease":
        # Each keep-alive changes the expiry. A lease that serves as one key's TTL is backed up with that key.
        yield from ((table, key, with_expiry(row, _FIXED_EXPIRY_MS)) for key, row in rows if not row[_IS_KEY_TTL])
    elif table == "meta":
        for key, row in rows:
            is_revision_time = TIMES_START <= key < TIMES_END
            if key == USERS_KEY:
                yield from _split_users(row)
            elif key not in _EXCLUDED_KEYS and not is_revision_time:
                yield table, key, row


def row_id(row: TableRow) -> bytes:
    """Hash a row. Clients choose the ids of leases, so they must not be able to make two hashes equal."""
    return blake2b(msgspec.msgpack.encode(row), digest_size=16).digest()


def add_ids(ids: Iterable[bytes]) -> int:
    return sum(int.from_bytes(each, "big") for each in ids)


def position_of(meta: Meta, ids_sum: int | None, complete_s: float = 0.0) -> BackupPosition:
    """Build a store's `BackupPosition`. `ids_sum` is the sum of its unversioned row hashes, or None if unknown."""
    state = meta.state
    identity = meta.identity
    return BackupPosition(
        identity.cluster_id.hex(),
        identity.history_id.hex(),
        state.index,
        state.revision,
        state.keys,
        f"{state.kv_digest:016x}",
        "" if ids_sum is None else f"{(ids_sum + (state.format_version << 8) + state.sizes) & DIGEST_MASK:016x}",
        complete_s,
    )


def is_own(lease: bytes) -> bool:
    """Return whether a lease row is dedicated to one key, having been created by a put with a TTL."""
    return bool(lease[_IS_KEY_TTL])


def with_expiry(lease: bytes, expiry_ms: int) -> bytes:
    """Return a lease row with its expiry replaced, unless the lease is already being removed."""
    if not any(lease[_EXPIRY]):
        return lease
    return lease[: _EXPIRY.start] + expiry_ms.to_bytes(8, "big") + lease[_EXPIRY.stop :]


def join_names(frame: bytes, names: Iterable[bytes]) -> bytes:
    """Rebuild the storage row of all users, which incremental backups split into one row per user.

    `frame` is that row without any users, and `names` are the encoded users, in order.
    """
    return _with_users(frame, [msgspec.Raw(name) for name in names])


def _split_users(row: bytes) -> Iterator[TableRow]:
    yield "meta", USERS_KEY, _with_users(row, [])
    for user in _elements(_elements(row[2:])[1]):
        yield NAMES, msgspec.msgpack.decode(_elements(user)[0], type=str).encode(), bytes(user)


def _with_users(row: bytes, names: list[msgspec.Raw]) -> bytes:
    number, _names, *rest = _elements(row[2:])
    return row[:2] + msgspec.msgpack.encode([number, names, *rest])


def _elements(array: bytes | msgspec.Raw) -> list[msgspec.Raw]:
    return msgspec.msgpack.decode(array, type=list[msgspec.Raw])
