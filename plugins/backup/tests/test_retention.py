"""Which backups stay, judged by their names alone."""

from __future__ import annotations

from datetime import datetime, timezone
from types import SimpleNamespace

import pytest
from hypothesis import given
from hypothesis import strategies as st
from raftkv_backup import retention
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
        catalog = without(catalog, expired(catalog, rules, now_s, 0))
    assert [each.time_ms // 1_000 for each in catalog.cuts] == [
        *range(3 * DAY, 9 * DAY, DAY),
        *range(9 * DAY, 10 * DAY + 1, HOUR),
    ]


def test_daily_retention_keeps_an_old_backup_that_covers_days_without_backups() -> None:
    """They have no backup of their own, so the last one before them is theirs, however old it is."""
    morning, evening, mistake = cut(1, 9 * HOUR), cut(2, 17 * HOUR), cut(3, 40 * DAY)
    catalog, rules = catalog_of([morning, evening, mistake]), parse_rules("all for 2 days, daily for a month")
    assert without(catalog, expired(catalog, rules, 43 * DAY, 0)).cuts == [evening, mistake]
    assert without(catalog, expired(catalog, rules, 72 * DAY, 0)).cuts == [mistake]


def test_retention_keeps_the_whole_chain_of_a_recent_increment() -> None:
    """The full backup and the increments that it builds on stay, although they are older than the rule."""
    obsolete = [cut(1, 0), cut(2, HOUR, since=1)]
    chain = [cut(3, DAY), cut(4, 2 * DAY, since=3), cut(5, 3 * DAY, since=4), cut(6, 4 * DAY, since=5)]
    recent = [cut(7, 9 * DAY, since=6), cut(8, 9 * DAY + HOUR)]
    catalog = catalog_of([*obsolete, *chain, *recent])
    names = expired(catalog, parse_rules("all for 2 days"), 10 * DAY, 0)
    assert without(catalog, names).cuts == [*chain, *recent]


def test_retention_keeps_recent_backups_that_lack_a_part() -> None:
    """An operator may still recover the missing object, and then needs the rest of the chain."""
    broken = cut(2, DAY, since=1)
    cuts = [cut(1, DAY - HOUR), broken, cut(3, DAY + HOUR, since=2), cut(4, DAY + 2 * HOUR)]
    catalog = without(catalog_of(cuts), broken.part_names)
    assert expired(catalog, parse_rules("all for 2 days"), 2 * DAY, 0) == []


def test_retention_never_deletes_the_last_complete_backup() -> None:
    """A newer backup that lacks a part does not replace it. Parts without a manifest go once abandoned."""
    good, broken = cut(2, HOUR), cut(3, 2 * HOUR)
    old, young = (part_name("e", upload_prefix(time_s), 0) for time_s in (DAY, 3 * DAY))
    catalog = without(catalog_of([first := cut(1, 0), good, broken]), broken.part_names)
    catalog = Catalog(catalog.cuts, {**catalog.parts, old: 1, young: 1})
    assert expired(catalog, parse_rules("daily for a day"), 999 * DAY, 2 * DAY) == [
        first.name,
        *first.part_names,
        old,
    ]


@given(
    st.lists(st.tuples(st.sampled_from("Fcccfg"), st.integers(1, 2 * HOUR)), min_size=1, max_size=25),
    st.integers(0, 5 * HOUR),
    st.data(),
)
def test_retention_keeps_all_recent_times_restorable(
    steps: list[tuple[str, int]], idle_s: int, data: st.DataObject
) -> None:
    """With full backups, changes, a second leader's fork and gaps, and if the deletion stops anywhere."""
    cuts, now_s, tip, before = [cut(1, 0)], 0, 1, 1
    for index, (kind, pause_s) in enumerate(steps, 2):
        now_s += pause_s
        cuts.append(cut(index, now_s, {"c": tip, "f": before}.get(kind)))
        if kind != "F":
            before, tip = tip, index
    catalog, now_s = catalog_of(cuts), now_s + idle_s
    names = expired(catalog, parse_rules("all for 3 hours"), now_s, 0)
    links, start_ms = catalog.links(), (now_s - 3 * HOUR) * 1_000
    needed = {max(links), *(each for each in links if each.time_ms >= start_ms)}
    needed |= {*[each for each in links if each.time_ms < start_ms][-1:]}
    left = without(catalog, names[: data.draw(st.integers(0, len(names)))])
    assert needed <= left.links().keys()
    assert not left.missing()
    assert expired(without(catalog, names), parse_rules("all for 3 hours"), now_s, 0) == []


@pytest.mark.parametrize("wrong_s", [0, START - 100 * DAY, START + 9 * DAY, START + 3_650 * DAY])
@pytest.mark.parametrize("keeps_leader", [True, False])
def test_retention_keeps_recent_and_deletes_old_backups_despite_a_misdated_one(
    monkeypatch, wrong_s, keeps_leader
) -> None:
    """At each step the backups of the last three days stay, and at the end the older ones are gone."""
    keep, catalog = "all for 3 days", catalog_of([])
    clock = SimpleNamespace(time=lambda: now_s, monotonic=lambda: day * DAY)
    monkeypatch.setattr(retention, "time", clock)
    for day in range(14):
        now_s = wrong_s if day == 5 else START + day * DAY
        if day in (0, 5) or not keeps_leader:
            term = retention.Retention(None, keep)
        catalog = catalog_of([*catalog.cuts, cut(day, now_s)])
        catalog = without(catalog, expired(catalog, parse_rules(keep), term.now_s(catalog), 0))
        assert {each.log_index for each in catalog.cuts} >= {*range(max(0, day - 3), day + 1)}
    assert min(each.log_index for each in catalog.cuts if each.log_index != 5) >= 8


