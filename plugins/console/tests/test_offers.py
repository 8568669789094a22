"""The console promises and offers only what can work, in a browser."""

from __future__ import annotations

from plugins.console.tests.driving import IN_A_BROWSER, expect

pytestmark = IN_A_BROWSER


def test_deleting_a_key_with_a_time_to_live_promises_no_restore(tab, store):
    store.ask("PUT", "/v1/kv/fleeting?ttl_s=900", b"1")
    tab.go("key?key=fleeting")
    tab.press("Delete")
    expect(tab.page.get_by_role("dialog")).to_contain_text("The history cannot restore it")
    tab.press("Delete")
    tab.shows("This key is deleted")
    expect(tab.main).not_to_contain_text("can restore")


def test_history_of_a_key_masks_secrets(tab, store):
    """So does the question before a restore."""
    first = store.put("vault/db/password", "hunter2")
    store.put("vault/db/password", "hunter3")
    tab.go("history?key=vault/db/password")
    tab.shows("••••••")
    tab.inspect("history-masked")
    tab.press(f"Restore revision {first}")
    expect(tab.page.get_by_role("dialog")).to_be_visible()
    expect(tab.main).not_to_contain_text("hunter")
    tab.press("Cancel")
    tab.press("Show the value")
    tab.shows("hunter2")


def test_limited_user_may_revoke_only_its_own_living_leases(open_tab, store, tab):
    """An admin's list of leases names their users and what they hold."""
    own = store.ask("POST", "/v1/locks/red/own?ttl_s=900", name="red").json()["lease"]
    foreign = store.ask("POST", "/v1/locks/red/foreign?ttl_s=900", name="deploy").json()["lease"]
    tab.go("locks")
    expect(tab.main.locator(".leases tr", has_text=foreign)).to_contain_text(
        "deployits claim on the lock red/foreign"
    )
    expect(tab.main.locator(".leases tr", has_text=foreign).locator('[data-title="Used by"]')).to_have_text("deploy")
    tab.inspect("leases")

    team = open_tab(store.url).sign_in(store.tokens["red"])
    team.go("locks")
    claims = team.main.locator(".claims tr")
    expect(claims.filter(has_text="red/own").get_by_role("button")).to_have_count(1)
    expect(claims.filter(has_text="red/foreign").get_by_role("button")).to_have_count(0)
    team.go(f"locks?lease={foreign}")
    team.shows("You lack the permission")
    expect(team.main.get_by_role("button")).to_have_count(0)
    team.go(f"locks?lease={own}")
    expect(team.main.get_by_role("button", name="Revoke")).to_be_visible()
    for lease in (own, foreign):
        store.ask("DELETE", f"/v1/leases/{lease}")
    team.shows("This lease has ended")
    expect(team.main.get_by_role("button")).to_have_count(0)


def test_header_fits_a_phone_and_signing_out_leaves_the_page(open_tab, store):
    """A long user name does not make the node's name wrap, and the next user starts at the overview."""
    store.add_name("payments-service-of-the-shop", read=["payments/*"])
    tab = open_tab(store.url).sign_in(store.tokens["payments-service-of-the-shop"])
    tab.on_a_phone()
    name = tab.page.locator("#node").get_by_text("node1")
    assert name.bounding_box()["height"] < 30
    tab.go("key?key=payments/a")
    tab.shows("no such key")
    tab.inspect("long-name")
    tab.press("Sign out")
    tab.sign_in(store.tokens["red"])
    expect(tab.page.get_by_role("heading", level=1)).to_have_text("Cluster")
