"""Reads the pages of an incremental backup from the store. Stateless: each request carries its cursor.

The revision history is only used to find which keys changed; a page carries the newest rows of those keys. Each page
comes from a different read transaction, but a key that changes again reappears in a later page. So once a page
reaches the end of the history, all pages together give exactly the state that its transaction saw, and the increment
may be finished (*cut*) after that page.
"""

from __future__ import annotations

from itertools import islice
from typing import Final

import msgspec

from raftkv_core.commands.row_encoding import (
    CHANGE_HEAD,
    CHANGE_KEY,
    KEY_PREFIX,
    change_key,
    changed_key,
    row_hash,
)
from raftkv_core.errors import StorageDamaged, Unavailable
from raftkv_core.interfaces.storage import ReadTransaction
from raftkv_core.limits import LONG_KEY_BYTES_MAX
from raftkv_server.fsm.snapshots.incremental_backup_format import End, Rows, TableRow, encode_frame
from raftkv_server.fsm.snapshots.unversioned_rows import add_ids, is_own, position_of, read_unversioned, row_id
from raftkv_server.fsm.storage.change_scan import scan_changes
from raftkv_server.fsm.storage.meta import (
    DIGEST_MASK,
    ENGINE_KEY,
    STATE_KEY,
    TIMES_END,
    TIMES_START,
    Meta,
    State,
    read_meta,
)

__all__ = ["LEASE_OF_RECORD", "NO_LEASE", "Page", "PageRequest", "contents_of", "decode_request", "read_page"]

PAGE_BYTES: Final = 4 << 20
"""Size of the rows after which a page ends."""
PAGE_CHANGES: Final = 4_096
ROWS_AT_ONCE: Final = 16
"""Rows to fetch per storage call; few, because each may have megabytes."""
TIMES_MAX: Final = 100_000
"""Maximum timestamp rows in an incremental backup. Beyond that, the oldest timestamps are dropped."""

LEASE_OF_RECORD: Final = slice(26, 34)
"""Offset of the lease id in `RECORD_HEAD`. These bytes are its key in the table `lease`."""
NO_LEASE: Final = bytes(8)
_CHANGES_END: Final = b"\xff" * CHANGE_KEY.size


class PageRequest(msgspec.Struct, array_like=True):
    epoch: str
    cursor: bytes | None
    """The first change that the backup lacks. None requests only the `end`."""
    cut: bool = False
    """Whether to end the increment if this page can complete it. The read is then linearizable."""
    known: set[bytes] = set()
    """With `cut`: the ids of the unversioned rows that the backup already has."""
    idle_digest: str = ""
    """With `cut`: return no rows if no key changed and `rows_digest` still has this value."""
    times_from: int = 0
    """With `cut`: the first revision whose timestamp is needed."""
    digest_at: int | None = None
    """If set, return only the `keys_digest` at this revision."""
    members: list[bytes] | None = None
    """With `cut`: the member ids in the last increment. If they differ, the store does not count as idle."""


class Page(msgspec.Struct, array_like=True):
    """One page of an incremental backup: the response to a `PageRequest`.

    The page has no rows if the backup cannot continue: either the revision at the request's cursor was compacted, or
    the store has begun a new Raft log (epoch), as it does after a restore.
    """

    epoch: str
    compacted: int
    contents: list[int]
    """See `contents_of`."""
    cursor: bytes = b""
    frame: bytes = b""
    """Encoded `Rows`; b"" if there are none."""
    added: list[bytes] = []
    removed: list[bytes] = []
    has_more: bool = False
    end: End | None = None
    keys_digest: str = ""
    """Hash of the keys at `digest_at`; empty if that revision is compacted or in the future."""
    is_moving: bool = False
    """Whether a migration from another store is running. Its initial copy drops the history."""


decode_request: Final = msgspec.msgpack.Decoder(PageRequest).decode


def contents_of(meta: Meta) -> list[int]:
    """Return a fingerprint that changes whenever keys or unversioned rows, such as users and settings, change.

    Fingerprints are comparable only within one Raft log (epoch).
    """
    state = meta.state
    return [meta.digest, state.local_digest, state.format_version, state.sizes, state.sealed_index]


