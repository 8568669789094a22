"""Recomputes a store's counters and digests from its rows.

The store updates these numbers with every entry, possibly for years, and nodes compare their data by them. So they
are verified before a new epoch begins on the data.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import chain, islice
from typing import Final

from raftkv_core.commands.records import ROW_OVERHEAD, row_hash, rows_hash, table_key
from raftkv_core.interfaces.storage import ReadTransaction
from raftkv_server.fsm.leases import decode_lease
from raftkv_server.fsm.storage.meta import DIGEST_MASK, TIMES_START, USERS_KEY, State, read_state

__all__ = ["Recount", "find_miscounts"]

_ROWS_AT_ONCE: Final = 32
"""Few, as each may have megabytes."""


class Recount:
    """Counts and hashes rows, table by table."""

    def __init__(self) -> None:
        self.counted = State()
        """The numbers so far. Its digests are not yet taken modulo 2^64."""

    def add(self, table: str, rows: Sequence[tuple[bytes, bytes]]) -> None:
        """Add rows of `kv`, of `meta`, or of the tables for members, idempotency keys and leases."""
        counted = self.counted
        if table == "meta":
            counted.local_digest += sum(row_hash(key, row) for key, row in rows if key == USERS_KEY)
            rows = [(key, row) for key, row in rows if key >= TIMES_START]
        begin = len(table_key(b"")) if table == "kv" else 0  # the digest covers the clients' keys, without the prefix
        count, size, digest = len(rows), sum(map(len, chain.from_iterable(rows))), rows_hash(rows, begin)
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
        """Describe each digest and counter in `state` that does not match the rows, in one sentence."""
        for name in (
            "kv_digest",
            "local_digest",
            "keys",
            "live_bytes",
            "aux_rows",
            "aux_bytes",
            "dedupe_keys",
            "dedupe_bytes",
            "leases",
        ):
            stated, found = getattr(state, name), getattr(self.counted, name) & DIGEST_MASK
            if stated != found:
                yield f"the state says {name} is {stated}, the rows say {found}"


def find_miscounts(txn: ReadTransaction) -> Iterator[str]:
    """Describe each number and index that does not match the rows, in one sentence. Reads all keys."""
    recount = Recount()
    for table in ("meta", "kv", "members", "dedupe", "lease", "lease_keys"):
        rows = txn.scan(table)
        while some := [*islice(rows, _ROWS_AT_ONCE)]:
            recount.add(table, some)
    yield from recount.differences(read_state(txn))
    expiries = {row[10:18] + key for key, row in txn.scan("dedupe")}
    if expiries != {key for key, _row in txn.scan("dedupe_expiry")}:
        yield "dedupe and its expiry index name different keys"
    expiries = {decode_lease(row).expiry_ms.to_bytes(8, "big") + key for key, row in txn.scan("lease")}
    if expiries != {key for key, _row in txn.scan("lease_expiry")}:
        yield "leases and their expiry index name different ones"
