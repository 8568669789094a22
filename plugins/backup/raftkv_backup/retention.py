"""Backup retention: deletes expired backups, but holds back after clock jumps or if members disagree on `keep`."""

from __future__ import annotations

import logging
import time
from bisect import bisect_right
from collections.abc import Sequence
from itertools import groupby, pairwise
from operator import methodcaller, neg
from typing import Final

from raftkv_backup.async_target import Connection
from raftkv_backup.catalog import Catalog, Links
from raftkv_backup.errors import Archived
from raftkv_backup.manifest import Cut, upload_prefix
from raftkv_backup.settings import Rule, parse_rules
from raftkv_backup.target import Target
from raftkv_core.interfaces.transport import Finding
from raftkv_server.backups import find_point_in_time

__all__ = ["Retention", "expired", "marker_of", "read_marker"]

CATCH_UP: Final = 2
"""After a jump of the clock, backups age this many times as fast as time passes."""
UNSET_CLOCK_S: Final = 1_577_836_800
"""The start of 2020. An earlier date comes from a clock that was never set."""
PATIENCE_S: Final = 86_400
DELETES_AT_ONCE: Final = 16
"""Objects deleted per thread call. It cannot be cancelled, so a deposed leader may still delete this many."""

_logger = logging.getLogger("raftkv.backup")


def marker_of(keep: str) -> bytes:
    """Return the retention rules `keep` in canonical form, which members publish in the backup target to compare."""
    return ", ".join(f"{period_s} {age_s}" for period_s, age_s in sorted({*parse_rules(keep)})).encode()


def read_marker(target: Target, name: str) -> bytes | None:
    """Return a member's marker; None if it has none. An archived marker confirms no rules, and so is empty."""
    try:
        return target.get(name)
    except Archived:
        return b""


class Retention:
    """Applies the retention rules during one leadership term."""

    def __init__(self, connection: Connection, keep: str) -> None:
        self._connection = connection
        self._rules = parse_rules(keep)
        self._trusted_s = self._monotonic_s = 0.0
        self.finding: Finding | None = None

    def now_s(self, catalog: Catalog) -> float:
        """Return the time against which backups expire, damped so that a clock jump cannot expire them at once.

        A jump before this term is visible only as a long interval between two backups. Dates that are out of order
        do not count. A clock that is behind all backups, or was never set, is no starting point for the term.
        """
        clock_s = time.time()
        if self._trusted_s and not self._trusted_s < UNSET_CLOCK_S <= clock_s:
            limit_s = self._trusted_s + CATCH_UP * (time.monotonic() - self._monotonic_s)
        else:
            times = _ordered_times([cut for cut in catalog.cuts if _is_plausible(cut, clock_s)]) or [clock_s]
            # A clock jump before this time endangers no backup.
            horizon_s = times[-1] - max(age_s for _, age_s in self._rules)
            intervals = pairwise([*times, times[-1]])
            limit_s = min(start + CATCH_UP * (times[-1] - end) for start, end in intervals if end >= horizon_s)
            if clock_s < min(_ordered_times(catalog.cuts), default=0):
                return limit_s

        now_s = min(limit_s, clock_s)
        self._trusted_s = max(self._trusted_s, now_s)
        self._monotonic_s = time.monotonic()
        return now_s

    async def delete_expired(self, catalog: Catalog, dissenters: Sequence[str], abandoned_s: float) -> None:
        """Delete expired backups, unless there are `dissenters`: members whose retention rules may differ.

        Raises TargetError or ConfigError.
        """
        now_s = self.now_s(catalog)
        names = [] if dissenters else expired(catalog, self._rules, now_s, min(now_s, abandoned_s))
        self.finding = self._find_overdue(catalog, names, dissenters)
        for first in range(0, len(names), DELETES_AT_ONCE):
            some = names[first : first + DELETES_AT_ONCE]
            _logger.info("deleting expired backup %s", " ".join(some))
            await self._connection.call(methodcaller("delete", some))

    def _find_overdue(self, catalog: Catalog, deleted: Sequence[str], dissenters: Sequence[str]) -> Finding | None:
        """Return a finding if backups that expired more than PATIENCE_S ago are still kept."""
        then_s = time.time() - PATIENCE_S
        catalog_then = Catalog([cut for cut in catalog.cuts if cut.time_ms < then_s * 1_000], catalog.parts)
        if not {*expired(catalog_then, self._rules, then_s, 0)}.difference(deleted):
            return None

        summary = "backups that expired more than a day ago are kept, because "
        if dissenters:
            summary += f"the same `keep` setting is not confirmed by {', '.join(dissenters)}"
            remedy = "Give every member release 0.1.5 or newer and the same [service.backup], and start it"
            return Finding("backup_retention", "warning", summary, remedy)

        summary += "the clock has jumped ahead, or nothing was uploaded for a long time"
        return Finding("backup_retention", "note", summary, "Check the clock. Retention catches up by itself")