def read_page(txn: ReadTransaction, request: PageRequest) -> bytes:
    """Read and encode the next `Page` of an incremental backup. May be slow, so run it in a thread.

    With `digest_at`, the page has only the hash of all keys at that revision. Without a `cursor`, it has only the
    store's current position. Otherwise it has the changes from `cursor` on, or none if those are no longer available.
    """
    meta = read_meta(txn)
    if not meta.identity.history_id:
        raise Unavailable("this node has none of the cluster's data yet; retry later", code="no_data")

    page = Page(meta.identity.history_id.hex(), meta.state.compacted, contents_of(meta))
    # A move is a migration from etcd, whose initial copy drops the history that incremental backups need.
    page.is_moving = meta.identity.move is not None and meta.identity.move.phase != "ended"
    if request.digest_at is not None:
        is_in_history = page.compacted <= request.digest_at <= meta.state.revision
        if is_in_history:
            page.keys_digest = _keys_digest_at(txn, meta, request.digest_at)
    elif request.cursor is None:
        # Users, leases and settings have no revisions, so the position identifies them by a hash.
        unversioned_rows_hash = add_ids(map(row_id, read_unversioned(txn)))
        position = position_of(meta, unversioned_rows_hash)
        page.end = End(position, [])
    elif _can_continue(meta, request.epoch, request.cursor):
        _fill_page(txn, meta, request, request.cursor, page)

    return msgspec.msgpack.encode(page)


def _can_continue(meta: Meta, epoch: str, cursor: bytes) -> bool:
    """Return whether the store still has the Raft log `epoch`, and the history from `cursor` on."""
    unreadable_up_to = meta.state.compacted + 1 if _is_copying(meta) else meta.state.compacted
    return meta.identity.history_id.hex() == epoch and CHANGE_KEY.unpack(cursor)[0] > unreadable_up_to


def _fill_page(txn: ReadTransaction, meta: Meta, request: PageRequest, cursor: bytes, page: Page) -> None:
    """Fill `page` with the keys changed from `cursor` on, and end the increment if that is requested and possible."""
    rows = Rows()
    next_cursor = _add_keys(txn, meta.state, cursor, rows)
    page.has_more = next_cursor is not None
    page.cursor = next_cursor or max(cursor, change_key(meta.state.revision + 1, 0))
    if request.cut and not page.has_more:
        page.end = _add_unversioned(txn, meta, request, rows)
        page.added = [*rows.added]
        page.removed = rows.removed
        page.has_more = page.end is None
    if rows != Rows():
        page.frame = encode_frame(rows)


def _keys_digest_at(txn: ReadTransaction, meta: Meta, revision: int) -> str:
    """Return the hash of all keys at a past revision.

    The hash is a sum over records, so each key that changed since has its current record replaced by the old one.
    """
    digest = meta.state.kv_digest
    for _revision, _sub, change in scan_changes(txn, meta.state, revision + 1):
        previous_revision, _previous_sub = change.prev
        is_first_change_of_key = previous_revision <= revision
        if is_first_change_of_key:
            old_record = change.preimage
            current_record = txn.get("kv", KEY_PREFIX + change.key)
            if old_record:
                digest += row_hash(change.key, old_record)
            if current_record:
                digest -= row_hash(change.key, current_record)
    return f"{digest & DIGEST_MASK:016x}"


def _add_keys(txn: ReadTransaction, state: State, cursor: bytes, rows: Rows) -> bytes | None:
    """Add to `rows` the current records, or the deletions, of the keys changed from history position `cursor` on.

    Returns the position of the first change that did not fit in the page, or None if all changes fit.
    """
    heads = txn.scan_heads("changes", cursor, _CHANGES_END, CHANGE_HEAD.size + LONG_KEY_BYTES_MAX)
    changes = [(KEY_PREFIX + changed_key(head), position) for position, head in islice(heads, PAGE_CHANGES)]
    next_cursor = next((position for position, _head in heads), None)

    keys_by_first_change = [*dict(changes)]
    fitting_count = _add_records(txn, keys_by_first_change, rows)
    if fitting_count < len(keys_by_first_change):
        first_omitted_key = keys_by_first_change[fitting_count]
        next_cursor = next(position for key, position in changes if key == first_omitted_key)

    _verify_changes(txn, state, cursor, next_cursor)
    _add_deletions(txn, keys_by_first_change[:fitting_count], rows)
    _add_own_leases(txn, rows)
    return next_cursor


