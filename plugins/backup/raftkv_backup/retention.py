"""Backup retention: deletes expired backups, but holds back if members disagree on `keep`.

Backups expire because newer ones were made, never because the clock has moved. They are ordered by their position in
the Raft log, and a rule counts only the hours or days in which backups were made. So a jump of the clock, however
far, counts as one period.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Sequence
from itertools import groupby, pairwise
from math import ceil
from operator import methodcaller
from typing import Final

from raftkv_backup.async_target import Connection
from raftkv_backup.catalog import Catalog, Links
from raftkv_backup.errors import Archived
from raftkv_backup.manifest import Cut, upload_prefix
from raftkv_backup.settings import Rule, parse_rules
from raftkv_backup.target import Target
from raftkv_core.interfaces.transport import Finding

__all__ = ["Retention", "expired", "marker_of", "read_marker"]

COUNTED_PAUSE_MS_MAX: Final = 3_600_000
"""For the rule `all`, a longer pause between backups counts as this long, because it may be a jump of the clock."""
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
        self.finding: Finding | None = None

    async def delete_expired(self, catalog: Catalog, dissenters: Sequence[str], abandoned_s: float) -> None:
        """Delete expired backups, unless there are `dissenters`: members whose retention rules may differ.

        Raises TargetError or ConfigError.
        """
        if dissenters:
            self.finding = self._find_overdue(catalog, dissenters)
            return

        self.finding = None
        names = expired(catalog, self._rules, abandoned_s)
        for first in range(0, len(names), DELETES_AT_ONCE):
            some = names[first : first + DELETES_AT_ONCE]
            _logger.info("deleting expired backup %s", " ".join(some))
            await self._connection.call(methodcaller("delete", some))

    def _find_overdue(self, catalog: Catalog, dissenters: Sequence[str]) -> Finding | None:
        """Return a finding if `dissenters` have held back a deletion for more than PATIENCE_S."""
        then_ms = (time.time() - PATIENCE_S) * 1_000
        catalog_then = Catalog([cut for cut in catalog.cuts if cut.time_ms < then_ms], catalog.parts)
        if not expired(catalog_then, self._rules, abandoned_s=0):
            return None

        summary = (
            "backups that expired more than a day ago are kept, because the same `keep` setting is not confirmed by "
            + ", ".join(dissenters)
        )
        remedy = "Give every member the same [service.backup], and start it"
        return Finding("backup_retention", "warning", summary, remedy)


def expired(catalog: Catalog, rules: Sequence[Rule], abandoned_s: float) -> list[str]:
    """Return the names of the expired backup objects, in an order in which deletion is safe to interrupt.

    They include parts without a manifest whose upload started before `abandoned_s`.
    """
    kept = _backups_to_keep(catalog, rules)
    cuts = [cut for cut in reversed(catalog.cuts) if cut not in kept]
    known = {cut.upload for cut in catalog.cuts}
    before = upload_prefix(abandoned_s)
    uploads = {name: name.rpartition("/")[2].partition("-")[0] for name in catalog.parts}
    return [
        *(cut.name for cut in cuts),
        *(name for cut in cuts for name in cut.part_names),
        *(name for name, upload in uploads.items() if upload not in known and upload < before),
    ]


def _backups_to_keep(catalog: Catalog, rules: Sequence[Rule]) -> set[Cut]:
    """Return the backups that the retention rules keep, and all those that they are built on."""
    restorable = catalog.links()
    fulls = [backup for backup in restorable if backup.is_full]
    if not fulls:
        # While nothing can be restored, deleting anything would be unsafe.
        return set(catalog.cuts)

    newest_full = fulls[-1]
    wanted = [newest_full, *(backup for backup in catalog.cuts if backup.log_index > newest_full.log_index)]
    for rule in rules:
        keeps_every_backup = rule.period_s == 0
        if keeps_every_backup:
            oldest = _oldest_needed([*restorable], rule.age_s)
            # Backups that lack a part stay too, because an operator may still recover that part.
            wanted += (backup for backup in catalog.cuts if backup >= oldest)
        else:
            wanted += _one_per_period(fulls, rule)
    return _with_bases(wanted, restorable)


def _one_per_period(fulls: Sequence[Cut], rule: Rule) -> list[Cut]:
    """Return a full backup for each of the last periods, such as days, in which full backups were made."""
    period_ms = rule.period_s * 1_000
    periods = [(number, [*backups]) for number, backups in groupby(fulls, lambda full: full.time_ms // period_ms)]
    # The current period has only begun, so it does not count.
    count = ceil(rule.age_s / rule.period_s) + 1
    recent = periods[-count:]
    # The first backup of a period is kept, so that no later one displaces it.
    firsts = [backups[0] for _number, backups in recent]
    # A period without a backup has the state of the last backup before it.
    before_empty_periods = [
        backups[-1] for (number, backups), (next_number, _next) in pairwise(recent) if next_number != number + 1
    ]
    return firsts + before_empty_periods


def _oldest_needed(backups: Sequence[Cut], age_s: int) -> Cut:
    """Return the backup from which on the later `backups` cover more than `age_s`; the first if they cover less."""
    covered_ms = 0
    for newer, older in pairwise(reversed(backups)):
        pause_ms = max(0, newer.time_ms - older.time_ms)
        covered_ms += min(pause_ms, COUNTED_PAUSE_MS_MAX)
        if covered_ms > age_s * 1_000:
            return older
    return backups[0]


def _with_bases(backups: Sequence[Cut], restorable: Links) -> set[Cut]:
    """Return `backups`, and all backups that they build on, directly or indirectly."""
    needed: set[Cut] = set()
    for backup in backups:
        current: Cut | None = backup
        while current is not None and current not in needed:
            needed.add(current)
            current = restorable.get(current)
    return needed
