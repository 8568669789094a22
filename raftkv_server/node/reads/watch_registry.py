"""Tracks the key ranges watched on this node, so that each change notifies only its watchers.

A change to an unwatched key notifies no watcher, and storage commits it at its own pace. Small changes to watched
keys go to their watchers at once, as early pages (`watch_fast_path.py`); others are committed soon. Once storage
shows a change, its watchers learn which of their ranges changed at which revisions.

Before events are sent ahead of the storage commit, the *read floor* is raised: the minimum revision that stale reads
on this node must see.

A fault in here is logged and never stops the node. Watchers then read from storage what they may have missed.
"""

from __future__ import annotations

import asyncio
import logging
from bisect import bisect_left
from collections.abc import Callable, Sequence
from operator import itemgetter
from typing import Final, Protocol

from raftkv_core.values import ChangesPage
from raftkv_server.node.reads.watch_fast_path import ReadChange, fast_path_pages
from raftkv_server.reads.changed_revisions import RevisionSpan, RevisionSpans, spans_of
from raftkv_server.reads.watch_range_index import KeyRange, Ranges

__all__ = ["WatchRegistry", "Watcher"]

QUIET_S: Final = 1.0
"""Least interval between notifications of progress to watchers whose keys did not change."""
LOOKUPS_MAX: Final = 1_000
"""With more changes at once, sorting them and searching for each range is cheaper than looking each one up."""
MATCHES_MAX: Final = 10_000
"""Sorting is also cheaper once overlapping ranges produce this many matches beyond one per range."""
EXACT_CHANGES_MAX: Final = 64
"""A range that the search finds with more changes counts as changed from the first revision to the last."""
REMOVALS_PER_STEP: Final = 500

_logger = logging.getLogger("raftkv.node")


class Watcher(Protocol):
    """A process with watches: the node itself, or a worker behind its connection."""

    def watching(self, revision: int, applied: int) -> None:
        """Receive the confirmation of a subscription to key ranges (`WatchRegistry.subscribe`).

        From now on, `changed` reports all their changes above `revision`, which storage has committed.

        `applied` is the newest revision.
        """

    def changed(self, revision: int, spans: Sequence[RevisionSpan]) -> None:
        """Receive the notification that storage has committed `revision`.

        `spans` lists the revision intervals in which watched key ranges have changed since the last call.
        """

    def applied(self, wanted: KeyRange, after: int, page: ChangesPage) -> None:
        """Receive all changes to a range above revision `after`, possibly before storage has committed them."""


class _Subscriber:
    """The key ranges that one process watches, and the changes not yet reported to that process."""

    def __init__(self, reported: int) -> None:
        self.ranges: dict[KeyRange, None] = {}
        self.due = RevisionSpans()
        """The changes not reported yet."""
        self.reported = reported
        """The revision of the last report."""
        self.awaited = 0
        """The watcher is notified of every commit until this revision is visible in storage."""


class _WatchedRange:
    __slots__ = ("last", "watchers")

    def __init__(self, last: int) -> None:
        self.last = last
        """The range has not changed above this revision."""
        self.watchers: dict[Watcher, _Subscriber] = {}


