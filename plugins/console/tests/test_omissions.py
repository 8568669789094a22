"""The console says what it leaves out, in a browser."""

from __future__ import annotations

from datetime import datetime, timedelta, timezone

from plugins.console.tests.driving import IN_A_BROWSER, expect

pytestmark = IN_A_BROWSER


def test_live_lists_the_newest_changes_after_a_pause_and_names_the_others(tab, store):
    """The link beside the revisions that are left out leads to them."""
    tab.go("live?prefix=paused/")
    tab.press("Pause")
    revisions = [store.put(f"paused/{number}", "") for number in range(300)]
    tab.press("Resume")
    rows = tab.main.locator("tbody tr")
    expect(rows.first).to_contain_text("paused/299")
    expect(rows.last).to_contain_text("paused/100")
    tab.shows(f"changes of revisions {revisions[0]} to {revisions[99]} are left out")
    tab.inspect("live-left-out")
    tab.follow("See them in History")
    expect(tab.main.get_by_role("heading", level=2).first).to_have_text(f"Revision {revisions[99]}")


def test_live_accounts_for_every_revision_when_it_skips_ahead(tab, store):
    """The newest changes are listed, and the notices and rows together cover all revisions."""
    tab.go("live?prefix=skipped/")
    tab.press("Pause")
    revisions = [store.put(f"skipped/{number}", "") for number in range(1_200)]
    tab.press("Resume")
    expect(tab.main.locator("tbody tr").first).to_contain_text("skipped/1199")
    tab.shows(
        f"Skipped revisions {revisions[600]} to {revisions[1_099]}",
        f"changes of revisions {revisions[0]} to {revisions[500]} are left out",
    )
    expect(tab.main.locator("tbody tr:not(.gap)")).to_have_count(199)


def test_compacted_history_is_explained_on_live_and_history(tab, store):
    """Live continues with the first change that is left, and History offers the earliest state."""
    tab.go("live?prefix=compacted/")
    tab.press("Pause")
    first, _second, last = (store.put("compacted/a", value) for value in "123")
    assert store.ask("POST", f"/v1/compact?revision={last}").status == 200
    store.put("compacted/a", "kept")
    tab.press("Resume")
    tab.shows(f"Skipped revisions {first} to {last}: the history no longer has them", "kept")

    tab.go("history?prefix=compacted/")
    tab.shows(f"The history begins after revision {last}")
    an_hour_ago = datetime.now(timezone.utc) - timedelta(hours=1)
    for moment in (f"revision={first}", f"time={an_hour_ago:%FT%TZ}"):
        tab.go(f"history?prefix=compacted/&{moment}")
        tab.shows("does not reach back that far")
        expect(tab.main.get_by_role("button", name="Try again")).to_have_count(0)
        tab.inspect("before-history")
        tab.follow("Show the earliest state")
        tab.shows(f"revision {last}", "Changes since")


def test_usage_says_what_it_could_not_count(open_tab, store, cluster):
    """Neither a forbidden folder nor the leases of a caller without a user are shown as zero."""
    tab = open_tab(store.url).sign_in(store.tokens["red"])
    tab.go("usage?prefix=blue/")
    tab.shows("Your token may read no folder here")
    expect(tab.main).not_to_contain_text("0 keys")

    tab = open_tab(cluster.nodes[0].url)
    with cluster.client.lock("held"):
        tab.go("usage")
        expect(tab.main.locator("td[data-title=Leases]").first).to_have_text("not counted")
