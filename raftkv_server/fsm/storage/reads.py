"""Reads records, ranges and changes at the newest or an older revision. Pure functions on a read transaction.

A read at an older revision Q starts at the key's newest record or tombstone, and steps back through the changes above
Q. The result is the record that the last of these changes replaced. This is exact for every Q at or above the
compacted revision, because all changes above that are kept. The cost grows with the number of later changes to the
key, so callers on an event loop should run such reads in a thread.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable, Iterator
from itertools import islice, repeat
from typing import Final, cast

from raftkv_core.commands.principal import user_of
from raftkv_core.commands.row_encoding import (
    CHANGE_DELETE,
    CHANGE_HEAD,
    CHANGE_KEY,
    KEY_LENGTH,
    KEY_PREFIX,
    KEYS_END,
    NO_CHANGE,
    RECORD_HEAD,
    ChangeRow,
    change_key,
    changed_key,
    decode_change,
    decode_pointer,
    decode_record,
    table_key,
)
from raftkv_core.errors import Compacted, InvalidRequest, StorageDamaged
from raftkv_core.interfaces.storage import ReadTransaction
from raftkv_core.limits import COMMAND_KEYS_MAX, FORMAT, KEY_BYTES_MAX
from raftkv_core.values import Change, ChangesPage, Lease, Record, new
from raftkv_server.fsm.leases import ANYONE, ID_BYTES, LeaseRow, decode_lease, lease_key
from raftkv_server.fsm.size_limits import is_key_too_long
from raftkv_server.fsm.storage.change_scan import history_gap, scan_changes
from raftkv_server.fsm.storage.checksums import get_or_verify_absence
from raftkv_server.fsm.storage.columnar_results import Columns
from raftkv_server.fsm.storage.compaction import Get
from raftkv_server.fsm.storage.meta import Meta, State, read_meta, read_state
from raftkv_server.fsm.storage.range_counts import RangeCounter, keys_added

__all__ = [
    "change_of",
    "change_that_made",
    "changes",
    "get",
    "has_few_changes",
    "leases",
    "newest_rows",
    "range_rows",
]

_EXAMINED_MAX: Final = 1_000
"""Limit on changes examined for one page, unless `limit` is higher."""
_PAGE_BYTES: Final = 4 << 20
"""Size of the records after which a page ends."""
_QUICK_HISTORY_BYTES: Final = 256 << 10
_HEAD_BYTES: Final = 512
"""Bytes of a record that a keys-only read needs, with typical attributes."""
_MOD_REVISION: Final = slice(10, 18)
"""Offset of the mod revision in `RECORD_HEAD`."""


def get(txn: ReadTransaction, key: bytes, revision: int | None = None) -> Record | None:
    """Return the record of `key` at `revision` (None: the newest), or None if the key does not exist.

    Raises Compacted, or InvalidRequest for a future revision.
    """
    if len(key) > KEY_BYTES_MAX and is_key_too_long(txn, key):
        # This store cannot hold such a key, but an invalid revision must still raise its error.
        if revision is not None:
            _check_revision(txn, revision)
        return None
    storage_key = KEY_PREFIX + key
    row = get_or_verify_absence(txn, "kv", storage_key)
    if revision is not None:
        row = _row_at(txn, storage_key, row, revision, _check_revision(txn, revision).compacted)
    return None if row is None else decode_record(row)


def leases(txn: ReadTransaction, first: int, limit: int, *, keys: bool, owner: str | None = None) -> list[Lease]:
    """Return up to `limit` leases from id `first` on, of all users or of `owner`.

    With `keys`, return only the lease `first`, together with its keys.
    """
    meta = read_meta(txn)
    if keys:
        end = lease_key(first + 1)
        # A migrated lease belongs to ANYONE. It is not listed, but a user who knows its id may look it up.
        visible_owners = {owner, ANYONE}
    else:
        end = None
        visible_owners = {owner}

    rows = ((key, decode_lease(packed)) for key, packed in txn.scan("lease", lease_key(first), end))
    visible_rows = ((key, row) for key, row in rows if owner is None or user_of(row.principal_id) in visible_owners)
    result = []
    for key, row in islice(visible_rows, limit):
        lease = int.from_bytes(key, "big")
        remaining_ms = _remaining_ms(row, meta)
        result.append(Lease(lease, row.ttl_ms, remaining_ms, _keys_of_lease(txn, lease) if keys else []))
    return result


def _remaining_ms(lease: LeaseRow, meta: Meta) -> int:
    """Return how long a lease will live at least, between 0 and its TTL."""
    is_being_removed = not lease.expiry_ms
    if is_being_removed:
        return 0
    tick_ms = meta.settings["tick_ms"]
    # The store's clock may be up to one tick behind.
    until_expiry_ms = lease.due_ms(meta.state, tick_ms) - meta.state.clock_ms - tick_ms
    return min(lease.ttl_ms, max(0, until_expiry_ms))


def _keys_of_lease(txn: ReadTransaction, lease: int) -> list[bytes]:
    """Return the first `COMMAND_KEYS_MAX` keys that are attached to a lease."""
    rows = txn.scan("lease_keys", lease_key(lease), lease_key(lease + 1), limit=COMMAND_KEYS_MAX)
    return [id_and_key[ID_BYTES:] for id_and_key, _row in rows]


def newest_rows(txn: ReadTransaction, keys: Iterable[bytes], bytes_max: int) -> list[bytes | None]:
    """Return the newest encoded records of `keys`, with None for missing keys. The list ends early once the rows have
    `bytes_max` bytes together, but has at least one element."""
    rows: list[bytes | None] = []
    size = 0
    for key in keys:
        row = None if is_key_too_long(txn, key) else get_or_verify_absence(txn, "kv", table_key(key))
        rows.append(row)
        size += len(row or b"")
        if size >= bytes_max:
            break
    return rows


def range_rows(
    txn: ReadTransaction,
    start: bytes,
    end: bytes | None,
    *,
    revision: int | None = None,
    limit: int = 100,
    keys_only: bool = False,
    count: bool = False,
    reverse: bool = False,
    bytes_max: int | None = None,
    columns: bool = False,
    counter: RangeCounter | None = None,
) -> tuple[list[tuple[bytes, Record]], bool, int | None]:
    """Return a page of the rows with start <= key < end, whether there are more, and their total if `count` is set.

    An `end` of None is unbounded, and a `revision` of None is the newest. The page ends after `limit` rows or about
    `bytes_max` bytes. `keys_only` makes all values b"", and `columns` returns the page as `Columns`. A `counter` that
    is kept between calls makes counts quicker. Raises Compacted, or InvalidRequest for a future revision.
    """
    bounds = table_key(start), KEYS_END if end is None else table_key(end)
    if revision is not None and revision == _check_revision(txn, revision).revision:
        # The requested revision is the newest, so the history is not needed.
        revision = None

    rows = _scan_range(txn, bounds, revision, keys_only=keys_only, reverse=reverse)
    page_rows = islice(rows, limit)
    bytes_left = sys.maxsize if bytes_max is None else bytes_max
    if columns:
        page = cast("list[tuple[bytes, Record]]", Columns.from_stored(page_rows, keys_only, bytes_left))
    else:
        page = _decode_page(txn, page_rows, keys_only, bytes_left)

    has_more = next(rows, None) is not None
    if not count:
        return page, has_more, None
    if not has_more:
        return page, has_more, len(page)

    total = _count_quickly(txn, bounds, revision, counter or RangeCounter())
    if total is None:
        # There is no shortcut, so count the remaining rows. One of them was already taken to find `has_more`.
        total = len(page) + 1 + sum(1 for _row in rows)
    return page, has_more, total


def _scan_range(
    txn: ReadTransaction, bounds: tuple[bytes, bytes], revision: int | None, *, keys_only: bool, reverse: bool
) -> Iterator[tuple[bytes, bytes]]:
    """Iterate over the encoded rows of a range at `revision` (None: the newest). `keys_only` may truncate them."""
    if keys_only:
        rows = txn.scan_heads("kv", *bounds, _HEAD_BYTES, reverse=reverse)
    else:
        rows = txn.scan("kv", *bounds, reverse=reverse)
    return rows if revision is None else _rows_at(txn, rows, bounds, revision, reverse)


def _count_quickly(
    txn: ReadTransaction, bounds: tuple[bytes, bytes], revision: int | None, counter: RangeCounter
) -> int | None:
    """Return a range's key count at `revision` (None: the newest); None if too many changes came after it."""
    newest_count = counter.count(txn, *bounds)
    if revision is None:
        return newest_count
    added = keys_added(txn, revision, *bounds, changes_max=newest_count)
    return None if added is None else newest_count - added


