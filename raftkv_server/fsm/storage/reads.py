"""Reads records, ranges and changes at the newest or an older revision. Pure functions on a read transaction.

A read at an older revision Q starts at the key's newest record or tombstone, and steps back through the changes above
Q. The result is the record that the last of these changes replaced. This is exact for every Q at or above the
compacted revision, because all changes above that are kept. The cost grows with the number of later changes to the
key, so callers on an event loop should run such reads in a thread.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable, Iterator
from itertools import islice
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
from raftkv_server.fsm.leases import ANYONE, ID_BYTES, decode_lease, lease_key
from raftkv_server.fsm.size_limits import is_key_too_long
from raftkv_server.fsm.storage.change_scan import history_gap, scan_changes
from raftkv_server.fsm.storage.columnar_results import Columns
from raftkv_server.fsm.storage.compaction import Get
from raftkv_server.fsm.storage.meta import State, read_meta, read_state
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
    """Return the record of `key`, the newest or that at `revision`. Raises Compacted, or InvalidRequest for a future
    revision."""
    if len(key) > KEY_BYTES_MAX and is_key_too_long(txn, key):
        if revision is not None:
            _check_revision(txn, revision)
        return None
    tkey = KEY_PREFIX + key
    row = txn.get("kv", tkey)
    if revision is not None:
        row = _row_at(txn, tkey, row, revision, _check_revision(txn, revision).compacted)
    return None if row is None else decode_record(row)


def leases(txn: ReadTransaction, first: int, limit: int, *, keys: bool, owner: str | None = None) -> list[Lease]:
    """Return the leases from id `first` on, of all users or of `owner`. With `keys`, return only the lease `first`,
    with its keys."""
    meta = read_meta(txn)
    tick_ms = meta.settings["tick_ms"]
    found = []
    stored = txn.scan("lease", lease_key(first), lease_key(first + 1) if keys else None)
    rows = ((key, decode_lease(packed)) for key, packed in stored)
    owners = (owner, ANYONE) if keys else (owner,)  # any user who knows the id of a migrated lease may look it up
    owned = ((key, row) for key, row in rows if owner is None or user_of(row.principal_id) in owners)
    for key, row in islice(owned, limit):
        until_ms = row.due_ms(meta.state, tick_ms) - meta.state.clock_ms - tick_ms if row.expiry_ms else 0
        left_ms = min(row.ttl_ms, max(0, until_ms))
        lease = int.from_bytes(key, "big")
        key_rows = txn.scan("lease_keys", key, lease_key(lease + 1), limit=COMMAND_KEYS_MAX) if keys else ()
        found.append(Lease(lease, row.ttl_ms, left_ms, [name[ID_BYTES:] for name, _row in key_rows]))

    return found


def newest_rows(txn: ReadTransaction, keys: Iterable[bytes], bytes_max: int) -> list[bytes | None]:
    """Return the newest encoded records of `keys`, with None for missing keys. The list ends early once the rows have
    `bytes_max` bytes together, but has at least one element."""
    rows: list[bytes | None] = []
    size = 0
    for key in keys:
        row = None if is_key_too_long(txn, key) else txn.get("kv", table_key(key))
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
    """Return the rows with start <= key < end (None: to the last key), whether there are more, and the number of all
    rows if `count` is set.

    With `keys_only` the values are b"". `Store.range` explains `bytes_max` and `columns`. A `counter` that is kept
    between calls makes counts quicker. Raises the same errors as `get`.
    """
    bounds = table_key(start), KEYS_END if end is None else table_key(end)
    if revision is not None and revision == _check_revision(txn, revision).revision:
        revision = None  # the newest revision needs no history

    if keys_only:
        rows = txn.scan_heads("kv", *bounds, _HEAD_BYTES, reverse=reverse)
    else:
        rows = txn.scan("kv", *bounds, reverse=reverse)

    if revision is not None:
        rows = _rows_at(txn, rows, bounds, revision, reverse)

    page_rows = islice(rows, limit)
    bytes_left = sys.maxsize if bytes_max is None else bytes_max
    if columns:
        page = cast("list[tuple[bytes, Record]]", Columns.from_stored(page_rows, keys_only, bytes_left))
    else:
        page = _decode_page(txn, page_rows, keys_only, bytes_left)

    more = next(rows, None) is not None
    if not count or not more:
        return page, more, len(page) if count else None

    # Count at the newest revision, less the keys added since `revision`. If that is slow, count the rest of `rows`.
    total = (counter or RangeCounter()).count(txn, *bounds)
    added = 0 if revision is None else keys_added(txn, revision, *bounds, changes_max=total)
    if added is not None:
        return page, more, total - added

    unread = sum(1 for _row in rows)
    return page, more, len(page) + 1 + unread  # one row was taken to find `more`


def _decode_page(
    txn: ReadTransaction, rows: Iterable[tuple[bytes, bytes]], keys_only: bool, bytes_left: int
) -> list[tuple[bytes, Record]]:
    """Decode stored rows to (key, record) pairs, stopping after the row at which their size reaches `bytes_left`.

    Rows without attributes are decoded inline, because `decode_record` would take a quarter of the time.
    """
    page = []
    unpack = RECORD_HEAD.unpack_from
    head_bytes = RECORD_HEAD.size
    for tkey, row in rows:
        format_version, flags, create, mod, version, lease, _sub = unpack(row)
        if format_version == FORMAT and not flags:
            value = b"" if keys_only else row[head_bytes:]
            record = new(Record, (create, mod, version, lease, value, None))
        else:
            record = decode_record(_without_value(txn, tkey, row) if keys_only else row)
            value = record.value

        key = tkey[1:]
        page.append((key, record))
        bytes_left -= len(key) + len(value)
        if bytes_left <= 0:
            break

    return page


def _without_value(txn: ReadTransaction, tkey: bytes, head: bytes) -> bytes:
    """Return a record's header and attributes, re-reading the row if `scan_heads` truncated the attributes."""
    size = RECORD_HEAD.size + KEY_LENGTH.size + int.from_bytes(head[RECORD_HEAD.size :][: KEY_LENGTH.size], "big")
    return (head if len(head) >= size else txn.get("kv", tkey) or head)[:size]