def _add_records(txn: ReadTransaction, keys: list[bytes], rows: Rows) -> int:
    """Add the records of `keys` to `rows` until the page is full, and return how many keys were looked up."""
    size = 0
    for first in range(0, len(keys), ROWS_AT_ONCE):
        if size >= PAGE_BYTES:
            return first
        records = txn.get_many("kv", keys[first : first + ROWS_AT_ONCE])
        rows.records.update(records)
        size += sum(map(len, records.values()))
    return len(keys)


def _verify_changes(txn: ReadTransaction, state: State, start: bytes, stop: bytes | None) -> None:
    """Read the history from `start` to `stop`, which raises for a gap or a bad checksum. `scan_heads` does not."""
    for revision, sub, _change in scan_changes(txn, state, *CHANGE_KEY.unpack(start)):
        if change_key(revision, sub) == stop:
            break


def _add_deletions(txn: ReadTransaction, keys: list[bytes], rows: Rows) -> None:
    """List as deleted those `keys` that have no record in `rows`. Raises StorageDamaged if one has no tombstone."""
    if len(rows.records) < len(keys):
        rows.deleted = [key for key in keys if key not in rows.records]
        if len(txn.get_many("tombstones", rows.deleted)) < len(rows.deleted):
            raise StorageDamaged("the store is inconsistent: a key is missing although it was not deleted")


def _add_own_leases(txn: ReadTransaction, rows: Rows) -> None:
    """Add to `rows` the leases that exist only for the TTL of one of its records."""
    lease_ids = {key: record[LEASE_OF_RECORD] for key, record in rows.records.items()}
    leased = {key: lease for key, lease in lease_ids.items() if lease != NO_LEASE}
    leases = txn.get_many("lease", [*set(leased.values())])
    rows.own_leases = {key: leases[lease] for key, lease in leased.items() if is_own(leases[lease])}


def _add_unversioned(txn: ReadTransaction, meta: Meta, request: PageRequest, rows: Rows) -> End | None:
    """Add the changed users, leases, settings and quotas to `rows`, and list the removed ones.

    Such rows have no history, so their ids are compared with those that the backup has (`request.known`).
    Returns the increment's final frame, or None if some rows did not fit in this page.
    """
    current_ids, added = _read_new_unversioned(txn, request.known)
    position = position_of(meta, add_ids(current_ids))
    members = [("members", key, row) for key, row in txn.scan("members")]
    has_same_members = request.members in (None, [key for _table, key, _row in members])
    has_changed_keys = rows.records or rows.deleted
    is_unchanged = position.rows_digest == request.idle_digest and has_same_members and not has_changed_keys
    if is_unchanged:
        return End(position, [])

    rows.is_reset = not request.known
    rows.added = added
    rows.removed = [*request.known - current_ids]
    rows_in_backup = len(request.known) + len(added) - len(rows.removed)
    if rows_in_backup < len(current_ids):
        return None

    state_rows = txn.get_many("meta", [ENGINE_KEY, STATE_KEY]).items()
    first_time_key = TIMES_START + request.times_from.to_bytes(8, "big")
    timestamp_rows = txn.scan("meta", first_time_key, TIMES_END, reverse=True, limit=TIMES_MAX)
    return End(position, [("meta", key, row) for key, row in (*state_rows, *timestamp_rows)] + members)


def _read_new_unversioned(txn: ReadTransaction, known_ids: set[bytes]) -> tuple[set[bytes], dict[bytes, TableRow]]:
    """Return the ids of all unversioned rows, and up to a page of the rows whose ids are not in `known_ids`."""
    all_ids: set[bytes] = set()
    new_rows: dict[bytes, TableRow] = {}
    size = 0
    for row in read_unversioned(txn):
        each_id = row_id(row)
        all_ids.add(each_id)
        if size < PAGE_BYTES and each_id not in known_ids:
            new_rows[each_id] = row
            size += len(each_id) + sum(map(len, row))
    return all_ids, new_rows


def _is_copying(meta: Meta) -> bool:
    """Return whether a migration is in its initial copy, whose writes leave no history for a backup to read."""
    return meta.identity.move is not None and meta.identity.move.phase == "copying"
