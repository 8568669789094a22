"""Assesses the extent of corruption in a store.

The regular integrity check (`Scrub`) stops at the first corrupt row; this scan continues.

A *bad* row fails each read that meets it. A *hidden* row is not met at all, so a reader would take it for missing.
Use a `CorruptionScan` like a `Scrub`, but on the storage engine's raw read transactions, in which rows still have
their checksums.
"""

from __future__ import annotations

from typing import Final

from raftkv_core.errors import StorageDamaged
from raftkv_core.interfaces.storage import ReadTransaction
from raftkv_server.fsm.storage.buffer import Rows
from raftkv_server.fsm.storage.checksums import LISTED_TABLES, CheckedRead, find_true_key, matches_checksum
from raftkv_server.fsm.storage.meta import read_state
from raftkv_server.fsm.storage.scrub import read_step

__all__ = ["CorruptionScan"]

BAD_KEYS_MAX: Final = 256


class CorruptionScan:
    """An incremental scan of a corrupt store that finds the unreadable keys and the tables with lost rows."""

    def __init__(self) -> None:
        self.unreadable_tables: set[str] = set()
        """The tables in which corruption hides rows, or that cannot be read to their end."""
        self.bad_keys: list[bytes] = []
        """The table keys of the first bad records and tombstones."""
        self._remaining_tables = [*LISTED_TABLES]
        self._cursor = b""
        self._row_count = 0

    @property
    def is_done(self) -> bool:
        return not self._remaining_tables

    def step(self, txn: ReadTransaction) -> None:
        """Verify the checksums of the next few rows. At the end of a table, check that no rows were lost."""
        table = self._remaining_tables[0]
        try:
            rows = read_step(txn, table, self._cursor)
            if not rows:
                # The table has ended. The store counts the rows of only two tables, so the others cannot fall short.
                state = read_state(CheckedRead(txn))
                expected_count = {"kv": state.keys, "lease": state.leases}.get(table, 0)
                self._end_table(is_unreadable=self._row_count < expected_count)
        except StorageDamaged:
            self._end_table(is_unreadable=True)
            return

        for key, stored in rows:
            self._cursor = key + b"\0"
            self._row_count += 1
            if not matches_checksum(table, key, stored):
                self._record_bad_row(table, key, stored)
                # Analyzing a bad row is slow, so the remaining rows are left for the next step.
                return

    def follow_commit(self, txn: ReadTransaction, written: Rows) -> None:
        """Adjust the running row count for a commit that is about to change rows already scanned."""
        if self.is_done:
            return
        table = self._remaining_tables[0]
        passed = {key: row is not None for key, row in written[table].items() if key < self._cursor}
        try:
            self._row_count += sum(passed.values()) - len(txn.get_many(table, [*passed]))
        except StorageDamaged:
            self._end_table(is_unreadable=True)

    def _record_bad_row(self, table: str, key: bytes, stored: bytes) -> None:
        """Record a row with a bad checksum, and test whether the cause is a flipped bit in its key.

        Such a key may still sort in order. The checksum then matches the key that the row should have.
        """
        true_key = find_true_key(table, key, stored)
        if true_key:
            self.unreadable_tables.add(table)
            key = true_key
        if table in ("kv", "tombstones") and len(self.bad_keys) < BAD_KEYS_MAX:
            self.bad_keys.append(key)

    def _end_table(self, *, is_unreadable: bool) -> None:
        table = self._remaining_tables.pop(0)
        self._cursor = b""
        self._row_count = 0
        if is_unreadable:
            self.unreadable_tables.add(table)