def _decode_page(
    txn: ReadTransaction, rows: Iterable[tuple[bytes, bytes]], keys_only: bool, bytes_left: int
) -> list[tuple[bytes, Record]]:
    """Decode stored rows to (key, record) pairs, stopping after the row at which their size reaches `bytes_left`.

    With `keys_only`, all values are b"".
    """
    page = []
    unpack = RECORD_HEAD.unpack_from
    head_bytes = RECORD_HEAD.size
    for prefixed_key, row in rows:
        format_version, flags, create_revision, mod_revision, version, lease, _sub = unpack(row)
        if format_version == FORMAT and not flags:
            # This common case, a record without attributes, is decoded inline for speed.
            value = b"" if keys_only else row[head_bytes:]
            record = new(Record, (create_revision, mod_revision, version, lease, value, None))
        else:
            record = decode_record(_without_value(txn, prefixed_key, row) if keys_only else row)
            value = record.value

        key = prefixed_key[1:]
        page.append((key, record))
        bytes_left -= len(key) + len(value)
        if bytes_left <= 0:
            break

    return page


def _without_value(txn: ReadTransaction, storage_key: bytes, head: bytes) -> bytes:
    """Return a record's header and attributes, re-reading the row if `scan_heads` truncated the attributes."""
    size = RECORD_HEAD.size + KEY_LENGTH.size + int.from_bytes(head[RECORD_HEAD.size :][: KEY_LENGTH.size], "big")
    return (head if len(head) >= size else txn.get("kv", storage_key) or head)[:size]


