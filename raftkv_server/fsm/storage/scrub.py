"""Reads a whole store in small steps, and checks its rows against its digests, its history and its indexes.

    scrub = Scrub()
    while not scrub.is_done:
        with storage.read() as txn:
            scrub.step(txn)         # between two commits; before each commit, call `follow_commit`
    scrub.damage                    # "" if the store is intact

Each step may use a newer read transaction, so this check (a *scrub*) does not keep storage from reusing pages. Its
running counters and digests cover the rows scanned so far, and `follow_commit` corrects them when a commit replaces
such rows. At the end, they describe the store as the newest transaction sees it.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

from raftkv_core.commands.row_encoding import (
    CHANGE_DELETE,
    CHANGE_KEY,
    CHANGE_PUT,
    ChangeRow,
    change_bytes,
    change_key,
    decode_change,
    decode_pointer,
    encode_pointer,
    table_key,
)
from raftkv_core.errors import StorageDamaged
from raftkv_core.interfaces.storage import TABLES, ReadTransaction
from raftkv_server.fsm.storage.buffer import Rows
from raftkv_server.fsm.storage.meta import State, read_meta, read_state
from raftkv_server.fsm.storage.reads import change_that_made
from raftkv_server.fsm.storage.recount import COUNTED_TABLES, Recount

__all__ = ["UNREADABLE", "Scrub", "find_damage", "read_step"]

STEP_ROWS: Final = 64
STEP_BYTES: Final = 256 << 10
UNREADABLE: Final = (struct.error, ValueError, LookupError, TypeError, OverflowError)
"""The exceptions that decoding raises for a corrupt row without a checksum."""
_EXPIRY: Final = slice(10, 18)
"""Offset of the expiry time in the rows of leases and idempotency keys."""
_SCAN_ORDER: Final = (*(table for table in TABLES if table not in COUNTED_TABLES), *COUNTED_TABLES)
"""The order in which tables are scanned.

The counted tables come last, because commits cost more while the cursor is past their rows.
"""


def find_damage(txn: ReadTransaction) -> str:
    """Check the integrity of the whole store in one go. Returns a description of the first corruption, or ""."""
    scrub = Scrub()
    while not scrub.is_done:
        scrub.step(txn)
    return scrub.damage


def read_step(txn: ReadTransaction, table: str, start: bytes, end: bytes | None = None) -> list[tuple[bytes, bytes]]:
    """Read a small batch of rows from `start` on, for one step of an integrity scan.

    Raises StorageDamaged if the keys are out of order, or if a lookup by key misses a row that the scan found.
    """
    rows = []
    size = 0
    smallest_next_key = start
    for key, row in txn.scan(table, start, end, limit=STEP_ROWS):
        if key < smallest_next_key:
            raise StorageDamaged(f"the keys of table {table} are out of order")
        rows.append((key, row))
        smallest_next_key = key + b"\0"
        size = size + len(row)
        if size >= STEP_BYTES:
            break

    if len(txn.get_many(table, [key for key, _row in rows])) != len(rows):
        raise StorageDamaged(f"a row of table {table} cannot be found by its key")
    return rows


class Scrub:
    """An incremental integrity scan of a store, which stops at the first corruption.

    Other storage errors propagate.
    """

    def __init__(self) -> None:
        self.is_done = False
        self.damage = ""
        self.miscount = ""
        """If only the sums are wrong: by how much. Later writes do not change that, so members can compare it."""
        self._table_index = 0
        self._cursor = b""
        """The first key of the current table that was not read."""
        self._recount = Recount()
        self._history_end: bytes | None = None
        """Where this pass stops reading the history. Otherwise fast writers could keep it from finishing."""

    def step(self, txn: ReadTransaction) -> None:
        """Verify the next few rows of the current table. At the table's end, move to the next table, or finish."""
        table = _SCAN_ORDER[self._table_index]
        with self._recording_damage(table):
            state = read_state(txn)
            rows = self._read_next_rows(txn, table, state)
            if rows:
                self._verify_rows(txn, state, table, rows)
            elif table == _SCAN_ORDER[-1]:
                self._finish(txn)
            else:
                self._table_index += 1
                self._cursor = b""

    def _verify_rows(self, txn: ReadTransaction, state: State, table: str, rows: list[tuple[bytes, bytes]]) -> None:
        """Add rows to the recount, and raise StorageDamaged if one contradicts the rest of the store."""
        if table in COUNTED_TABLES:
            self._recount.add(table, rows)
        is_consistent = _ROW_CHECKS.get(table)
        if is_consistent and not all(is_consistent(txn, state, table, *row) for row in rows):
            raise StorageDamaged(f"a row of table {table} is inconsistent with the rest of the store")

    def follow_commit(self, txn: ReadTransaction, written: Rows) -> None:
        """Adjust the running totals for a commit that is about to change rows already scanned."""
        for table in COUNTED_TABLES:
            table_index = _SCAN_ORDER.index(table)
            if self.is_done or table_index > self._table_index:
                return

            already_scanned = {
                key: row
                for key, row in written[table].items()
                if table_index < self._table_index or key < self._cursor
            }
            with self._recording_damage(table):
                self._recount.add(table, [*txn.get_many(table, [*already_scanned]).items()], sign=-1)
                self._recount.add(table, [(key, row) for key, row in already_scanned.items() if row is not None])

    def _read_next_rows(self, txn: ReadTransaction, table: str, state: State) -> list[tuple[bytes, bytes]]:
        self._history_end = self._history_end or change_key(state.revision + 1, 0)
        rows = read_step(txn, table, self._cursor, self._history_end if table in ("changes", "next") else None)
        if rows:
            self._cursor = rows[-1][0] + b"\0"
        return rows

    def _finish(self, txn: ReadTransaction) -> None:
        """End the scan: check that the history has its oldest change, and compare the recount with the metadata."""
        state = read_meta(txn).state
        if state.compacted < state.revision and txn.get("changes", change_key(state.compacted + 1, 0)) is None:
            raise StorageDamaged("the oldest change is missing from the history")
        difference = next(self._recount.differences(state), "")
        if difference:
            self.miscount = self._recount.offsets(state)
            raise StorageDamaged(difference)
        self.is_done = True

    @contextmanager
    def _recording_damage(self, table: str) -> Iterator[None]:
        """If the block hits corruption, record it in `damage` and end the scan instead of raising."""
        try:
            yield
        except StorageDamaged as error:
            self.damage = str(error)
            self.is_done = True
        except UNREADABLE as error:
            self.damage = f"a row near table {table} cannot be decoded ({type(error).__name__})"
            self.is_done = True