class WatchRegistry:
    """Tracks which key ranges each process watches, and which changes have not been reported to it yet."""

    def __init__(self, revision: int, applied: Callable[[], int], commit_soon: Callable[[], None]) -> None:
        """Create a registry without watchers.

        `revision` is the newest revision committed to storage, and `applied()` returns the newest applied revision.
        `commit_soon` requests an early storage commit.
        """
        self._visible_revision = revision
        self._applied = applied
        self._commit_soon = commit_soon
        self.ranges: dict[KeyRange, _WatchedRange] = {}
        self._index = Ranges()
        self._subscribers: dict[Watcher, _Subscriber] = {}
        self._report_timer: asyncio.TimerHandle | None = None
        self.on_ranges: Callable[[], None] = lambda: None
        """Called when `ranges` may have got its first range, or lost its last."""
        self.floor = 0
        """Stale reads must see this revision, because clients may know of it."""
        self.is_floor_outdated = False
        """Set by any thread that has read applied changes itself, before it shows them to a client."""
        self.on_floor: Callable[[int], None] = lambda _floor: None
        """Called with each new `floor`, before any client can learn of it."""
        self.on_changes: Callable[[int, Sequence[tuple[int, bytes]]], None] = lambda _after, _changes: None
        """Called with a revision and the changes above it, before `floor` is raised to include them.

        It is not called for every change: large batches, for example, are skipped.
        """

    def raise_floor(self, revision: int) -> int:
        """Raise the minimum revision that stale reads must see, and return it. Implements `Store.raise_floor`."""
        revision = min(revision, self._applied())
        if revision > self.floor:
            self.floor = revision
            self.on_floor(revision)
        return self.floor

    def refresh_floor(self) -> int:
        """Return the floor for a stale read in this process, after raising it if it is outdated."""
        if self.is_floor_outdated:
            self.is_floor_outdated = False
            self.raise_floor(self._applied())
        return self.floor

    # ---------------------------------------------------------------- watchers

    def subscribe(
        self, watcher: Watcher, begin: Sequence[KeyRange], end: Sequence[KeyRange], wants_progress: bool
    ) -> None:
        """Unsubscribe `watcher` from the key ranges in `end`, subscribe it to those in `begin`, and acknowledge.

        With `wants_progress`, the newest revision is reported to the watcher soon.
        """
        subscriber = self._subscribers.setdefault(watcher, _Subscriber(self._visible_revision))
        has_failed_report = subscriber.due and subscriber.reported < self._visible_revision
        if has_failed_report:  # the confirmation must not overtake it
            self._notify(watcher, subscriber)

        for wanted in end:
            if wanted in subscriber.ranges:
                del subscriber.ranges[wanted]
                subscriber.due.discard(wanted)
                self._remove(watcher, wanted)

        applied = self._applied()
        for wanted in begin:
            if wanted not in self.ranges:
                self.ranges[wanted] = _WatchedRange(applied)
                self._index.add(wanted)
            watched = self.ranges[wanted]
            watched.watchers[watcher] = subscriber
            subscriber.ranges[wanted] = None
            # Changes that are applied but not yet visible were not recorded for this watcher.
            subscriber.due.add(RevisionSpan(wanted, self._visible_revision, watched.last))

        self.on_ranges()
        if wants_progress:
            subscriber.awaited = applied
        if applied > self._visible_revision and (begin or wants_progress):
            self._commit_soon()
        watcher.watching(self._visible_revision, applied)

    def leave(self, watcher: Watcher) -> None:
        """Remove all ranges of a watcher that is gone."""
        subscriber = self._subscribers.pop(watcher, None)
        if subscriber is not None:
            self._remove_in_steps(watcher, subscriber)

    def _remove_in_steps(self, watcher: Watcher, subscriber: _Subscriber) -> None:
        for _ in range(min(REMOVALS_PER_STEP, len(subscriber.ranges))):
            self._remove(watcher, subscriber.ranges.popitem()[0])
        if subscriber.ranges:
            asyncio.get_running_loop().call_soon(self._remove_in_steps, watcher, subscriber)
        self.on_ranges()

    def _remove(self, watcher: Watcher, wanted: KeyRange) -> None:
        watchers = self.ranges[wanted].watchers
        del watchers[watcher]
        if not watchers:
            del self.ranges[wanted]
            self._index.remove(wanted)

    # ---------------------------------------------------------------- after apply

    def changed(
        self, after: int, changed_since: Callable[[int], Sequence[tuple[int, bytes]]], read: ReadChange
    ) -> None:
        """Record the changes above `after`, which were just applied.

        `changed_since(after)` returns them, as revision and key in order. The start of a new Raft log (epoch), as
        after a restore, skips revisions. Watchers then learn from storage that their revisions are compacted.
        """
        try:
            changes = changed_since(after)
            if not changes or changes[0][0] > after + 1:
                self._mark_all_changed(after, self._applied())
                return

            places = self._match_changes(changes)
            if places is None:  # too many to match one by one
                self._record_changes(self._search(changes), {})
                return

            self.on_changes(after, changes)
            if places:
                spans = {
                    wanted: spans_of(wanted, [changes[place][0] for place in indexes])
                    for wanted, indexes in places.items()
                }
                pages = fast_path_pages(changes, places, read)
                if pages:
                    self.raise_floor(changes[-1][0])
                self._record_changes(spans, pages)
        except Exception:
            _logger.exception("failed to push changes to watches; they read them from storage instead")
            self._mark_all_changed(after, self._applied())

    def _match_changes(self, changes: Sequence[tuple[int, bytes]]) -> dict[KeyRange, list[int]] | None:
        """Map each affected watched range to the indexes of its items in `changes`; None if that would be slow."""
        if len(changes) > LOOKUPS_MAX:
            return None
        places: dict[KeyRange, list[int]] = {}
        matches = 0
        for place, (_revision, key) in enumerate(changes):
            for wanted in self._index.of(key):
                places.setdefault(wanted, []).append(place)
                matches += 1
            if matches > MATCHES_MAX + len(places):
                return None

        return places

    def _search(self, changes: Sequence[tuple[int, bytes]]) -> dict[KeyRange, list[RevisionSpan]]:
        """Return the revision intervals in which each watched range changed, using a binary search of the sorted
        keys.
        """
        by_key = sorted(changes, key=itemgetter(1))
        revisions = [*map(itemgetter(0), by_key)]
        keys = [*map(itemgetter(1), by_key)]
        found = {}
        for wanted in self.ranges:
            start, end = wanted
            low = bisect_left(keys, start)
            high = len(keys) if end is None else bisect_left(keys, end, low)
            if high - low > EXACT_CHANGES_MAX:
                found[wanted] = [RevisionSpan(wanted, changes[0][0] - 1, changes[-1][0])]
            elif low < high:
                found[wanted] = spans_of(wanted, sorted(revisions[low:high]))

        return found

    def _record_changes(self, spans: dict[KeyRange, list[RevisionSpan]], pages: dict[KeyRange, ChangesPage]) -> None:
        """Record at which revisions each watched range changed, for the notification after the next storage commit.

        The events in `pages` are sent to their watchers at once. If a changed range has no page, an early commit is
        requested.
        """
        for wanted, range_spans in spans.items():
            watched = self.ranges[wanted]
            page = pages.get(wanted)
            after = watched.last
            watched.last = max(watched.last, range_spans[-1].last)
            for watcher, subscriber in watched.watchers.items():
                for span in range_spans:
                    subscriber.due.add(span)
                if page is not None:
                    watcher.applied(wanted, after, page)

        if len(pages) < len(spans):
            self._commit_soon()

    def _mark_all_changed(self, after: int, last: int) -> None:
        """Mark all watched ranges as possibly changed in the revisions (`after`, `last`]."""
        self._record_changes({wanted: [RevisionSpan(wanted, after, last)] for wanted in self.ranges}, {})

    # ---------------------------------------------------------------- after a commit

    def notify_visible(self, revision: int, compacted: int = 0, *, is_store_replaced: bool = False) -> None:
        """Notify watchers that `revision` is visible in storage.

        If the store was replaced, any key may have changed.
        """
        before = self._visible_revision
        self._visible_revision = revision
        if is_store_replaced:
            self._mark_all_changed(before, revision)
        for watcher, subscriber in list(self._subscribers.items()):
            if subscriber.due or subscriber.reported < max(subscriber.awaited, compacted):
                self._notify(watcher, subscriber)
        if revision != before:
            self._notify_all_later()

    def _notify(self, watcher: Watcher, subscriber: _Subscriber) -> None:
        """Report a watcher's pending changes up to the visible revision. If that fails, keep them for a retry."""
        spans = subscriber.due.take(self._visible_revision)
        try:
            watcher.changed(self._visible_revision, spans)
        except Exception:
            _logger.exception("failed to notify watches of changes, retrying")
            for span in spans:
                subscriber.due.add(span)
            self._notify_all_later()
        else:
            subscriber.reported = self._visible_revision

    def _notify_all_later(self) -> None:
        if self._subscribers and self._report_timer is None:
            self._report_timer = asyncio.get_running_loop().call_later(QUIET_S, self._notify_all)

    def _notify_all(self) -> None:
        self._report_timer = None
        for watcher, subscriber in list(self._subscribers.items()):
            self._notify(watcher, subscriber)