def changes(
    txn: ReadTransaction,
    after: int,
    start: bytes = b"",
    end: bytes | None = None,
    limit: int = 1_000,
    *,
    from_compacted: bool = False,
) -> ChangesPage:
    """Return a page of the changes after revision `after` to keys in [start, end), oldest first.

    A page has about `limit` changes at most, and fewer if they are large or far apart. It always ends with a complete
    revision, which it names. With `from_compacted`, it may also begin at the compacted revision itself. Raises
    Compacted if the changes have been removed, and StorageDamaged if one is missing.
    """
    state = read_state(txn)
    if from_compacted and after == state.compacted - 1:
        return ChangesPage(_compacted_changes(txn, state.compacted, start, end), state.compacted)
    if after < state.compacted:
        raise _compacted(after, state.compacted)

    events: list[Change] = []
    last_revision = after
    # Changes outside the range cost time too, so the number examined is also limited.
    examined_max = max(limit, _EXAMINED_MAX)
    page_bytes = 0
    for examined, (revision, sub, change) in enumerate(scan_changes(txn, state, after + 1)):
        is_full = len(events) >= limit or examined >= examined_max or page_bytes >= _PAGE_BYTES
        if is_full and revision != last_revision:
            return ChangesPage(events, last_revision)
        last_revision = revision
        if change.key >= start and (end is None or change.key < end):
            event = change_of(txn.get, revision, sub, change)
            events.append(event)
            if event.record is not None:
                page_bytes += len(event.record.value)
            if event.previous is not None:
                page_bytes += len(event.previous.value)

    # `after` may be ahead of this node, and the reader's position must not move back.
    return ChangesPage(events, max(after, state.revision))


def has_few_changes(txn: ReadTransaction, after: int, revisions_max: int) -> bool:
    """Return whether the changes after revision `after` are cheap to read.

    They are cheap if they span at most `revisions_max` revisions, are small in total, and no revision has many.
    """
    state = read_state(txn)
    newest = state.revision
    if newest - after > revisions_max:
        return False
    if 0 <= after < newest and _history_bytes_after(txn, state, after) > _QUICK_HISTORY_BYTES:
        return False

    # The changes of a revision are numbered from 0, so one lookup shows whether it has more than `_EXAMINED_MAX`.
    revisions = range(max(after, 0) + 1, newest + 1)
    return not any(txn.get("changes", change_key(revision, _EXAMINED_MAX)) for revision in revisions)