def expired(catalog: Catalog, rules: Sequence[Rule], now_s: float, abandoned_s: float) -> list[str]:
    """Return the names of the expired backup objects, in an order in which deletion is safe to interrupt.

    They include parts without a manifest whose upload started before `abandoned_s`.
    """
    kept = _backups_to_keep(catalog, rules, now_s)
    cuts = [cut for cut in reversed(catalog.cuts) if cut not in kept]
    known = {cut.upload for cut in catalog.cuts}
    before = upload_prefix(abandoned_s)
    uploads = {name: name.rpartition("/")[2].partition("-")[0] for name in catalog.parts}
    return [
        *(cut.name for cut in cuts),
        *(name for cut in cuts for name in cut.part_names),
        *(name for name, upload in uploads.items() if upload not in known and upload < before),
    ]


def _ordered_times(cuts: Sequence[Cut]) -> list[float]:
    """Return the backups' times in the longest ordered sequence of hours, so that a burst of backups counts once."""
    hours = [hour for hour, _ in groupby(cut.time_ms // 3_600_000 for cut in cuts)]
    # For each length, `starts` has the latest hour that begins an ordered sequence of that length.
    starts: list[int] = []
    following: list[tuple[int, int]] = []
    for hour in reversed(hours):
        count = bisect_right(starts, -hour, key=neg)
        starts[count : count + 1] = [hour]
        following.append((hour, count))

    # Walk forward and take, for each remaining length, the first hour that so many ordered hours follow.
    rest = reversed(following)
    ordered = {next(hour for hour, count in rest if count == left) for left in reversed(range(len(starts)))}
    return sorted(cut.time_ms / 1_000 for cut in cuts if cut.time_ms // 3_600_000 in ordered)


def _is_plausible(cut: Cut, now_s: float) -> bool:
    """Return whether a backup's date may be right, provided that `now_s` is."""
    time_s = cut.time_ms / 1_000
    return time_s <= now_s and not time_s < UNSET_CLOCK_S <= now_s


def _backups_to_keep(catalog: Catalog, rules: Sequence[Rule], now_s: float) -> set[Cut]:
    """Return the backups that the retention rules keep, and all those that they are built on."""
    restorable = catalog.links()
    fulls = [backup for backup in restorable if backup.is_full]
    if not fulls:
        # While nothing can be restored, deleting anything would be unsafe.
        return set(catalog.cuts)

    newest_full = fulls[-1]
    wanted = [newest_full, *(backup for backup in catalog.cuts if backup.log_index > newest_full.log_index)]
    for period_s, age_s in rules:
        start_ms = (now_s - age_s) * 1_000
        keeps_every_backup = period_s == 0
        if keeps_every_backup:
            wanted += _all_since(catalog.cuts, restorable, start_ms, now_s)
        else:
            wanted += _one_per_period(fulls, period_s, start_ms)
    return _with_bases(wanted, restorable)


def _one_per_period(fulls: Sequence[Cut], period_s: float, start_ms: float) -> list[Cut]:
    """Return a full backup for each period, such as a day, since `start_ms`."""
    period_of = {full: full.time_ms // (period_s * 1_000) for full in fulls}
    recent = (full for full in fulls if full.time_ms >= start_ms)
    # The first backup of a period is kept, so that no later one displaces it.
    firsts = [next(group) for _period, group in groupby(recent, period_of.get)]
    # A period without a backup has the state of the last one before it, by position or by date.
    neighbors = [*pairwise(fulls), *pairwise(sorted(fulls, key=lambda full: full.time_ms))]
    before_empty_periods = [
        full for full, later in neighbors if later.time_ms >= start_ms and period_of[later] > period_of[full] + 1
    ]
    return firsts + before_empty_periods


def _all_since(cuts: Sequence[Cut], restorable: Links, start_ms: float, now_s: float) -> list[Cut]:
    """Return the backups needed to restore any time since `start_ms`, including the last backup before it."""
    recent_by_date = [cut for cut in cuts if cut.time_ms >= start_ms]
    dated = ((cut.log_index, cut.time_ms) for cut in restorable if _is_plausible(cut, now_s))
    start = find_point_in_time(dated, start_ms - 1, now_s * 1_000)
    start_index = start.position if start else -1
    at_start = [cut for cut in restorable if cut.log_index == start_index and cut.time_ms < start_ms]
    # A wrong clock may have dated a recent backup in the past.
    recent_by_position = [cut for cut in restorable if cut.log_index > start_index]
    return recent_by_date + at_start[-1:] + recent_by_position


def _with_bases(backups: Sequence[Cut], restorable: Links) -> set[Cut]:
    """Return `backups`, and all backups that they build on, directly or indirectly."""
    needed: set[Cut] = set()
    for backup in backups:
        current: Cut | None = backup
        while current is not None and current not in needed:
            needed.add(current)
            current = restorable.get(current)
    return needed