def changes(
    txn: ReadTransaction,
    after: int,
    start: bytes = b"",
    end: bytes | None = None,
    limit: int = 1_000,
    *,
    from_compacted: bool = False,
) -> ChangesPage:
    """Return changes with revision > `after` to keys in the range, oldest first. A page always ends with a complete
    revision.

    A page has about `limit` changes at most. It has fewer if they are large or far apart, so that its cost is
    limited. The page's revision says how far it got. Raises Compacted if changes after `after` have been removed;
    `Store.changes` explains `from_compacted`. Raises StorageDamaged if a change is missing.
    """
    state = read_state(txn)
    if from_compacted and after == state.compacted - 1:
        return ChangesPage(_compacted_changes(txn, state.compacted, start, end), state.compacted)
    if after < state.compacted:
        raise _compacted(after, state.compacted)

    found: list[Change] = []
    covered = after
    examined_max = max(limit, _EXAMINED_MAX)
    size = 0
    for examined, (revision, sub, change) in enumerate(scan_changes(txn, state, after + 1)):
        is_full = len(found) >= limit or examined >= examined_max or size >= _PAGE_BYTES
        if is_full and revision != covered:
            return ChangesPage(found, covered)
        covered = revision
        if change.key >= start and (end is None or change.key < end):
            whole = change_of(txn.get, revision, sub, change)
            found.append(whole)
            size += sum(len(record.value) for record in (whole.record, whole.previous) if record is not None)

    return ChangesPage(found, max(after, state.revision))


def has_few_changes(txn: ReadTransaction, after: int, revisions_max: int) -> bool:
    """Return whether the changes after revision `after` are cheap to read.

    They are cheap if they span at most `revisions_max` revisions, no revision has many changes, and no large value
    was replaced. `changes` reads every replaced value in full, even outside the requested range, to verify its
    checksum.
    """
    state = read_state(txn)
    newest = state.revision
    if newest - after > revisions_max:
        return False
    if 0 <= after < newest:
        for _key, head in txn.scan_heads("changes", change_key(after + 1, 0), change_key(after + 1, 1), _HEAD_BYTES):
            total_before = CHANGE_HEAD.unpack_from(head)[-1]
            if state.history_total - total_before > _QUICK_HISTORY_BYTES:
                return False

    # A revision has many changes if it has one with the sub-revision `_EXAMINED_MAX`.
    return not any(
        txn.get("changes", change_key(revision, _EXAMINED_MAX)) for revision in range(max(after, 0) + 1, newest + 1)
    )