def _history_bytes_after(txn: ReadTransaction, state: State, revision: int) -> int:
    """Return the size of the history after `revision`; 0 if the next revision has no row. Reads only a header.

    The size includes replaced values, which `changes` reads in full, even outside its range, to verify checksums.
    """
    for _key, head in txn.scan_heads(
        "changes", change_key(revision + 1, 0), change_key(revision + 1, 1), _HEAD_BYTES
    ):
        total_before: int = CHANGE_HEAD.unpack_from(head)[-1]
        return state.history_total - total_before
    return 0


def _compacted_changes(txn: ReadTransaction, compacted: int, start: bytes, end: bytes | None) -> list[Change]:
    """Return the watch events in a key range that happened exactly at the compacted revision.

    Compaction keeps that revision's history rows without their values. They are numbered from 0 (sub-revisions).
    Raises Compacted if they are gone, as in a store that was filled from a snapshot or compacted by an older release.
    """
    # Older releases deleted a revision's first row first, so if that row exists, all rows do.
    has_rows = txn.get("changes", change_key(compacted, 0)) is not None
    # The base revision, at which the Raft log started, never had any changes.
    if not has_rows and compacted != read_meta(txn).identity.base_revision:
        raise _compacted(compacted - 1, compacted)

    events = []
    row_count = 0
    last_sub = -1
    for position, row in txn.scan("changes", change_key(compacted, 0), change_key(compacted + 1, 0)):
        _revision, last_sub = CHANGE_KEY.unpack(position)
        change = decode_change(row)
        row_count += 1
        if change.key >= start and (end is None or change.key < end):
            event = _compacted_event(txn, compacted, last_sub, change)
            if event is not None:
                events.append(event)

    if has_rows:
        _check_scan_was_complete(txn, compacted, row_count, last_sub)
    return events


def _check_scan_was_complete(txn: ReadTransaction, revision: int, row_count: int, last_sub: int) -> None:
    """Raise StorageDamaged if corruption has hidden rows from a scan of one revision's changes, numbered from 0."""
    has_skipped_rows = row_count != last_sub + 1
    if has_skipped_rows:
        raise history_gap(revision)
    has_ended_early = txn.get("changes", change_key(revision, row_count)) is not None
    if has_ended_early:
        raise history_gap(revision)


def _compacted_event(txn: ReadTransaction, compacted: int, sub: int, change: ChangeRow) -> Change | None:
    """Build the event of a change at the compacted revision; None for a put overwritten within that revision."""
    if change.op == CHANGE_DELETE:
        return Change(compacted, sub, change.key, None, None)
    storage_key = table_key(change.key)
    row = _row_at(txn, storage_key, get_or_verify_absence(txn, "kv", storage_key), compacted, compacted)
    if row is None or change_that_made(row) != (compacted, sub):
        return None
    return Change(compacted, sub, change.key, decode_record(row), None)


def change_of(get_row: Get, revision: int, sub: int, change: ChangeRow) -> Change:
    """Build a watch event, with the new and previous records, from a history row."""
    previous = None if change.preimage is None else decode_record(change.preimage)
    made = None if change.op == CHANGE_DELETE else _record_written_by(get_row, change.key, revision, sub)
    return new(Change, (revision, sub, change.key, made, previous))


def _record_written_by(get_row: Get, key: bytes, revision: int, sub: int) -> Record:
    """Return the record that the put at (`revision`, `sub`) wrote to `key`.

    A history row holds only the record that it replaced (its preimage). So the wanted record is the preimage of the
    key's next change or, if there is none, the key's current record.
    """
    next_change_pointer = get_row("next", change_key(revision, sub))
    if next_change_pointer is not None:
        next_change = get_row("changes", change_key(*decode_pointer(next_change_pointer)))
        row = None if next_change is None else decode_change(next_change).preimage
    else:
        row = get_row("kv", table_key(key))
        if row is None or change_that_made(row) != (revision, sub):
            # The key has changed again. A put that was compacted before it reached storage gets no pointer, so the
            # next change has to be searched for.
            row = _search_next_preimage(get_row, key, revision, sub)

    if row is None or change_that_made(row) != (revision, sub):
        raise StorageDamaged(f"the store is inconsistent: the record of change {revision}.{sub} is missing")
    return decode_record(row)


