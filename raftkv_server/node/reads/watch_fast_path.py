"""Builds watch events directly from apply, so that watchers get them before the storage commit.

This is only a fast path: `WatchRegistry` reports every change again once it is visible in storage. Each batch of
events sent before the commit (an *early page*) carries the revision of its range's previous change, so a watch
accepts the page only if there is no gap, and any page may be omitted. Large or numerous changes are omitted, because
workers read them more cheaply than the node can send them.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Final

from raftkv_core.values import Change, ChangesPage
from raftkv_server.fsm.state import StateMachine
from raftkv_server.reads.watch_feed import bytes_of
from raftkv_server.reads.watch_range_index import KeyRange

__all__ = ["ReadChange", "buffered_page", "fast_path_pages"]

CHANGES_MAX: Final = 16
"""Maximum watched changes per batch of applied entries. Larger batches skip the fast path."""
BYTES_MAX: Final = 128 << 10
"""Maximum size of one watcher's fast-path pages per batch of applied entries."""
SEARCHED_CHANGES_MAX: Final = 128
"""Maximum buffered changes that are searched for those of a newly watched range."""

ReadChange = Callable[[int, int], Change]
"""Returns a change that was just applied, given its revision and its number within the revision."""


def fast_path_pages(
    changes: Sequence[tuple[int, bytes]], indexes_by_range: Mapping[KeyRange, Sequence[int]], read: ReadChange
) -> dict[KeyRange, ChangesPage]:
    """Return the events of each watched range, for delivery before the storage commit; {} if they are too large.

    `changes` lists (revision, key) in order, and covers whole revisions. `indexes_by_range` points into that list.
    """
    events: dict[int, Change] = {}
    total_bytes = 0
    for indexes in indexes_by_range.values():
        for index in indexes:
            # Ranges may overlap, and a change that several of them share is read only once.
            if index not in events:
                if len(events) == CHANGES_MAX:
                    return {}
                events[index] = _read_change(changes, index, read)
            total_bytes += bytes_of(events[index])
            if total_bytes > BYTES_MAX:
                return {}

    return {
        key_range: ChangesPage([events[index] for index in indexes], changes[-1][0])
        for key_range, indexes in indexes_by_range.items()
    }


def buffered_page(machine: StateMachine, key_range: KeyRange, after: int) -> ChangesPage | None:
    """Return the events of a range from revision `after` (exclusive) to the newest one, from the write buffer.

    Returns None if there are none, if they are too large, or if the buffer does not hold all of these revisions.
    """
    if not machine.is_between_entries or after < machine.compacted:
        return None
    changes = machine.changed_since(after, SEARCHED_CHANGES_MAX + 1)
    # A running commit has taken its revisions out of the buffer, and a restore skips revisions.
    has_all_revisions = len({revision for revision, _key in changes}) == machine.revision - after
    if len(changes) > SEARCHED_CHANGES_MAX or not has_all_revisions:
        return None

    start, end = key_range
    indexes = [index for index, (_revision, key) in enumerate(changes) if start <= key and (end is None or key < end)]
    return fast_path_pages(changes, {key_range: indexes}, machine.change).get(key_range) if indexes else None


def _read_change(changes: Sequence[tuple[int, bytes]], index: int, read: ReadChange) -> Change:
    """Read the full event for `changes[index]`, which `read` finds by its revision and its number within that."""
    revision = changes[index][0]
    first_of_revision = index
    while first_of_revision and changes[first_of_revision - 1][0] == revision:
        first_of_revision -= 1
    return read(revision, index - first_of_revision)
