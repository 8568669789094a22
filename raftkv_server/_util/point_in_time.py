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
    def latest_ms(self) -> float:
        return self.latest[1]

    @property
    def ends_with_correction(self) -> bool:
        """Whether the clock stepped back into this stretch, and left it by a step ahead that is at least as large."""
        return 0 < self.before_ms - self.first_ms <= self.after_ms - self.last_ms


def find_point_in_time(records: Iterable[_Record], time_ms: float, now_ms: float) -> PointInTime | None:
    """Return the position that was current at `time_ms`; None if the records do not reach back so far.

    `records` are pairs of position and wall-clock time, by increasing position. A wrong clock may have put the times
    out of order; the result is marked as ambiguous if they allow another answer.
    """
    not_in_future = ((position, dated_ms) for position, dated_ms in records if dated_ms <= now_ms)
    outliers: list[_Record] = []
    plausible = _drop_outliers(_smooth_clock_skew(not_in_future), outliers)
    # A stretch is a run of consecutive records that are dated at or before `time_ms`.
    stretch, has_alternative = _choose_stretch(_find_stretches(plausible, time_ms), time_ms)
    if stretch is None:
        return None

    position, found_ms = stretch.latest
    clock_stepped_back_afterwards = stretch.last_ms < found_ms
    follows_outlier = any(earlier < position and dated_ms > found_ms for earlier, dated_ms in outliers)
    return PointInTime(position, is_ambiguous=has_alternative or clock_stepped_back_afterwards or follows_outlier)


def _choose_stretch(stretches: Iterable[_Stretch], time_ms: float) -> tuple[_Stretch | None, bool]:
    """Choose among runs of records dated up to `time_ms`; also return whether another choice is plausible.

    The last run wins that continues the previous choice in time, and was not dated by a clock that was behind.
    """
    chosen = None
    has_alternative = False
    for stretch in stretches:
        continues_chosen = chosen is None or stretch.first_ms >= chosen.latest_ms
        had_correct_clock = not stretch.ends_with_correction
        time_was_passed_before = stretch.before_ms > time_ms
        if time_was_passed_before and (continues_chosen or had_correct_clock):
            has_alternative = True
        if continues_chosen and had_correct_clock:
            chosen = stretch
    return chosen, has_alternative


def _smooth_clock_skew(records: Iterable[_Record]) -> Iterator[_Record]:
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
    """Yield each run of consecutive records that are dated at or before `time_ms`, with its neighbours' times.

    The clock may have stepped back, so there can be several runs, and a run's last record need not be its latest.
    """
    stretch = None
    previous_ms = -inf
    for record in records:
        _position, dated_ms = record
        if dated_ms <= time_ms:
            if stretch is None:
                stretch = _Stretch(before_ms=previous_ms, first_ms=dated_ms, last_ms=dated_ms, latest=record)
            stretch.last_ms = dated_ms
            _latest_position, latest_ms = stretch.latest
            if dated_ms >= latest_ms:
                stretch.latest = record
        elif stretch:
            stretch.after_ms = dated_ms
            yield stretch
            stretch = None

        previous_ms = dated_ms

    if stretch:
        yield stretch