def _search_next_preimage(get_row: Get, key: bytes, revision: int, sub: int) -> bytes | None:
    """Return the record that the next change of `key` after (`revision`, `sub`) replaced; None if there is none.

    This steps through all later changes. `sub` numbers the changes of one revision from 0.
    """
    sub += 1
    while True:
        change_row = get_row("changes", change_key(revision, sub))
        if change_row is not None:
            if changed_key(change_row) == key:
                return decode_change(change_row).preimage
            sub += 1
        elif sub > 0:
            # This revision has no more changes.
            revision += 1
            sub = 0
        else:
            # Every revision has a first change, so the history ends here.
            return None


def change_that_made(row: bytes) -> tuple[int, int]:
    """Return the (mod revision, sub-revision) of the change that wrote an encoded record."""
    head = RECORD_HEAD.unpack_from(row)
    return head[3], head[6]


def _check_revision(txn: ReadTransaction, revision: int) -> State:
    """Return the store's state; raise if `revision` is compacted or in the future."""
    state = read_state(txn)
    if revision > state.revision:
        raise InvalidRequest(
            f"revision {revision} is in the future; this node has {state.revision}", code="future_revision"
        )
    if revision < state.compacted:
        raise _compacted(revision, state.compacted)
    return state


def _compacted(revision: int, compacted: int) -> Compacted:
    error = Compacted(f"revision {revision} is no longer kept; the oldest that can be read is {compacted}")
    error.compacted = compacted
    return error


def _row_at(
    txn: ReadTransaction, storage_key: bytes, newest: bytes | None, revision: int, compacted: int
) -> bytes | None:
    """Return a key's record at `revision`, or None if it did not exist. `newest` is its current record, or None."""
    if newest is not None:
        last_change = change_that_made(newest)
    else:
        tombstone = get_or_verify_absence(txn, "tombstones", storage_key)
        last_change = NO_CHANGE if tombstone is None else decode_pointer(tombstone)
    return _undo_changes(txn, newest, last_change, max(revision, compacted))


def _undo_changes(
    txn: ReadTransaction, row: bytes | None, last_change: tuple[int, int], revision: int
) -> bytes | None:
    """Return a key's record at `revision`, given its current `row` and the position of its `last_change`.

    Each change holds the record that it replaced (its preimage), and the position of the key's previous change.
    """
    change_revision, sub = last_change
    while change_revision > revision:
        change_row = txn.get("changes", change_key(change_revision, sub))
        if change_row is None:
            raise StorageDamaged(f"the store is inconsistent: change {change_revision}.{sub} is missing")
        change = decode_change(change_row)
        row = change.preimage
        change_revision, sub = change.prev

    return row


def _rows_at(
    txn: ReadTransaction,
    live: Iterator[tuple[bytes, bytes]],
    bounds: tuple[bytes, bytes],
    revision: int,
    reverse: bool,
) -> Iterator[tuple[bytes, bytes]]:
    """Iterate over the rows of a range at `revision`, in order, given its newest rows. This includes keys that have
    been deleted since. `revision` must not be compacted."""
    as_stored = revision.to_bytes(8, "big")
    tombstones = txn.scan("tombstones", *bounds, reverse=reverse)
    for (storage_key, stored), is_deleted in _merge(live, tombstones, reverse):
        if is_deleted:
            row = _undo_changes(txn, None, decode_pointer(stored), revision)
        elif stored[_MOD_REVISION] > as_stored:
            row = _undo_changes(txn, stored, change_that_made(stored), revision)
        else:
            row = stored
        if row is not None:
            yield storage_key, row


def _merge(
    live: Iterator[tuple[bytes, bytes]], dead: Iterator[tuple[bytes, bytes]], reverse: bool
) -> Iterator[tuple[tuple[bytes, bytes], bool]]:
    """Merge sorted live rows and tombstones by key. Yield each, and whether it is a tombstone."""
    next_live = next(live, None)
    for tombstone in dead:
        # First yield the live rows that precede this tombstone in scan order.
        while next_live is not None and (next_live[0] < tombstone[0]) is not reverse:
            yield next_live, False
            next_live = next(live, None)
        yield tombstone, True
    if next_live is not None:
        yield next_live, False
        yield from zip(live, repeat(False))