def _compacted_changes(txn: ReadTransaction, compacted: int, start: bytes, end: bytes | None) -> list[Change]:
    """Return the watch events in a key range that happened exactly at the compacted revision.

    They are built from the key-only history rows that compaction keeps for that revision.

    A store that was filled from a snapshot lacks these rows, and older releases deleted them. Those releases deleted
    a revision's first row first, so if that row exists, all rows do. The revision at which a Raft log (epoch) started
    has no changes.
    """
    has_first = txn.get("changes", change_key(compacted, 0)) is not None
    if not has_first and compacted != read_meta(txn).identity.base_revision:
        raise _compacted(compacted - 1, compacted)

    found = []
    seen = 0
    sub = -1
    for ckey, row in txn.scan("changes", change_key(compacted, 0), change_key(compacted + 1, 0)):
        _revision, sub = CHANGE_KEY.unpack(ckey)
        change = decode_change(row)
        seen += 1
        if change.key < start or (end is not None and change.key >= end):
            continue

        if change.op == CHANGE_DELETE:
            found.append(Change(compacted, sub, change.key, None, None))
            continue

        tkey = table_key(change.key)
        made = _row_at(txn, tkey, txn.get("kv", tkey), compacted, compacted)
        if made is not None and change_that_made(made) == (compacted, sub):
            found.append(Change(compacted, sub, change.key, decode_record(made), None))

    if has_first and (seen != sub + 1 or txn.get("changes", change_key(compacted, seen)) is not None):
        raise history_gap(compacted)
    return found


def change_of(get_row: Get, revision: int, sub: int, change: ChangeRow) -> Change:
    """Build a watch event, with the new and previous records, from a history row."""
    previous = None if change.preimage is None else decode_record(change.preimage)
    made = None if change.op == CHANGE_DELETE else _record_written_by(get_row, change.key, revision, sub)
    return Change(revision, sub, change.key, made, previous)


def _record_written_by(get_row: Get, key: bytes, revision: int, sub: int) -> Record:
    """Return the record that the change (revision, sub) wrote: the key's newest one, or the one that the key's next
    change replaced."""
    follower = get_row("next", change_key(revision, sub))
    if follower is not None:
        following = get_row("changes", change_key(*decode_pointer(follower)))
        row = None if following is None else decode_change(following).preimage
    else:
        row = get_row("kv", table_key(key))
        if row is None or change_that_made(row) != (revision, sub):
            row = _replaced_later(get_row, key, revision, sub)

    if row is None or change_that_made(row) != (revision, sub):
        raise StorageDamaged(f"the store is inconsistent: the record of change {revision}.{sub} is missing")
    return decode_record(row)


def _replaced_later(get_row: Get, key: bytes, revision: int, sub: int) -> bytes | None:
    """Return the record that the next change of `key` after (`revision`, `sub`) replaced; None if there is none.

    This scans the later changes. It is needed for changes that were compacted before their storage commit, because
    those get no pointer in the table `next`.
    """
    while True:
        sub += 1
        change_row = get_row("changes", change_key(revision, sub))
        if change_row is None:
            if sub == 0:  # the revision does not exist: the history ends here
                return None
            revision = revision + 1
            sub = -1
        elif changed_key(change_row) == key:
            return decode_change(change_row).preimage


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


def _row_at(txn: ReadTransaction, tkey: bytes, newest: bytes | None, revision: int, compacted: int) -> bytes | None:
    """Return the row of a key at `revision`. `newest` is its current row, or None if it has none."""
    row = newest
    if row is not None:
        at = change_that_made(row)
    else:
        tombstone = txn.get("tombstones", tkey)
        at = NO_CHANGE if tombstone is None else decode_pointer(tombstone)

    while at[0] > revision and at[0] > compacted:
        change_row = txn.get("changes", change_key(*at))
        if change_row is None:
            raise StorageDamaged(f"the store is inconsistent: change {at[0]}.{at[1]} is missing")
        change = decode_change(change_row)
        row = change.preimage
        at = change.prev

    return row


def _rows_at(
    txn: ReadTransaction,
    live: Iterator[tuple[bytes, bytes]],
    bounds: tuple[bytes, bytes],
    revision: int,
    reverse: bool,
) -> Iterator[tuple[bytes, bytes]]:
    """Iterate over the rows of a range at `revision`, in order, given its newest rows. This includes keys that have
    been deleted since."""
    compacted = read_state(txn).compacted
    as_stored = revision.to_bytes(8, "big")
    for tkey, newest in _merge(live, txn.scan("tombstones", *bounds, reverse=reverse), reverse):
        if newest is not None and newest[_MOD_REVISION] <= as_stored:
            yield tkey, newest
            continue

        row = _row_at(txn, tkey, newest, revision, compacted)
        if row is not None:
            yield tkey, row


def _merge(
    live: Iterator[tuple[bytes, bytes]], dead: Iterator[tuple[bytes, bytes]], reverse: bool
) -> Iterator[tuple[bytes, bytes | None]]:
    """Merge sorted live rows and tombstones by key, yielding None as the row of a deleted key."""
    next_live = next(live, None)
    for tkey, _pointer in dead:
        # First yield the live rows that precede this tombstone in scan order.
        while next_live is not None and (next_live[0] < tkey) is not reverse:
            yield next_live
            next_live = next(live, None)
        yield tkey, None
    if next_live is not None:
        yield next_live
        yield from live
