"""Adds a checksum to each row on its way into storage, and verifies and removes it on the way out.

    storage = CheckedStorage(engine)        # the node's storage
    reader = CheckedReader(engine_reader)   # that of a worker

From data format version 7 on, a stored row is `CHECKSUM_MARK`, the xxh3-64 of its key and content, and the content.
Older rows begin with their format, a small number, and pass unchecked. No code above this layer sees a checksum, so
digests, snapshots and sizes are the same with and without them.

A corrupt key can hide rows without being read itself, because it misleads the engine's search or ends a scan. The
search then ends beside it. So each scan verifies the *neighbors* of both its bounds. After a get that finds nothing,
the caller decides whether to verify the key's neighbors, because that would slow down each put of a new key.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from itertools import islice
from types import TracebackType
from typing import Any, Final

from xxhash import xxh3_64_digest

from raftkv_core.commands.opcodes import Op, format_of
from raftkv_core.commands.row_encoding import CHECKSUM_BYTES, CHECKSUM_MARK, table_key
from raftkv_core.errors import StorageDamaged
from raftkv_core.interfaces.storage import ReadTransaction, Restore, Space, Storage, StorageReader, WriteTransaction
from raftkv_core.limits import LONG_TABLE_KEY_BYTES_MAX
from raftkv_server.fsm.storage.meta import STATE_KEY, TIMES_START

__all__ = [
    "LISTED_TABLES",
    "CheckedRead",
    "CheckedReader",
    "CheckedStorage",
    "find_true_key",
    "get_or_verify_absence",
    "has_checksum",
    "matches_checksum",
    "verify_row",
]

CHECKSUMS_FORMAT: Final = format_of(Op.FORMAT_7)
_MARK: Final = bytes((CHECKSUM_MARK,))
_CHECKSUM: Final = slice(1, CHECKSUM_BYTES)
_CONTENT: Final = slice(CHECKSUM_BYTES, None)
_FORMATS_WITHOUT_CHECKSUM: Final = range(1, 0x70)
"""The valid values of the first byte of a row that has no checksum.

