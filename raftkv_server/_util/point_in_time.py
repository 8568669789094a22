"""Finds the record that was current at a given time, even if a wrong clock has dated some of the records.

Backups and revisions are ordered by the log, and carry the leader's wall-clock time. Where those times only increase,
the result is the last record up to the requested time. Otherwise they may pass the requested time more than once:

    times                  requested   result
    10 20 30 0 50          15          10: the step from 0 to 50 corrects a clock that was behind
    10 900 910 40 50       45          40: the step from 10 to 900 was a jump, as the clock returned into that gap
    10 20 30 5 15 25       12          10: the time occurs twice, so the earlier record counts

A jump ahead looks like an idle period that is followed by a clock that is behind. So the second and third results
are marked as ambiguous, the second unless 900 and 910 are still in the future.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from math import inf
from typing import Final, NamedTuple

__all__ = ["PointInTime", "find_point_in_time"]

SKEW_MS: Final = 2_000
"""A step back up to this size is ordinary: two leaders' clocks differ a little, and backups overlap."""

_Record = tuple[int, float]
"""A position, such as a revision, and its time in milliseconds."""


class PointInTime(NamedTuple):
    position: int
    is_ambiguous: bool
    """Whether the recorded times also allow another result."""


@dataclass
class _Stretch:
    """Consecutive records that are all dated up to the requested time."""

    before_ms: float
    """The time of the preceding record, which is after the requested time; -inf if there is none."""
    first_ms: float
    last_ms: float
    latest: _Record
    """The record with the highest time."""
    after_ms: float = inf

    @property
    def ends_with_correction(self) -> bool:
        """Whether the clock stepped back into this stretch, and left it by a step ahead that is at least as large."""
        return 0 < self.before_ms - self.first_ms <= self.after_ms - self.last_ms


def find_point_in_time(records: Iterable[_Record], time_ms: float, now_ms: float) -> PointInTime | None:
    """Return the position that was current at `time_ms`; None if the records do not reach back so far.

    `records` are pairs of position and time, by increasing position. Those dated after `now_ms` are ignored.
    """
    outliers: list[_Record] = []
    plausible = _drop_outliers(_level_skew(each for each in records if each[1] <= now_ms), outliers)

    # Choose the last stretch that continues the chosen one in time, and was not dated by a clock that was behind.
    chosen = None
    is_ambiguous = False
    for stretch in _find_stretches(plausible, time_ms):
        is_continuation = chosen is None or stretch.first_ms >= chosen.latest[1]
        spans_time = not stretch.ends_with_correction
        if stretch.before_ms > time_ms and (is_continuation or spans_time):
            is_ambiguous = True
        if is_continuation and spans_time:
            chosen = stretch

    if chosen is None:
        return None
    position, found_ms = chosen.latest
    skips_records = chosen.last_ms < found_ms
    follows_outlier = any(earlier < position and dated_ms > found_ms for earlier, dated_ms in outliers)
    return PointInTime(position, is_ambiguous or skips_records or follows_outlier)


def _level_skew(records: Iterable[_Record]) -> Iterator[_Record]:
    """Yield the records, with the preceding time in place of a time that is only slightly earlier."""
    level_ms = -inf
    for position, time_ms in records:
        if not level_ms - SKEW_MS <= time_ms < level_ms:
            level_ms = time_ms
        yield position, level_ms


def _drop_outliers(records: Iterable[_Record], outliers: list[_Record]) -> Iterator[_Record]:
    """Yield the records, but move to `outliers` each single one that is ahead of its three ordered neighbours."""
    window: list[_Record] = []
    highest_ms = -inf
    for record in records:
        window.append(record)
        if len(window) < 4:
            continue
        before, candidate, after, last = window
        highest_ms = max(highest_ms, before[1])
        if highest_ms <= after[1] <= last[1] < candidate[1]:
            outliers.append(window.pop(1))
        else:
            yield window.pop(0)

    yield from window


def _find_stretches(records: Iterable[_Record], time_ms: float) -> Iterator[_Stretch]:
    """Yield each run of consecutive records that are dated at or before `time_ms`."""
    stretch = None
    previous_ms = -inf
    for record in records:
        dated_ms = record[1]
        if dated_ms <= time_ms:
            stretch = stretch or _Stretch(previous_ms, dated_ms, dated_ms, record)
            stretch.last_ms = dated_ms
            if dated_ms >= stretch.latest[1]:
                stretch.latest = record
        elif stretch:
            stretch.after_ms = dated_ms
            yield stretch
            stretch = None

        previous_ms = dated_ms

    if stretch:
        yield stretch
