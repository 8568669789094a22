"""Records at which revisions watched ranges have changed, until their watches have these changes.

Once history is compacted, only this record tells a watch that has missed something from one whose keys were quiet.

    due = Stretches()
    due.add(Stretch((b"a", b"b"), after=6, last=9))
    due.take(7)                                 # [Stretch((b"a", b"b"), 6, 7)]; the rest stays
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple

from raftkv_server.reads.ranges import Range

__all__ = ["Stretch", "Stretches", "stretches_of"]

STRETCHES_MAX: Final = 16
"""Limit on the stretches of one range. Beyond it, the oldest two become one."""


class Stretch(NamedTuple):
    """Says that the range `wanted` may have changed in the revisions above `after` up to `last`."""

    wanted: Range
    after: int
    last: int


def stretches_of(wanted: Range, revisions: Sequence[int]) -> list[Stretch]:
    """Return the stretches of a range that changed at these revisions, which are in order and may repeat."""
    newest = [*dict.fromkeys(revisions)][-STRETCHES_MAX:]
    return [Stretch(wanted, revisions[0] - 1, newest[0]), *[Stretch(wanted, each - 1, each) for each in newest[1:]]]


class Stretches:
    """The stretches of many ranges. Those of one range are in order and do not overlap."""

    def __init__(self) -> None:
        self._by_range: dict[Range, list[Stretch]] = {}

    def __bool__(self) -> bool:
        return bool(self._by_range)

    def add(self, stretch: Stretch) -> None:
        wanted, after, last = stretch
        if after >= last:
            return
        known = self._by_range.setdefault(wanted, [])
        while known and known[-1].last > stretch.after:
            overlapped = known.pop()
            stretch = Stretch(wanted, min(stretch.after, overlapped.after), max(stretch.last, overlapped.last))
        known.append(stretch)
        if len(known) > STRETCHES_MAX:
            known[:2] = [Stretch(wanted, known[0].after, known[1].last)]

    def discard(self, wanted: Range) -> None:
        self._by_range.pop(wanted, None)

    def take(self, revision: int) -> list[Stretch]:
        """Remove and return everything up to `revision`. A stretch that reaches beyond it is split."""
        taken: list[Stretch] = []
        by_range, self._by_range = self._by_range, {}
        for wanted, known in by_range.items():
            if known[-1].last <= revision:
                taken += known
                continue
            for _wanted, after, last in known:
                if after < revision:
                    taken.append(Stretch(wanted, after, min(last, revision)))
                self.add(Stretch(wanted, max(after, revision), last))
        return taken