def test_backup_misdated_to_1970_does_not_hide_earlier_restore_points() -> None:
    """The misdated backup is not chosen for a time before the first backup either."""
    cuts = [cut(1, START), cut(2, START + HOUR), cut(3, 100), cut(4, START + DAY)]
    early, requested = (datetime.fromtimestamp(START + each, timezone.utc) for each in (-1, 1))
    epoch = Epoch("e", "cluster", early, early, 0, catalog_of(cuts))
    assert epoch.cuts_until(requested) == (cuts[:1], False)
    assert epoch.cuts_until(early) == ([], False)


@pytest.mark.parametrize(("second_day", "keeps_leader"), [(6, True), (8, True), (8, False), (20, True), (20, False)])
def test_retention_keeps_recent_backups_after_two_forward_clock_jumps(monkeypatch, second_day, keeps_leader) -> None:
    """The backup that remains from the first jump must not confirm the wrong date."""
    keep, catalog = "all for 3 days", catalog_of([])
    monkeypatch.setattr(retention, "time", SimpleNamespace(time=lambda: now_s, monotonic=lambda: day * DAY))
    for day in range(second_day + 1):
        now_s = START + (day + {5: 365, second_day: 400}.get(day, 0)) * DAY
        if day == 0 or not keeps_leader:
            term = retention.Retention(None, keep)
        catalog = catalog_of([*catalog.cuts, cut(day, now_s)])
        catalog = without(catalog, expired(catalog, parse_rules(keep), term.now_s(catalog), 0))
    assert {each.log_index for each in catalog.cuts} >= {*range(second_day - 2, second_day + 1)}


@pytest.mark.parametrize("keeps_leader", [True, False])
def test_no_backup_expires_after_a_clock_jump_if_most_backups_are_dated_in_the_future(
    monkeypatch, keeps_leader
) -> None:
    """The future dates remain from an earlier, larger jump, so the clock seems to be behind."""
    future = [cut(index, START + 365 * DAY + index * HOUR) for index in range(9)]
    good = [cut(10 + day, START + day * DAY) for day in range(3)]
    keep, catalog, now_s = "all for 3 days", catalog_of([*future, *good]), START + 2 * DAY
    monkeypatch.setattr(retention, "time", SimpleNamespace(time=lambda: now_s, monotonic=lambda: 0))
    term = retention.Retention(None, keep)
    if keeps_leader:
        term.now_s(catalog)
    now_s += 30 * DAY
    assert expired(catalog, parse_rules(keep), term.now_s(catalog), 0) == []


@pytest.mark.parametrize(("wrong_days", "count"), [(365, 1), (16, 1), (-365, 1), (-365, 30)])
def test_daily_retention_keeps_the_last_week_despite_misdated_backups(monkeypatch, wrong_days, count) -> None:
    """Misdated backups neither hold back later leaders nor displace the real backup of their day."""
    keep, catalog = "all for a day, daily for 7 days", catalog_of([])
    monkeypatch.setattr(retention, "time", SimpleNamespace(time=lambda: now_s + count, monotonic=lambda: 0))
    for day in range(31):
        now_s = START + (day + (wrong_days if day == 10 else 0)) * DAY
        added = [cut(100 * day + each, now_s + each) for each in range(count if day == 10 else 1)]
        catalog = catalog_of([*catalog.cuts, *added])
        term = retention.Retention(None, keep)
        catalog = without(catalog, expired(catalog, parse_rules(keep), term.now_s(catalog), 0))
    assert {*range(23, 31)} <= {each.log_index // 100 for each in catalog.cuts} <= {9, 10, *range(21, 31)}


def test_many_backdated_backups_do_not_set_the_retention_clock_back(monkeypatch) -> None:
    """It outnumbers the earlier backups of a quiet store."""
    good = [cut(100 * day, START + day * DAY) for day in range(5)]
    burst = [cut(201 + each, START - 365 * DAY + 10 * each) for each in range(9)]
    monkeypatch.setattr(retention, "time", SimpleNamespace(time=lambda: START + 4 * DAY, monotonic=lambda: 0))
    assert retention.Retention(None, "all for 3 days").now_s(catalog_of([*good, *burst])) == START + 3 * DAY


@pytest.mark.parametrize("wrong_s", [100, START - 365 * DAY])
def test_backdated_backup_does_not_make_the_previous_backup_expire_early(wrong_s) -> None:
    quiet = cut(1, START)
    catalog = catalog_of([quiet, cut(2, wrong_s), cut(3, START + 40 * DAY)])
    rules = parse_rules("all for 2 days, daily for a month")
    assert quiet.name not in expired(catalog, rules, START + 43 * DAY, 0)
    assert quiet.name in expired(catalog, rules, START + 72 * DAY, 0)
