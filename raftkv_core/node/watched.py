"""Tracks the key ranges watched on this node, so that each change notifies only its watchers.

A change to an unwatched key notifies nobody, and storage commits it at its own pace. A change to a watched key is
committed soon, and its watchers are notified once storage shows it. A change that all its watchers got early
(`early.py`) needs no such commit, unless one of them asks for it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from typing import Final, Protocol

from raftkv_core.node.early import Early, EarlyWatcher, ReadChange
from raftkv_core.reading.ranges import Range, Ranges, Stretch

__all__ = ["Watched", "Watcher"]

QUIET_S: Final = 1.0
"""Least interval between notifications of progress to watchers whose keys did not change."""


class Watcher(EarlyWatcher, Protocol):
    """A process with watches: the node itself, or a worker behind its connection."""

    def watching(self, revision: int) -> None:
        """Confirm a subscription: from now on `changed` reports all changes above `revision`, which storage shows."""

    def changed(self, stretch: Stretch) -> None:
        """Report that storage shows `stretch.revision`. The stretch contains all watched changes since the last
        call."""


class Watched:
    """Key ranges by watcher, and the changes not reported to them yet."""

    def __init__(self, revision: int, applied: Callable[[], int], show_soon: Callable[[], None]) -> None:
        """`revision` is the one that storage shows, and `applied()` returns the newest one. `show_soon` makes storage
        commit soon."""
        self._shown = revision
        self._applied = applied
        self._show_soon = show_soon
        self.ranges: Ranges[Watcher] = Ranges()
        self._watchers: dict[Watcher, list[Stretch]] = {}
        """Changes not yet reported to each watcher."""
        self._telling: asyncio.TimerHandle | None = None
        self._early = Early()

    def subscribe(self, watcher: Watcher, begin: Sequence[Range], end: Sequence[Range], is_early: bool) -> None:
        """Add the ranges `begin` to those of `watcher`, and confirm it; remove the ranges `end`. With `is_early`, the
        watcher also gets early pages for the new ranges."""
        for wanted in end:
            self._remove(watcher, wanted)
        if not begin:
            return
        due = self._watchers.setdefault(watcher, [])
        applied = self._applied()
        for wanted in begin:
            self.ranges.add(*wanted, watcher)
            if is_early:
                self._early.add(watcher, wanted, applied)
            if applied > self._shown:  # these changes were not compared with the new range
                due.append(Stretch(applied, self._shown, *wanted))
                self._show_soon()
        watcher.watching(self._shown)

    def leave(self, watcher: Watcher) -> None:
        """Remove all ranges of a watcher that is gone."""
        if self._watchers.pop(watcher, None) is not None:
            for wanted in list(self.ranges):
                self._remove(watcher, wanted)

    def _remove(self, watcher: Watcher, wanted: Range) -> None:
        self.ranges.remove(*wanted, watcher)
        self._early.remove(watcher, wanted)

    def changed(self, changes: Sequence[tuple[int, bytes]], read: ReadChange) -> None:
        """Note applied changes, given as revision and key in order, which storage does not show yet."""
        count = 0
        for revision, key in changes:
            for watcher in self.ranges.of(key):
                self._watchers[watcher].append(Stretch(revision, revision - 1, key, key + b"\0"))
                count += 1
        if count > self._early.changed(changes, read):
            self._show_soon()

    def changed_widely(self, after: int, revision: int) -> None:
        """Like `changed`, for revisions above `after` in which any key may have changed."""
        for due in self._watchers.values():
            due.append(Stretch(revision, after, b"", None))
        if self.ranges:
            self._show_soon()

    def shown(self, revision: int, *, is_other_store: bool = False) -> None:
        """Notify the watchers that storage shows `revision`. In another store, any key may have changed."""
        before, self._shown = self._shown, revision
        for watcher, due in list(self._watchers.items()):
            stretch = Stretch(revision, before, b"", None) if is_other_store else None
            for each in due:
                if each.after < revision:
                    stretch = each.joined(stretch)
            if stretch is not None:
                # A commit that began before a subscription shows only the first part of that subscription's stretch.
                due[:] = [each._replace(after=max(each.after, revision)) for each in due if each.revision > revision]
                watcher.changed(stretch._replace(revision=revision))
        if self._watchers and self._telling is None and revision != before:
            self._telling = asyncio.get_running_loop().call_later(QUIET_S, self._tell_all)

    def _tell_all(self) -> None:
        self._telling = None
        for watcher in list(self._watchers):
            watcher.changed(Stretch(self._shown, self._shown, b"", b""))