No single bit flip turns `CHECKSUM_MARK` into one of them, so such a flip cannot disable a row's check.
"""
_PROBE: Final = table_key(b"\0etcd")
"""The etcd transport reads this key only to learn the revision, or whether the node responds."""
LISTED_TABLES: Final = ("kv", "tombstones", "lease", "lease_keys")
"""The tables that clients can list. Gaps in the history are detected on read (`change_scan.py`)."""
HASHED_BYTES_MAX: Final = 64 << 20
"""The most bytes to hash when recovering a corrupt key by trying every single-bit flip against its checksum."""
_LOWEST_KEY: Final = b"\0"
_ABOVE_ALL_KEYS: Final = b"\xff" * (LONG_TABLE_KEY_BYTES_MAX + 1)

_Rows = Iterator[tuple[bytes, bytes]]
OnDamage = Callable[[StorageDamaged], None]


def verify_row(table: str, key: bytes, stored: bytes) -> bytes:
    """Verify a stored row, and return it without its checksum. Raises StorageDamaged.

    A row is either `CHECKSUM_MARK`, a hash of key and content, and the content; or, if it is older, only content that
    begins with its format number. The error omits the key, because it may reach users who may not read that key.
    """
    if stored:
        if stored[0] == CHECKSUM_MARK:
            row = stored[CHECKSUM_BYTES:]
            if xxh3_64_digest(key + row) == stored[1:CHECKSUM_BYTES]:
                return row
        elif stored[0] in _FORMATS_WITHOUT_CHECKSUM:
            return stored
    raise StorageDamaged(f"a row of table {table} does not match its checksum")


def matches_checksum(table: str, key: bytes, stored: bytes) -> bool:
    try:
        verify_row(table, key, stored)
    except StorageDamaged:
        return False
    return True


def find_true_key(table: str, key: bytes, stored: bytes) -> bytes | None:
    """Return the key that a corrupt row had before one bit of that key flipped; None if there is no such key.

    Also returns None if the row is too large to try each bit.
    """
    size = len(key)
    if 8 * size * (size + len(stored)) > HASHED_BYTES_MAX:
        return None
    number = int.from_bytes(key, "big")
    similar_keys = ((number ^ 1 << bit).to_bytes(size, "big") for bit in range(8 * size))
    return next((each for each in similar_keys if matches_checksum(table, each, stored)), None)


def get_or_verify_absence(txn: ReadTransaction, table: str, key: bytes) -> bytes | None:
    """Return a row, or None if it does not exist. Raises StorageDamaged if a corrupt key may hide it."""
    row = txn.get(table, key)
    if row is None:
        txn.neighbors(table, key)
    return row


def has_checksum(stored: bytes) -> bool:
    # The mark is the highest byte value, so a comparison tests the first byte without a slice.
    return stored >= _MARK


def _corrupt_key(table: str) -> StorageDamaged:
    return StorageDamaged(f"a key of table {table} is damaged, and may hide other rows")


def _ignore(_error: StorageDamaged) -> None:
    """Default corruption callback. Does nothing, because the reader gets the exception too."""


class CheckedRead(ReadTransaction):
    """A read transaction that verifies row checksums, and raises StorageDamaged on a mismatch.

    `on_damage` is called in the reading thread with each such error, including those from the engine and one that
    exits the `with` block.
    """

    __slots__ = ("_on_damage", "_txn")

    def __init__(self, txn: ReadTransaction, on_damage: OnDamage = _ignore) -> None:
        self._txn = txn
        self._on_damage = on_damage

    def get(self, table: str, key: bytes) -> bytes | None:
        try:
            stored = self._txn.get(table, key)
            return stored if stored is None else verify_row(table, key, stored)
        except StorageDamaged as error:
            self._on_damage(error)
            raise

    def get_many(self, table: str, keys: Sequence[bytes]) -> dict[bytes, bytes]:
        try:
            return {key: verify_row(table, key, stored) for key, stored in self._txn.get_many(table, keys).items()}
        except StorageDamaged as error:
            self._on_damage(error)
            raise

    def neighbors(self, table: str, key: bytes) -> Sequence[tuple[bytes, bytes]]:
        """Raise StorageDamaged if a corrupt key may have misled a get of `key`. Returns no rows."""
        try:
            for neighbor, _stored in self._verify_neighbors(table, key):
                if neighbor == key and self._txn.get(table, key) is None:
                    # The row is intact, but a corrupt key in the engine's index leads a get past it.
                    raise _corrupt_key(table)
        except StorageDamaged as error:
            self._on_damage(error)
            raise
        return ()

    def scan(
        self,
        table: str,
        start: bytes = b"",
        end: bytes | None = None,
        *,
        reverse: bool = False,
        limit: int | None = None,
    ) -> _Rows:
        stored_rows = self._txn.scan(table, start, end, reverse=reverse, limit=limit)
        rows = self._verify(table, stored_rows, start, end, reverse=reverse)
        # Without `islice`, a scan that reaches its limit would seem to have ended too early.
        return rows if limit is None else islice(rows, limit)

    def scan_heads(self, table: str, start: bytes, end: bytes, head_bytes: int, *, reverse: bool = False) -> _Rows:
        """Scan truncated rows, and raise StorageDamaged for a corrupt key, but not for a corrupt value.

        A checksum covers the whole value, so only the order of the keys is verified for rows of `head_bytes` or more.
        """
        digest = xxh3_64_digest
        last_key = None
        try:
            self._verify_neighbors(table, end if reverse else start)
            for key, stored in self._txn.scan_heads(table, start, end, CHECKSUM_BYTES + head_bytes, reverse=reverse):
                if last_key and (key >= last_key if reverse else key <= last_key):
                    raise _corrupt_key(table)
                last_key = key
                row = stored[_CONTENT]
                if stored < _MARK:
                    row = verify_row(table, key, stored)
                elif len(row) < head_bytes and digest(key + row) != stored[_CHECKSUM]:
                    self._verify_key(table, key, stored)
                yield key, row
            self._verify_end(table, start, end, last_key, reverse=reverse)
        except StorageDamaged as error:
            self._on_damage(error)
            raise

    def scan_sizes(self, table: str, start: bytes, end: bytes, head: int, /) -> Iterator[tuple[bytes, bytes, int]]:
        key = None
        try:
            self._verify_neighbors(table, start)
            for key, stored, size in self._txn.scan_sizes(table, start, end, CHECKSUM_BYTES + head):
                row = stored[CHECKSUM_BYTES:] if has_checksum(stored) else stored
                yield key, row, size - len(stored) + len(row)
            self._verify_end(table, start, end, key, reverse=False)
        except StorageDamaged as error:
            self._on_damage(error)
            raise

    def scan_keys(self, table: str, start: bytes, end: bytes, limit: int) -> list[bytes]:
        return self._txn.scan_keys(table, start, end, limit)

    def count_keys(self, table: str, start: bytes, end: bytes) -> Iterator[int]:
        try:
            self._verify_neighbors(table, start)
            self._verify_neighbors(table, end)
            yield from self._txn.count_keys(table, start, end)
        except StorageDamaged as error:
            self._on_damage(error)
            raise

    def _verify(self, table: str, rows: _Rows, start: bytes, end: bytes | None, *, reverse: bool) -> _Rows:
        """Verify and strip the checksum of each row of a scan, and verify that the scan is complete.

        Inlines the common case of `verify_row` for speed.
        """
        digest = xxh3_64_digest
        key = None
        try:
            neighbors = self._verify_neighbors(table, end if reverse else start)
            if neighbors and not reverse and end is not None and neighbors[-1][0] >= end:
                # The first key from `start` on is verified, and lies beyond the range, so the range is empty.
                return
            for key, stored in rows:
                if stored >= _MARK and digest(key + (row := stored[_CONTENT])) == stored[_CHECKSUM]:
                    yield key, row
                else:
                    yield key, verify_row(table, key, stored)
            self._verify_end(table, start, end, key, reverse=reverse)
        except StorageDamaged as error:
            self._on_damage(error)
            raise

    def _verify_end(
        self, table: str, start: bytes, end: bytes | None, last_key: bytes | None, *, reverse: bool
    ) -> None:
        """Raise StorageDamaged unless a scan that ended after `last_key` (None: at once) has read its whole range."""
        bound = (start or _LOWEST_KEY) if reverse else (end or _ABOVE_ALL_KEYS)
        for key, _stored in self._verify_neighbors(table, bound):
            is_in_range = start <= key and (end is None or key < end)
            if is_in_range and key != last_key:
                raise _corrupt_key(table)

    def _verify_neighbors(self, table: str, bound: bytes | None) -> Sequence[tuple[bytes, bytes]]:
        """Return the stored rows on both sides of `bound`. Raises StorageDamaged if one has a corrupt key."""
        if not bound or table not in LISTED_TABLES:
            return ()
        rows = self._txn.neighbors(table, bound)
        for key, stored in rows:
            if xxh3_64_digest(key + stored[_CONTENT]) != stored[_CHECKSUM]:
                self._verify_key(table, key, stored, sought_key=bound)
        return rows

    def _verify_key(self, table: str, key: bytes, stored: bytes, sought_key: bytes = b"") -> None:
        """Raise StorageDamaged if a row's checksum shows that it had another key, such as `sought_key`.

        Other corruption is only reported, so that one corrupt value does not fail the reads of the keys beside it.
        """
        try:
            verify_row(table, key, stored)
        except StorageDamaged as error:
            if matches_checksum(table, sought_key, stored) or find_true_key(table, key, stored):
                raise _corrupt_key(table) from None
            self._on_damage(error)

    def close(self) -> None:
        self._txn.close()

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._txn.close()
        if isinstance(error, StorageDamaged):
            self._on_damage(error)


class _PartialRead(ReadTransaction):
    """A read transaction on a store in which corruption has hidden rows of some tables.

    In those tables, a missing key or any range scan raises StorageDamaged instead of returning an incomplete result.
    """

    def __init__(self, txn: ReadTransaction, unreadable_tables: Collection[str]) -> None:
        self._txn = txn
        self._unreadable_tables = unreadable_tables

    def get(self, table: str, key: bytes) -> bytes | None:
        stored = self._txn.get(table, key)
        if stored is None and key != _PROBE:
            self._require_complete(table)
        return stored

    def scan(self, table: str, start: bytes = b"", end: bytes | None = None, **options: Any) -> _Rows:
        self._require_complete(table)
        return self._txn.scan(table, start, end, **options)

    def neighbors(self, table: str, key: bytes) -> Sequence[tuple[bytes, bytes]]:
        return () if table in self._unreadable_tables else self._txn.neighbors(table, key)

    def _require_complete(self, table: str) -> None:
        if table in self._unreadable_tables:
            raise StorageDamaged(f"table {table} is damaged: some rows are unreadable")

    def close(self) -> None:
        self._txn.close()


class _CheckedWrite(CheckedRead, WriteTransaction):
    """A write transaction that adds row checksums if the store has data format version 7 or later.

    The version is taken from the `state` row of the `meta` table, so write that row first.
    """

    _txn: WriteTransaction

    def __init__(self, txn: WriteTransaction, on_damage: OnDamage) -> None:
        super().__init__(txn, on_damage)
        self._adds_checksums: bool | None = None

    def put(self, table: str, key: bytes, value: bytes) -> None:
        self.put_many(table, ((key, value),))

    def put_many(self, table: str, rows: Iterable[tuple[bytes, bytes]]) -> None:
        """Write rows, each with a checksum if the store's data format version, kept in its state row, has them."""
        if self._adds_checksums is None:
            # This is the transaction's first write.
            self._adds_checksums = _wants_checksums(self.get("meta", STATE_KEY))
        if table == "meta" and not self._adds_checksums:
            rows = self._start_checksums_on_upgrade(dict(rows))
        if self._adds_checksums:
            rows = [(key, _MARK + xxh3_64_digest(key + row) + row) for key, row in rows]
        self._txn.put_many(table, rows)

    def _start_checksums_on_upgrade(self, meta_rows: dict[bytes, bytes]) -> list[tuple[bytes, bytes]]:
        """Turn checksums on if `meta_rows` upgrade the store to a format that has them. Returns the rows to write."""
        self._adds_checksums = _wants_checksums(meta_rows.get(STATE_KEY))
        if not self._adds_checksums:
            return [*meta_rows.items()]
        # Identity, settings and users may never be written again, so they are rewritten now to get checksums.
        return [*self.scan("meta", b"", TIMES_START), *meta_rows.items()]

    def delete(self, table: str, key: bytes) -> bool:
        return self._txn.delete(table, key)

    def delete_many(self, table: str, keys: Iterable[bytes]) -> None:
        self._txn.delete_many(table, keys)

    def commit(self) -> None:
        self._txn.commit()