def _is_linked_to_previous(txn: ReadTransaction, state: State, at: tuple[int, ...], change: ChangeRow) -> bool:
    """Return whether the change replaces its key's previous version, and that version points to the change."""
    if change.preimage is not None and change_that_made(change.preimage) != change.prev:
        return False
    is_compacted = change.prev[0] <= state.compacted
    return is_compacted or txn.get("next", change_key(*change.prev)) == encode_pointer(*at)


def _is_change_consistent(txn: ReadTransaction, state: State, _table: str, row_key: bytes, row: bytes) -> bool:
    """Return whether a row of the change history agrees with the rest of the store. False means corruption."""
    position = CHANGE_KEY.unpack(row_key)
    revision, sub_revision = position
    change = decode_change(row)
    if revision <= state.compacted:
        # Compaction deletes rows gradually, so a missing neighbor would be mistaken for corruption.
        return True

    expected_total = change.total_before + change_bytes(row)
    sizes_add_up = expected_total == _recorded_total_after(txn, state, revision, sub_revision)
    if not sizes_add_up or change.op not in (CHANGE_PUT, CHANGE_DELETE):
        return False
    if not _is_linked_to_previous(txn, state, position, change):
        return False

    is_latest_change_of_key = txn.get("next", row_key) is None
    return not is_latest_change_of_key or _key_points_back(txn, change, position)


def _recorded_total_after(txn: ReadTransaction, state: State, revision: int, sub_revision: int) -> int:
    """Return the history's running byte total after a change, as the following row or the store records it."""
    next_in_revision = txn.get("changes", change_key(revision, sub_revision + 1))
    following_row = next_in_revision or txn.get("changes", change_key(revision + 1, 0))
    return state.history_total if following_row is None else decode_change(following_row).total_before


def _key_points_back(txn: ReadTransaction, change: ChangeRow, position: tuple[int, ...]) -> bool:
    """Return whether the key's tombstone or current record refers to the change at `position`."""
    if change.op == CHANGE_DELETE:
        return txn.get("tombstones", table_key(change.key)) == encode_pointer(*position)
    record = txn.get("kv", table_key(change.key))
    return record is not None and change_that_made(record) == position


def _is_next_consistent(txn: ReadTransaction, state: State, _table: str, key: bytes, row: bytes) -> bool:
    """Return whether a row of `next` links two successive changes of the same key."""
    at = CHANGE_KEY.unpack(key)
    if at[0] <= state.compacted:
        return True
    earlier = txn.get("changes", key)
    later = txn.get("changes", change_key(*decode_pointer(row)))
    if earlier is None or later is None:
        return False
    change = decode_change(later)
    return (change.key, change.prev) == (decode_change(earlier).key, at)


def _is_tombstone_consistent(txn: ReadTransaction, state: State, _table: str, key: bytes, row: bytes) -> bool:
    at = decode_pointer(row)
    if at[0] <= state.compacted:
        return True
    change = txn.get("changes", change_key(*at))
    return change is not None and decode_change(change)[:2] == (CHANGE_DELETE, key[1:]) and not txn.get("kv", key)


def _is_indexed(txn: ReadTransaction, _state: State, table: str, key: bytes, row: bytes) -> bool:
    return txn.get(f"{table}_expiry", row[_EXPIRY] + key) is not None


def _is_expiry_consistent(txn: ReadTransaction, _state: State, table: str, key: bytes, _row: bytes) -> bool:
    return len(key) > 8 and (txn.get(table.removesuffix("_expiry"), key[8:]) or b"")[_EXPIRY] == key[:8]


_ROW_CHECKS: Final[dict[str, Callable[[ReadTransaction, State, str, bytes, bytes], bool]]] = {
    "changes": _is_change_consistent,
    "next": _is_next_consistent,
    "tombstones": _is_tombstone_consistent,
    "lease": _is_indexed,
    "dedupe": _is_indexed,
    "lease_expiry": _is_expiry_consistent,
    "dedupe_expiry": _is_expiry_consistent,
}
