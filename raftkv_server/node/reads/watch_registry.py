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
RECENT_REVISIONS: Final = 32
"""How many of the newest revisions are searched for the first early page of a new subscription."""
RECENT_RANGES_MAX: Final = 16
"""If a process subscribes to more ranges at once, one storage commit is cheaper than a search for each range."""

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

    def applied(self, key_range: KeyRange, after: int, page: ChangesPage) -> None:
        """Receive all changes to a range above revision `after`, possibly before storage has committed them."""


class _Subscriber:
    """The key ranges that one process watches, and the changes not yet reported to that process."""

    def __init__(self, reported: int) -> None:
        self.ranges: dict[KeyRange, None] = {}
        self.unreported = RevisionSpans()
        """The changes not reported yet."""
        self.reported = reported
        """The revision of the last report."""
        self.progress_wanted_until = 0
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
        self.read_buffered_page: Callable[[KeyRange, int], ChangesPage | None] = lambda _range, _after: None
        """Returns an early page with all changes to a range above a revision, or None if there is no such page."""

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
        """Unsubscribe `watcher` from the key ranges in `end`, subscribe it to those in `begin`, and confirm that.

        With `wants_progress`, the watcher is soon notified of the newest revision, even if its keys have not changed.
        """
        subscriber = self._subscribers.setdefault(watcher, _Subscriber(self._visible_revision))
        has_failed_notification = subscriber.unreported and subscriber.reported < self._visible_revision
        if has_failed_notification:
            # The confirmation promises that all earlier changes were reported, so it must not overtake them.
            self._notify(watcher, subscriber)

        self._remove_ranges(watcher, subscriber, end)
        applied_revision = self._applied()
        self._add_ranges(watcher, subscriber, begin, applied_revision)
        self.on_ranges()

        if wants_progress:
            subscriber.progress_wanted_until = applied_revision
        has_uncommitted_changes = applied_revision > self._visible_revision
        if has_uncommitted_changes and (wants_progress or not self._push_recent_changes(watcher, begin)):
            # The watcher can read these changes only from storage.
            self._commit_soon()
        watcher.watching(self._visible_revision, applied_revision)

    def _push_recent_changes(self, watcher: Watcher, key_ranges: Sequence[KeyRange]) -> bool:
        """Send an early page for each newly watched range, and return whether each range has got one.

        A watch often starts right after a write to its range, as a lock's waiter does, and then needs no commit. If
        a watch also needs older changes than the page has, its feed requests the commit.
        """
        if len(key_ranges) > RECENT_RANGES_MAX:
            return False
        after = max(self._visible_revision, self._applied() - RECENT_REVISIONS)
        try:
            for key_range in key_ranges:
                page = self.read_buffered_page(key_range, after)
                if page is None:
                    return False
                self.raise_floor(page.revision)
                watcher.applied(key_range, after, page)
        except Exception:
            _logger.exception("failed to push changes to new watches; they read them from storage instead")
            return False
        return True

    def _remove_ranges(self, watcher: Watcher, subscriber: _Subscriber, key_ranges: Sequence[KeyRange]) -> None:
        for key_range in key_ranges:
            if key_range in subscriber.ranges:
                del subscriber.ranges[key_range]
                subscriber.unreported.discard(key_range)
                self._remove(watcher, key_range)

    def _add_ranges(
        self, watcher: Watcher, subscriber: _Subscriber, key_ranges: Sequence[KeyRange], applied_revision: int
    ) -> None:
        for key_range in key_ranges:
            if key_range not in self.ranges:
                self.ranges[key_range] = _WatchedRange(applied_revision)
                self._index.add(key_range)
            watched = self.ranges[key_range]
            watched.watchers[watcher] = subscriber
            subscriber.ranges[key_range] = None
            # Changes that are applied but not yet visible were not recorded for this watcher.
            subscriber.unreported.add(RevisionSpan(key_range, self._visible_revision, watched.last))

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

    def _remove(self, watcher: Watcher, key_range: KeyRange) -> None:
        watchers = self.ranges[key_range].watchers
        del watchers[watcher]
        if not watchers:
            del self.ranges[key_range]
            self._index.remove(key_range)

    # ---------------------------------------------------------------- after apply

    def changed(
        self, after: int, changed_since: Callable[[int], Sequence[tuple[int, bytes]]], read: ReadChange
    ) -> None:
        """Find the watchers of the changes that were just applied above revision `after`, and notify them.

        `changed_since(after)` returns those changes as (revision, key) pairs in order. `read` returns one in full.
        """
        try:
            changes = changed_since(after)
            has_skipped_revisions = not changes or changes[0][0] > after + 1
            if has_skipped_revisions:
                # A restore skips revisions. Watchers must learn from storage that their revisions are compacted.
                self._mark_all_changed(after, self._applied())
                return

            indexes_by_range = self._match_changes(changes)
            if indexes_by_range is None:
                # There are too many changes to match one by one.
                self._record_changes(self._search(changes), pages={})
                return

            self.on_changes(after, changes)
            if indexes_by_range:
                self._push_changes(changes, indexes_by_range, read)
        except Exception:
            _logger.exception("failed to push changes to watches; they read them from storage instead")
            self._mark_all_changed(after, self._applied())

    def _push_changes(
        self, changes: Sequence[tuple[int, bytes]], indexes_by_range: dict[KeyRange, list[int]], read: ReadChange
    ) -> None:
        """Record the changes of each watched range, and send small ones ahead of the storage commit."""
        spans = {
            key_range: spans_of(key_range, [changes[index][0] for index in indexes])
            for key_range, indexes in indexes_by_range.items()
        }
        pages = fast_path_pages(changes, indexes_by_range, read)
        if pages:
            # A client that has seen an event must not read an older state afterwards.
            self.raise_floor(changes[-1][0])
        self._record_changes(spans, pages)

    def _match_changes(self, changes: Sequence[tuple[int, bytes]]) -> dict[KeyRange, list[int]] | None:
        """Map each watched key range that `changes` touch to the indexes of its changes in that list.

        Returns None if there are so many changes or overlapping ranges that a sorted search would be faster.
        """
        if len(changes) > LOOKUPS_MAX:
            return None
        indexes_by_range: dict[KeyRange, list[int]] = {}
        matches = 0
        for index, (_revision, key) in enumerate(changes):
            for key_range in self._index.of(key):
                indexes_by_range.setdefault(key_range, []).append(index)
                matches += 1
            # One match for each range is work that a search could not avoid either.
            avoidable_matches = matches - len(indexes_by_range)
            if avoidable_matches > MATCHES_MAX:
                return None

        return indexes_by_range

    def _search(self, changes: Sequence[tuple[int, bytes]]) -> dict[KeyRange, list[RevisionSpan]]:
        """Map each watched key range that `changes` touch to the revision intervals in which it may have changed.

        `changes` are (revision, key) pairs in revision order.
        """
        changes_by_key = sorted(changes, key=itemgetter(1))
        revisions = [revision for revision, _key in changes_by_key]
        keys = [key for _revision, key in changes_by_key]
        spans_by_range = {}
        for key_range in self.ranges:
            start, end = key_range
            low = bisect_left(keys, start)
            high = len(keys) if end is None else bisect_left(keys, end, low)
            change_count = high - low
            if change_count > EXACT_CHANGES_MAX:
                # Exact intervals would cost too much, and a wider interval only makes watchers read more.
                first_revision, last_revision = changes[0][0], changes[-1][0]
                spans_by_range[key_range] = [RevisionSpan(key_range, after=first_revision - 1, last=last_revision)]
            elif change_count > 0:
                spans_by_range[key_range] = spans_of(key_range, sorted(revisions[low:high]))

        return spans_by_range

    def _record_changes(self, spans: dict[KeyRange, list[RevisionSpan]], pages: dict[KeyRange, ChangesPage]) -> None:
        """Record at which revisions each watched range changed, for the notification after the next storage commit.

        `pages` has the events of some of these ranges, which are sent to their watchers at once.
        """
        for key_range, range_spans in spans.items():
            watched = self.ranges[key_range]
            page = pages.get(key_range)
            previous_change_revision = watched.last
            watched.last = max(watched.last, range_spans[-1].last)
            for watcher, subscriber in watched.watchers.items():
                for span in range_spans:
                    subscriber.unreported.add(span)
                if page is not None:
                    watcher.applied(key_range, previous_change_revision, page)

        must_watchers_read_storage = len(pages) < len(spans)
        if must_watchers_read_storage:
            self._commit_soon()

    def _mark_all_changed(self, after: int, last: int) -> None:
        """Mark all watched ranges as possibly changed in the revisions (`after`, `last`]."""
        self._record_changes({key_range: [RevisionSpan(key_range, after, last)] for key_range in self.ranges}, {})

    # ---------------------------------------------------------------- after a commit

    def notify_visible(self, revision: int, compacted: int = 0, *, is_store_replaced: bool = False) -> None:
        """Notify watchers that storage has committed `revision`: at once if it concerns them, and otherwise later.

        `compacted` is the revision up to which the history has been discarded.
        """
        previous_revision = self._visible_revision
        self._visible_revision = revision
        if is_store_replaced:
            # A snapshot has replaced the store, so any key may have changed.
            self._mark_all_changed(previous_revision, revision)

        for watcher, subscriber in list(self._subscribers.items()):
            awaits_progress = subscriber.reported < subscriber.progress_wanted_until
            is_behind_compaction = subscriber.reported < compacted
            if subscriber.unreported or awaits_progress or is_behind_compaction:
                self._notify(watcher, subscriber)
        if revision != previous_revision:
            self._notify_all_later()

    def _notify(self, watcher: Watcher, subscriber: _Subscriber) -> None:
        """Report a watcher's pending changes up to the visible revision. If that fails, keep them for a retry."""
        spans = subscriber.unreported.take(self._visible_revision)
        try:
            watcher.changed(self._visible_revision, spans)
        except Exception:
            _logger.exception("failed to notify watches of changes, retrying")
            for span in spans:
                subscriber.unreported.add(span)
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