def _wants_checksums(state: bytes | None) -> bool:
    return bool(state and state[0] >= CHECKSUMS_FORMAT)


class CheckedReader(StorageReader):
    """Wraps a storage reader so that its read transactions verify row checksums."""

    def __init__(
        self, engine: StorageReader, on_damage: OnDamage = _ignore, unreadable_tables: Collection[str] = ()
    ) -> None:
        self.engine = engine
        self.on_damage = on_damage
        self.unreadable_tables = unreadable_tables
        """The tables in which corruption hides rows (`corruption_report.py`).

        Reads raise instead of reporting such rows missing.
        """

    def read(self) -> ReadTransaction:
        if self.unreadable_tables:
            return CheckedRead(_PartialRead(self.engine.read(), self.unreadable_tables), self.on_damage)
        return CheckedRead(self.engine.read(), self.on_damage)

    def close(self) -> None:
        self.engine.close()


class CheckedStorage(CheckedReader, Storage):
    """Wraps a storage engine to add and verify row checksums. The row size limit leaves space for the checksum."""

    engine: Storage

    def __init__(self, engine: Storage, on_damage: OnDamage = _ignore) -> None:
        super().__init__(engine, on_damage)
        self.commits_at_risk = engine.commits_at_risk
        self.key_bytes_max = engine.key_bytes_max
        self.value_bytes_max = engine.value_bytes_max

    @property
    def generation(self) -> int:
        return self.engine.generation

    def write(self) -> WriteTransaction:
        return _CheckedWrite(self.engine.write(), self.on_damage)

    def begin_restore(self) -> Restore:
        return _CheckedRestore(self.engine.begin_restore())

    def sync(self) -> None:
        self.engine.sync()

    def space(self) -> Space:
        return self.engine.space()

    def release_reserve(self) -> None:
        self.engine.release_reserve()

    def exceed_limit(self) -> None:
        self.engine.exceed_limit()

    def restore_reserve(self) -> None:
        self.engine.restore_reserve()

    def maintain(self) -> None:
        self.engine.maintain()

    def figures(self) -> dict[str, int | float]:
        return self.engine.figures()


class _CheckedRestore(Restore):
    def __init__(self, restore: Restore) -> None:
        self._restore = restore

    def write(self) -> WriteTransaction:
        return _CheckedWrite(self._restore.write(), _ignore)

    def read(self) -> ReadTransaction:
        return CheckedRead(self._restore.read())

    def activate(self) -> None:
        self._restore.activate()

    def discard(self) -> None:
        self._restore.discard()
