"""The result of an action is in view, and the page shows the new state, in a browser."""

from __future__ import annotations

from plugins.console.tests.driving import IN_A_BROWSER, expect
from raftkv_client import Client
from raftkv_client.steps.bulk import PART
from raftkv_client.transactions import delete

pytestmark = IN_A_BROWSER


def test_errors_scroll_into_view_on_a_phone(tab, store):
    """They are drawn above a long form or list, and have the role that screen readers announce."""
    tab.on_a_phone()
    with Client(store.url, token=store.tokens["ops"]) as db:
        db.set_quota("full/", keys_max=0)
        tab.go("edit?prefix=full/")
        tab.field("Key, after full/").fill("one")
        tab.press("Save")
        expect(tab.main.get_by_role("alert")).to_contain_text("quota")
        expect(tab.main.get_by_role("alert")).to_be_in_viewport(ratio=1)
        db.remove_quota("full/")

    leases = [store.ask("POST", "/v1/leases?ttl_s=900").json()["lease"] for _ in range(15)]
    last = max(leases, key=lambda lease: int(lease, 16))
    tab.go("locks")
    tab.press(f"Revoke lease {last}")
    expect(tab.page.get_by_role("dialog")).to_be_visible()
    for lease in leases:
        store.ask("DELETE", f"/v1/leases/{lease}")
    tab.press("Revoke lease")
    expect(tab.main.get_by_role("alert")).to_contain_text("This lease has ended")
    expect(tab.main.get_by_role("alert")).to_be_in_viewport(ratio=1)
    expect(tab.main).not_to_contain_text(str(int(last, 16)))


def test_restored_folder_is_shown_as_it_is_now(tab, store):
    """No button is left that would delete the keys again."""
    before = store.put("revived/a", "back again")
    store.ask("DELETE", "/v1/kv/revived/a")
    tab.go(f"history?prefix=revived/&revision={before}")
    tab.press("Restore the folder")
    tab.press("Restore")
    expect(tab.main.locator(".notice", has_text="Restored 1 key")).to_be_focused()
    expect(tab.row("back again")).to_be_visible()
    expect(tab.main.get_by_role("button", name="Restore")).to_have_count(0)
    tab.inspect("restored")


def test_renamed_key_is_shown_under_its_new_name(tab, store):
    """The address leads to the new key too."""
    store.put("here/a", "moved value")
    tab.go("folder?key=here/a&action=rename")
    tab.field("New name").fill("there/b")
    tab.press("Preview")
    expect(tab.main.get_by_role("group", name="Preview")).to_be_focused()
    tab.press("Rename 1 key")
    tab.shows("Renamed 1 key from here/a to there/b", "moved value")
    assert tab.page.url.endswith("#/key?key=there/b")
    tab.inspect("renamed-key")


def test_large_delete_is_one_entry_in_history_and_can_be_restored(tab, store):
    """The restore goes back to before its first transaction, although that is not on the page."""
    keys = [f"bulk/{number:04}" for number in range(2_305)]
    store.put_many(keys, "x")
    with Client(store.url, token=store.tokens["ops"]) as db:
        for first in range(0, len(keys), 100):
            db.txn(then=[delete(key) for key in keys[first : first + 100]])
        tab.go("history")
        expect(tab.main.locator(".page > .timeline > li")).to_have_count(1)
        tab.shows("at least 1,905 keys, probably one change")
        tab.inspect("batch")
        tab.press("Restore the folder to before it…")
        tab.press("Restore the folder")
        expect(tab.page.get_by_role("dialog")).to_contain_text("all keys that begin with bulk/")
        tab.press("Restore")
        tab.shows("Restored 2,305 keys")
        assert [entry.key for entry in db.range("bulk/")] == keys


def test_small_last_transaction_of_an_import_belongs_to_its_entry_in_history(tab, store):
    """The import has only one full transaction before it."""
    with Client(store.url, token=store.tokens["ops"]) as db:
        db.put_many({f"whole/{number:03}": "x" for number in range(PART + 3)})
    tab.go("history?prefix=whole/")
    tab.shows(f"{PART + 3} keys, probably one change")


def test_edit_after_a_large_import_keeps_its_own_entry_in_history(tab, store):
    """The import's last transaction was not full, or the edit's key, folder or writer does not fit the import."""
    for folder, imported_keys, edited, user in (
        ("a", PART, "a/010", "ops"),
        ("b", PART, "c/url", "ops"),
        ("d", PART, "d/url", "deploy"),
        ("e", 120, "e/url", "ops"),
    ):
        with Client(store.url, token=store.tokens["ops"]) as db:
            db.put_many({f"apart/{folder}/{number:03}": "x" for number in range(imported_keys)})
        revision = store.put(f"apart/{edited}", "edited", name=user)
        tab.go(f"history?prefix=apart/&before={revision + 1}")
        expect(tab.main.get_by_role("heading", level=2).first).to_have_text(f"Revision {revision}")
