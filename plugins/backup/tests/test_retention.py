"""Which backups stay, judged by their names alone."""

from __future__ import annotations

from datetime import datetime, timezone

import pytest
from hypothesis import given
from hypothesis import strategies as st
from raftkv_backup.catalog import Catalog
from raftkv_backup.manifest import Cut, part_name, upload_prefix
from raftkv_backup.retention import expired
from raftkv_backup.series_listing import Epoch
from raftkv_backup.settings import parse_rules

HOUR, DAY = 3_600, 86_400
START = 20_000 * DAY


def cut(index: int, time_s: int, since: int | None = None) -> Cut:
    upload = f"{upload_prefix(time_s)}{index}x{since}"
    return Cut(index, time_s * 1_000, since is None, since or 0, "e", upload, 1, "0", has_reset=since is not None)


def catalog_of(cuts: list[Cut]) -> Catalog:
    return Catalog(sorted(cuts), {name: 1 for each in cuts for name in each.part_names})


def without(catalog: Catalog, names: list[str]) -> Catalog:
    parts = dict.fromkeys(catalog.parts.keys() - names, 1)
    return Catalog([each for each in catalog.cuts if each.name not in names], parts)


def test_retention_keeps_hourly_backups_for_a_day_and_daily_for_a_week() -> None:
    """Retention runs after each backup, so a backup that a later day needs must survive each run."""
    catalog, rules = catalog_of([]), parse_rules("hourly for a day,  daily for 7 days")
    for now_s in range(0, 10 * DAY + 1, HOUR // 2):
        catalog = catalog_of([*catalog.cuts, cut(now_s + 1, now_s)])
        catalog = without(catalog, expired(catalog, rules, 0))
    assert [each.time_ms // 1_000 for each in catalog.cuts] == [
        *range(3 * DAY, 9 * DAY, DAY),
        *range(9 * DAY, 10 * DAY + 1, HOUR),
    ]


def test_daily_retention_keeps_the_backup_that_covers_days_without_backups() -> None:
    """Such days have the state of the last backup before them, and do not count towards the rule."""
    morning, noon, evening = (cut(hour, hour * HOUR) for hour in (9, 12, 17))
    later = [cut(100 + day, (40 + day) * DAY) for day in range(3)]
    rules = parse_rules("daily for 2 days")
    catalog = catalog_of([morning, noon, evening, *later[:2]])
    assert without(catalog, expired(catalog, rules, 0)).cuts == [morning, evening, *later[:2]]
    catalog = catalog_of([morning, evening, *later])
    assert without(catalog, expired(catalog, rules, 0)).cuts == later


def test_retention_keeps_the_whole_chain_of_a_recent_increment() -> None:
    """The full backup and the increments that it builds on stay, although they are older than the rule."""
    obsolete = [cut(1, 0), cut(2, HOUR, since=1)]
    chain = [cut(3, 2 * HOUR), *(cut(index, index * HOUR, since=index - 1) for index in range(4, 9))]
    newest = cut(9, 9 * HOUR)
    catalog = catalog_of([*obsolete, *chain, newest])
    assert without(catalog, expired(catalog, parse_rules("all for 2 hours"), 0)).cuts == [*chain, newest]


def test_retention_keeps_recent_backups_that_lack_a_part() -> None:
    """An operator may still recover the missing object, and then needs the rest of the chain."""
    broken = cut(2, DAY, since=1)
    cuts = [cut(1, DAY - HOUR), broken, cut(3, DAY + HOUR, since=2), cut(4, DAY + 2 * HOUR)]
    catalog = without(catalog_of(cuts), broken.part_names)
    assert expired(catalog, parse_rules("all for 2 days"), 0) == []


def test_retention_never_deletes_the_last_complete_backup() -> None:
    """A newer backup that lacks a part does not replace it. Parts without a manifest go once abandoned."""
    good, broken = cut(2, HOUR), cut(3, 2 * HOUR)
    old, young = (part_name("e", upload_prefix(time_s), 0) for time_s in (DAY, 3 * DAY))
    catalog = without(catalog_of([cut(1, 0), good, broken]), broken.part_names)
    catalog = Catalog(catalog.cuts, {**catalog.parts, old: 1, young: 1})
    assert expired(catalog, parse_rules("daily for a day"), 2 * DAY) == [old]


@given(
    st.lists(st.tuples(st.sampled_from("Fcccfg"), st.integers(1, 2 * HOUR)), min_size=1, max_size=25),
    st.data(),
)
def test_retention_keeps_all_recent_times_restorable(steps: list[tuple[str, int]], data: st.DataObject) -> None:
    """With full backups, changes, a second leader's fork and gaps, and if the deletion stops anywhere."""
    cuts, now_s, tip, before = [cut(1, 0)], 0, 1, 1
    for index, (kind, pause_s) in enumerate(steps, 2):
        now_s += pause_s
        cuts.append(cut(index, now_s, {"c": tip, "f": before}.get(kind)))
        if kind != "F":
            before, tip = tip, index
    catalog = catalog_of(cuts)
    names = expired(catalog, parse_rules("all for 3 hours"), 0)
    links, start_ms = catalog.links(), (now_s - 3 * HOUR) * 1_000
    needed = {max(links), *(each for each in links if each.time_ms >= start_ms)}
    needed |= {*[each for each in links if each.time_ms < start_ms][-1:]}
    left = without(catalog, names[: data.draw(st.integers(0, len(names)))])
    assert needed <= left.links().keys()
    assert not left.missing()
    assert expired(without(catalog, names), parse_rules("all for 3 hours"), 0) == []


def test_backup_misdated_to_1970_does_not_hide_earlier_restore_points() -> None:
    """The misdated backup is not chosen for a time before the first backup either."""
    cuts = [cut(1, START), cut(2, START + HOUR), cut(3, 100), cut(4, START + DAY)]
    early, requested = (datetime.fromtimestamp(START + each, timezone.utc) for each in (-1, 1))
    epoch = Epoch("e", "cluster", early, early, 0, catalog_of(cuts))
    assert epoch.cuts_until(requested) == (cuts[:1], False)
    assert epoch.cuts_until(early) == ([], False)


def run_retention(keep: str, dates_s: list[int]) -> set[int]:
    """Make a full backup at each date, apply retention after each, and return the numbers of those that remain."""
    catalog = catalog_of([])
    for number, date_s in enumerate(dates_s):
        catalog = catalog_of([*catalog.cuts, cut(number, date_s)])
        catalog = without(catalog, expired(catalog, parse_rules(keep), 0))
    return {each.log_index for each in catalog.cuts}


def test_two_clock_jumps_cost_two_daily_backups() -> None:
    """The clock jumps ahead by a year, twice within a few minutes."""
    month = [START + day * DAY for day in range(32)]
    jumps = [month[-1] + 365 * DAY, month[-1] + 730 * DAY]
    assert run_retention("all for an hour, daily for a month", [*month, *jumps]) == {*range(2, 34)}


@given(
    st.sampled_from([("daily for a week", DAY), ("hourly for 8 hours", HOUR), ("all for 8 hours", HOUR)]),
    st.lists(st.integers(-START, 10 * 365 * DAY), min_size=1, max_size=5),
)
def test_each_clock_jump_costs_at_most_one_kept_backup(rule: tuple[str, int], offsets_s: list[int]) -> None:
    """The clock may jump in either direction, and a backup is made after each jump."""
    keep, period_s = rule
    regular = [START + number * period_s for number in range(12)]
    kept_before = run_retention(keep, regular)
    kept_after = run_retention(keep, [*regular, *(regular[-1] + offset_s for offset_s in offsets_s)])
    assert len(kept_before - kept_after) <= len(offsets_s)


@pytest.mark.parametrize("wrong_s", [0, START - 100 * DAY, START + 9 * DAY, START + 3_650 * DAY])
@pytest.mark.parametrize(("keep", "remaining"), [("daily for 3 days", 4), ("all for 3 hours", 5)])
def test_misdated_backup_expires_in_its_turn(wrong_s, keep, remaining) -> None:
    """It neither stays for ever, nor holds back the deletion of its neighbours."""
    dates_s = [wrong_s if day == 5 else START + day * DAY for day in range(14)]
    assert run_retention(keep, dates_s) == {*range(14 - remaining, 14)}
