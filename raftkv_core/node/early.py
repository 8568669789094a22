"""Sends watchers their changes straight from apply, a storage commit earlier than they can read them.

This is only a shortcut: `Watched` reports every change again once storage shows it. Each early page names the last
change of its range before it, so a watch takes the page only if it lacks nothing, and any page may be left out. Large
or numerous changes are left out, because workers read those more cheaply than the node can send them.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final, Protocol

from raftkv_core.reading.feed import bytes_of
from raftkv_core.reading.ranges import Range, Ranges
from raftkv_core.values import Change, ChangesPage

__all__ = ["Early", "EarlyWatcher", "ReadChange"]

CHANGES_MAX: Final = 16
"""Nothing is sent for entries that were applied together and made more watched changes."""
BYTES_MAX: Final = 128 << 10
"""Limit on the size of all pages for such entries."""

ReadChange = Callable[[int, int], Change]
"""Returns a change that was just applied, given its revision and its number within the revision."""


class EarlyWatcher(Protocol):
    def applied(self, wanted: Range, after: int, page: ChangesPage) -> None:
        """Take all changes of a range above the revision `after`. Storage may not show them yet."""


_Member = tuple[EarlyWatcher, Range]


class Early:
    """The ranges whose watchers want early pages."""

    def __init__(self) -> None:
        self._ranges: Ranges[_Member] = Ranges()
        self._last: dict[_Member, int] = {}
        """A revision above which the range has not changed, unless `_skipped` is higher."""
        self._seen = 0
        self._skipped = 0
        """The newest revision whose changes were left out."""

    def add(self, watcher: EarlyWatcher, wanted: Range, revision: int) -> None:
        """Send changes above `revision`, which is the newest one."""
        self._ranges.add(*wanted, (watcher, wanted))
        self._last[watcher, wanted] = revision

    def remove(self, watcher: EarlyWatcher, wanted: Range) -> None:
        """Does nothing if the range was not added."""
        if self._last.pop((watcher, wanted), None) is not None:
            self._ranges.remove(*wanted, (watcher, wanted))

    def changed(self, changes: Sequence[tuple[int, bytes]], read: ReadChange) -> int:
        """Send applied changes, given as revision and key in order; return their number over all pages. Calls may
        skip revisions, but not split one."""
        if not self._last or not changes:
            return 0
        if changes[0][0] - 1 != self._seen:
            self._skipped = changes[0][0] - 1
        self._seen = revision = changes[-1][0]
        found: dict[_Member, list[Change]] = {}
        count = size = sub = before = 0
        for at, key in changes:
            sub, before = sub + 1 if at == before else 0, at
            if members := self._ranges.of(key):
                change = read(at, sub)
                count, size = count + 1, size + len(members) * bytes_of(change)
                if count > CHANGES_MAX or size > BYTES_MAX:
                    self._skipped = revision
                    return 0
                for member in members:
                    found.setdefault(member, []).append(change)
        for member, some in found.items():
            after, self._last[member] = max(self._last[member], self._skipped), revision
            watcher, wanted = member
            watcher.applied(wanted, after, ChangesPage(some, revision))
        return sum(map(len, found.values()))
