"""The page Usage, in a browser."""

from __future__ import annotations

from collections.abc import Callable, Iterator

import pytest

from plugins.console.tests.driving import IN_A_BROWSER, Store, Tab, expect
from raftkv_client import Client

pytestmark = IN_A_BROWSER


@pytest.fixture
def db(store: Store) -> Iterator[Client]:
    """An admin's client. The team `green` has four keys, and no quota is left for other tests."""
    store.add_name("green", write=["green/*"])
    for key in ("green/jobs/1", "green/jobs/2", "green/<b>/1", "green/name"):
        store.put(key, "x" * 2_000, "green")
    with Client(store.url, token=store.tokens["ops"]) as client:
        yield client
        for quota in client.quotas():
            client.remove_quota(quota.prefix)


def test_an_admin_sets_a_quota_and_a_rate(tab: Tab, store: Store, db: Client) -> None:
    """A slip is explained in the dialog. Only what was edited is sent, and an emptied field lifts its limit."""
    tab.go("usage")
    tab.press("Quota on green/")
    tab.field("Size").fill("9 K")
    tab.press("Save")
    expect(tab.page.get_by_role("dialog")).to_contain_text("type a size such as")
    tab.field("Size").fill("9 KiB")
    tab.field("Keys").fill("100")
    tab.inspect("quota-dialog")
    tab.press("Save")
    expect(tab.row("of 9 KiB")).to_contain_text("4 of 100")
    tab.press("Limit a user")
    tab.field("User").fill("green")
    tab.field("Writes a second").fill("200")
    tab.field("Written size a second").fill("100KiB")
    tab.press("Save")
    expect(tab.page.get_by_role("dialog")).to_have_count(0)
    store.put("green/name", "x" * 2_000, "green")
    expect(tab.row("of 200")).to_contain_text("of 100 KiB")
    tab.inspect("usage")
    tab.press("Edit the quota on green/")
    db.set_quota("green/", bytes_max=10_000)
    tab.field("Keys").fill("")
    tab.press("Save")
    expect(tab.row("of 9.8 KiB")).not_to_contain_text("of 100")
    assert [(each.keys_max, each.bytes_max) for each in db.quotas()] == [(None, 10_000)]
    tab.press("Edit the quota on green/")
    tab.press("Remove quota")
    expect(tab.row("of 9.8 KiB")).to_have_count(0)
    assert store.ask("GET", "/v1/whoami", name="green").json()["limits"] == {"writes": 200, "write_bytes": 102_400}


def test_team_sees_only_its_own_usage(open_tab: Callable[[str], Tab], store: Store, db: Client) -> None:
    """It sees no other name or quota and nothing to edit, and finds its folders, whose names stay text. A page of
    them that its rate refuses is asked for again."""
    db.set_quota("green/", keys_max=4)
    db.set_quota("blue/", keys_max=4)
    tab = open_tab(store.url).sign_in(store.tokens["green"])
    tab.go("usage")
    tab.shows("4 of 4", "7.9 KiB in 4 keys")
    expect(tab.main).not_to_contain_text("blue")
    expect(tab.main).not_to_contain_text("ops")
    expect(tab.main.get_by_role("button")).to_have_text(["Count again"])
    tab.inspect("usage-team")
    refusal = {"status": 429, "code": "rate_limited", "detail": "wait", "outcome": "not_applied", "retryable": True}
    tab.page.route("**/v1/usage?*", lambda route: route.fulfill(status=429, json=refusal), times=1)
    tab.follow("green/")
    expect(tab.row("jobs/")).to_contain_text("3.9 KiB")
    tab.shows("<b>/", "in no folder")
