"""Records at which revisions watched ranges have changed, until their watches have these changes.

Once history is compacted, only this record tells a watch that has missed something from one whose keys were quiet.

    due = RevisionSpans()
    due.add(RevisionSpan((b"a", b"b"), after=6, last=9))
    due.take(7)                                 # [RevisionSpan((b"a", b"b"), 6, 7)]; the rest stays
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple

from raftkv_server.reads.watch_range_index import KeyRange

__all__ = ["RevisionSpan", "RevisionSpans", "spans_of"]

SPANS_MAX: Final = 16
"""Limit on the spans of one range. Beyond it, the oldest two become one."""


class RevisionSpan(NamedTuple):
    """A revision interval (`after`, `last`] in which the key range `wanted` may have changed."""

    wanted: KeyRange
    after: int
    last: int


def spans_of(wanted: KeyRange, revisions: Sequence[int]) -> list[RevisionSpan]:
    """Return revision intervals that cover a key range's changes. `revisions` is sorted, and may have duplicates."""
    newest = [*dict.fromkeys(revisions)][-SPANS_MAX:]
    return [
        RevisionSpan(wanted, revisions[0] - 1, newest[0]),
        *[RevisionSpan(wanted, each - 1, each) for each in newest[1:]],
    ]


class RevisionSpans:
    """The revision intervals with changes, per key range. A range's intervals are sorted and disjoint."""

    def __init__(self) -> None:
        self._by_range: dict[KeyRange, list[RevisionSpan]] = {}

    def __bool__(self) -> bool:
        return bool(self._by_range)

    def add(self, span: RevisionSpan) -> None:
        """Add an interval, merging those that it overlaps. Beyond `SPANS_MAX`, the oldest two are merged too."""
        wanted, after, last = span
        if after >= last:
            return
        known = self._by_range.setdefault(wanted, [])
        while known and known[-1].last > span.after:
            overlapped = known.pop()
            span = RevisionSpan(wanted, min(span.after, overlapped.after), max(span.last, overlapped.last))
        known.append(span)
        if len(known) > SPANS_MAX:
            known[:2] = [RevisionSpan(wanted, known[0].after, known[1].last)]

    def discard(self, wanted: KeyRange) -> None:
        self._by_range.pop(wanted, None)

    def take(self, revision: int) -> list[RevisionSpan]:
        """Remove and return the revision intervals (after, last] up to `revision`, splitting those that cross it."""
        taken: list[RevisionSpan] = []
        spans_by_range = self._by_range
        self._by_range = {}
        for key_range, sorted_spans in spans_by_range.items():
            if sorted_spans[-1].last <= revision:
                taken += sorted_spans
                continue
            for _key_range, after, last in sorted_spans:
                if after < revision:
                    taken.append(RevisionSpan(key_range, after, min(last, revision)))
                # The part above `revision` is put back. `add` ignores it if it is empty.
                self.add(RevisionSpan(key_range, max(after, revision), last))

        return taken
