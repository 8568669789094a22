"""The replicated rows that have no history: names, granted leases, settings, quotas, and any other row of `meta`.

Increments find their changes by comparing ids, which are hashes of their contents. So that one change is one small
row, the list of names is split by name, and leases lose their expiry, which every keep-alive moves. A lease that
belongs to one key is not among them: it changes only with its key.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from hashlib import blake2b
from itertools import chain
from typing import Final

import msgspec

from raftkv_core.interfaces.storage import ReadTransaction
from raftkv_server.fsm.snapshots.increments import BackupPosition, TableRow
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
"""Takes the place of a table in the rows of single names."""

_LEFT_OUT: Final = (LABEL_KEY, ENGINE_KEY, STATE_KEY)
_EXPIRY: Final = slice(10, 18)
_OWN: Final = 18
"""Places in the row of a lease."""


def read_unversioned(txn: ReadTransaction) -> Iterator[TableRow]:
    """Yield all unversioned rows of a store."""
    yield from unversioned_in("meta", chain(txn.scan("meta", b"", TIMES_START), txn.scan("meta", TIMES_END)))
    yield from unversioned_in("lease", txn.scan("lease"))


def unversioned_in(table: str, rows: Iterable[tuple[bytes, bytes]]) -> Iterator[TableRow]:
    """Yield the unversioned rows that these rows of a table contain."""
    if table == "lease":
        yield from ((table, key, with_expiry(row, 1)) for key, row in rows if not row[_OWN])
    elif table == "meta":
        for key, row in rows:
            if key == USERS_KEY:
                yield from _split_names(row)
            elif key not in _LEFT_OUT and not TIMES_START <= key < TIMES_END:
                yield table, key, row


def row_id(row: TableRow) -> bytes:
    """Hash a row. Clients choose the ids of leases, so they must not be able to make two hashes equal."""
    return blake2b(msgspec.msgpack.encode(row), digest_size=16).digest()


def add_ids(ids: Iterable[bytes]) -> int:
    return sum(int.from_bytes(each, "big") for each in ids)


def position_of(meta: Meta, ids_sum: int | None, complete_s: float = 0.0) -> BackupPosition:
    """Return the position of a store, given `add_ids` of its unversioned rows if that is known."""
    state, identity = meta.state, meta.identity
    return BackupPosition(
        identity.cluster_id.hex(),
        identity.history_id.hex(),
        state.index,
        state.revision,
        state.keys,
        f"{state.kv_digest:016x}",
        "" if ids_sum is None else f"{(ids_sum + (state.form << 8) + state.sizes) & DIGEST_MASK:016x}",
        complete_s,
    )


def is_own(lease: bytes) -> bool:
    """Return whether the row is that of a lease which a put made for its key."""
    return bool(lease[_OWN])


def with_expiry(lease: bytes, expiry_ms: int) -> bytes:
    """Return the row of a lease with another expiry, unless the lease is ending."""
    if not any(lease[_EXPIRY]):
        return lease
    return lease[: _EXPIRY.start] + expiry_ms.to_bytes(8, "big") + lease[_EXPIRY.stop :]


def join_names(frame: bytes, names: Iterable[bytes]) -> bytes:
    """Return the list of names, given its row without names and the rows of the names in order."""
    return _with_names(frame, [msgspec.Raw(name) for name in names])


def _split_names(row: bytes) -> Iterator[TableRow]:
    yield "meta", USERS_KEY, _with_names(row, [])
    for user in _elements(_elements(row[2:])[1]):
        yield NAMES, msgspec.msgpack.decode(_elements(user)[0], type=str).encode(), bytes(user)


def _with_names(row: bytes, names: list[msgspec.Raw]) -> bytes:
    number, _names, *rest = _elements(row[2:])
    return row[:2] + msgspec.msgpack.encode([number, names, *rest])


def _elements(array: bytes | msgspec.Raw) -> list[msgspec.Raw]:
    return msgspec.msgpack.decode(array, type=list[msgspec.Raw])
