"""Reads the versions of one key, and finds the revision for a time. Both may take long, so run them in a thread."""

from __future__ import annotations

from collections.abc import Iterator
from math import inf
from typing import Final

from raftkv_core.commands.row_encoding import (
    NO_CHANGE,
    RECORD_HEAD,
    ChangeRow,
    change_key,
    decode_change,
    decode_pointer,
    decode_record,
    table_key,
)
from raftkv_core.errors import Compacted, Refused, StorageDamaged
from raftkv_core.interfaces.storage import ReadTransaction
from raftkv_core.values import History, Version
from raftkv_server._util.point_in_time import find_point_in_time
from raftkv_server.fsm.revision_times import TIMES_FORMAT, read_times, time_of
from raftkv_server.fsm.size_limits import is_key_too_long
from raftkv_server.fsm.storage.change_scan import scan_changes
from raftkv_server.fsm.storage.checksums import get_or_verify_absence
from raftkv_server.fsm.storage.compaction import total_before
from raftkv_server.fsm.storage.meta import read_meta, read_state

__all__ = ["history_room", "read_history", "revision_at"]

PRESENT_MS: Final = 60_000
"""A time up to this far ahead of the node's clock means the present."""

_PAGE_BYTES: Final = 4 << 20
"""Size of the records after which a page ends."""
_SEARCHED_MAX: Final = 256
"""How many changes to scan for a key's next change before falling back to a walk from its newest version."""


def read_history(txn: ReadTransaction, key: bytes, before: int | None, limit: int) -> History:
    """Return up to `limit` versions of a key below revision `before` (None: any), newest first.

    A deletion is a version without a record. The result also says whether there are more versions.
    """
    compacted = read_state(txn).compacted
    if is_key_too_long(txn, key):
        return History([], False, compacted)

    versions: list[Version] = []
    page_bytes = 0
    for revision, row, deleted_by in _walk_back(txn, key, before, compacted):
        if before is not None and revision >= before:
            continue
        if len(versions) >= limit or page_bytes >= _PAGE_BYTES:
            return History(versions, True, compacted)
        record = None if row is None else decode_record(row)
        writer = deleted_by if record is None else record.writer
        versions.append(Version(revision, record, writer, time_of(txn, revision)))
        page_bytes += len(row or b"")
        # This skips the key's earlier changes in the same transaction, which no reader ever saw.
        before = revision

    return History(versions, False, compacted)


def _start_of_walk(
    txn: ReadTransaction, key: bytes, before: int | None, compacted: int
) -> tuple[bytes | None, tuple[int, int]]:
    """Return where a walk back through a key's history starts: a record (None if deleted) and its change's position.

    Starting near revision `before` saves stepping over all later versions of a busy key.
    """
    if before is not None:
        oldest_kept_revision = compacted + 1
        next_change = _find_change_soon_after(txn, key, max(before, oldest_kept_revision))
        if next_change is not None:
            # A change holds the record that it replaced (preimage), and the position of the key's previous change.
            return next_change.preimage, next_change.prev

    row = get_or_verify_absence(txn, "kv", table_key(key))
    if row is not None:
        _format, _flags, _create, mod_revision, _version, _lease, sub_revision = RECORD_HEAD.unpack_from(row)
        return row, (mod_revision, sub_revision)

    tombstone = get_or_verify_absence(txn, "tombstones", table_key(key))
    deletion = NO_CHANGE if tombstone is None else decode_pointer(tombstone)
    return None, deletion


def _find_change_soon_after(txn: ReadTransaction, key: bytes, first_revision: int) -> ChangeRow | None:
    """Return the key's first change at or after `first_revision`; None if a short search finds none."""
    for searched, (revision, _sub, change) in enumerate(scan_changes(txn, read_state(txn), first_revision)):
        if searched >= _SEARCHED_MAX and revision > first_revision:
            break
        if change.key == key:
            return change
    return None


def _walk_back(
    txn: ReadTransaction, key: bytes, before: int | None, compacted: int
) -> Iterator[tuple[int, bytes | None, str]]:
    """Yield (revision, record, user) for each change of `key`, newest first.

    For a put, `record` is the encoded record that was written. For a delete, `record` is None and `user` names who
    deleted the key.
    """
    row, at = _start_of_walk(txn, key, before, compacted)
    while at[0] > compacted:
        encoded = txn.get("changes", change_key(*at))
        if encoded is None:
            raise StorageDamaged(f"the store is inconsistent: change {at[0]}.{at[1]} is missing")
        change = decode_change(encoded)
        yield at[0], row, change.writer
        row = change.preimage
        at = change.prev

    if row is not None:
        yield at[0], row, ""


def history_room(txn: ReadTransaction, revision: int) -> tuple[int, int]:
    """Return how many more revisions and bytes can be written before `revision` is compacted."""
    meta = read_meta(txn)
    state = meta.state
    settings = meta.settings
    if revision < state.compacted:
        raise _compacted(f"the oldest revision that can be read is {state.compacted}", state.compacted)
    used_bytes = state.history_total - total_before(txn.get, state, revision + 1)
    return settings["history_revisions"] - (state.revision - revision), settings["history_bytes"] - used_bytes


def revision_at(txn: ReadTransaction, time_ms: int, now_ms: int, *, strict: bool = False) -> int:
    """Return the revision that the store had at the Unix time `time_ms`. `now_ms` is this node's clock.

    With `strict`, raises Refused if a wrong clock has made the recorded times ambiguous around that time.
    """
    state = read_state(txn)
    if state.format_version < TIMES_FORMAT:
        raise Refused(
            "this cluster does not record revision times yet; use a revision. Once every member runs this release, "
            "an admin can turn them on with `raftkv finish-upgrade`",
            code="no_times",
        )
    is_past = time_ms < now_ms
    if not is_past and not _is_clock_behind(txn, time_ms, now_ms):
        # The time is now or in the future, so the newest revision is the answer.
        return state.revision

    # The search compares the recorded times with this node's clock, unless that clock was just found to be behind.
    trusted_now_ms = now_ms if is_past else inf
    point = find_point_in_time(read_times(txn), time_ms, trusted_now_ms)
    if point is None or point.position < state.compacted:
        raise _compacted(
            "the requested time is older than the retained history; give a later time, or a revision from "
            f"{state.compacted} on. Older data is only in backups",
            state.compacted,
        )
    if strict and point.is_ambiguous:
        raise Refused("a leader's clock was wrong around the requested time; use a revision", code="ambiguous_time")
    return point.position


def _is_clock_behind(txn: ReadTransaction, time_ms: int, now_ms: int) -> bool:
    """Return whether `time_ms` is in the future by this node's clock, but may be past by the recorded times."""
    present_ms = now_ms + PRESENT_MS
    if time_ms <= present_ms:
        return False

    was_ahead = False
    for _revision, recorded_ms in read_times(txn):
        is_ahead = recorded_ms > present_ms
        fell_back = was_ahead and not is_ahead
        if recorded_ms > time_ms or fell_back:
            return True
        was_ahead = is_ahead
    return False


def _compacted(message: str, compacted: int) -> Compacted:
    error = Compacted(message)
    error.compacted = compacted
    return error
