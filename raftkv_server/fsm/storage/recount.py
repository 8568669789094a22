"""Recomputes a store's counters and digests from its rows.

The store updates these numbers with every entry, possibly for years, and nodes compare their data by them. So they
are verified by each integrity check (scrub), and by the sender and the receiver of each snapshot.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import chain
from typing import Final

from raftkv_core.commands.row_encoding import ROW_OVERHEAD, row_hash, rows_hash, table_key
from raftkv_server.fsm.storage.meta import DIGEST_MASK, TIMES_START, USERS_KEY, State

__all__ = ["COUNTED_TABLES", "Recount"]

COUNTED_TABLES: Final = ("kv", "lease", "lease_keys", "members", "dedupe", "meta")
_NUMBERS: Final = (
    "kv_digest",
    "local_digest",
    "keys",
    "live_bytes",
    "aux_rows",
    "aux_bytes",
    "dedupe_keys",
    "dedupe_bytes",
    "leases",
)


class Recount:
    """Recomputes the store's counters and hashes from its rows, to verify the stored ones."""

    def __init__(self) -> None:
        self.counted = State()
        """The counters so far. Its digests are not yet taken modulo 2^64."""

    def add(self, table: str, rows: Sequence[tuple[bytes, bytes]], *, sign: int = 1) -> None:
        """Include rows of one of the `COUNTED_TABLES` in the counters and hashes; a `sign` of -1 subtracts them.

        The clients' keys (table `kv`) have their own counters. All other tables share the auxiliary (`aux`) ones.
        """
        counted = self.counted
        if table == "meta":
            # In this table, only the rows from `TIMES_START` on are counted and hashed below. The earlier ones are
            # left out, except that the user list is hashed.
            counted.local_digest += sign * sum(row_hash(key, row) for key, row in rows if key == USERS_KEY)
            rows = [(key, row) for key, row in rows if key >= TIMES_START]

        # A client's key is stored behind a prefix, which its hash does not cover.
        unhashed_prefix_bytes = len(table_key(b"")) if table == "kv" else 0
        count = sign * len(rows)
        size = sign * sum(map(len, chain.from_iterable(rows)))
        digest = sign * rows_hash(rows, unhashed_prefix_bytes)
        if table == "kv":
            counted.keys += count
            counted.live_bytes += size
            counted.kv_digest += digest
            return

        size += ROW_OVERHEAD * count
        counted.aux_rows += count
        counted.aux_bytes += size
        counted.local_digest += digest
        if table == "dedupe":
            counted.dedupe_keys += count
            counted.dedupe_bytes += size
        elif table == "lease":
            counted.leases += count

    def differences(self, state: State) -> Iterator[str]:
        """Yield a message for each hash or counter in `state` that differs from its recomputed value."""
        for name in _NUMBERS:
            stated = getattr(state, name)
            found = getattr(self.counted, name) & DIGEST_MASK
            if stated != found:
                yield f"the metadata has {name} = {stated}, but a recount finds {found}"

    def offsets(self, state: State) -> str:
        """Return how far each counter and hash in `state` is from its recomputed value.

        The result is a string that members can compare.
        """
        return ",".join(
            f"{(getattr(state, name) - getattr(self.counted, name)) & DIGEST_MASK:x}" for name in _NUMBERS
        )
