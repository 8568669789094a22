"""Folders, names and tokens as people type them, in a browser."""

from __future__ import annotations

from plugins.console.tests.driving import IN_A_BROWSER, expect

pytestmark = IN_A_BROWSER


def test_restoring_a_folder_spares_a_folder_with_a_longer_name(tab, store):
    """The folder is typed without its slash, or stands so in a link."""
    before = store.put("mall/a", "old")
    store.put_many(["mall/a", "malls/a"], "new")
    tab.go("history?revision=0")
    tab.field("Folder").fill("mall")
    tab.field("Or at revision").fill(str(before))
    tab.press("Show")
    expect(tab.field("Folder")).to_have_value("mall/")
    tab.go(f"history?prefix=mall&revision={before}")
    tab.press("Restore the folder")
    tab.press("Restore")
    tab.shows("Restored 1 key")
    assert (store.get("mall/a"), store.get("malls/a")) == (b"old", b"new")


def test_file_is_imported_into_a_new_folder_as_settings(tab, store):
    """The file could also be an export of one key, so the form asks."""
    tab.go("keys")
    tab.follow("Import")
    file = {"name": "app.json", "mimeType": "text/plain", "buffer": b'{"key":"abc123","value":"42"}'}
    tab.field("An export (NDJSON), or settings as JSON").set_input_files(file)
    tab.field("Into the folder").fill("brand-new")
    tab.press("Preview")
    tab.shows("brand-new/abc123")
    tab.field("Read the file as settings, not as an export of one key").check()
    tab.press("Preview")
    tab.inspect("import-target")
    tab.press("Import 2 keys")
    tab.shows("Imported 2 keys")
    assert (store.get("brand-new/key"), store.get("brand-new/value")) == (b"abc123", b"42")


def test_quota_that_would_limit_nothing_is_refused(tab, store):
    tab.go("usage")
    tab.press("Set a quota")
    for prefix, keys, remedy in (
        ("app/*", "5", "Leave out the star"),
        ("app/ ", "5", "Remove that space"),
        ("app/", "", "Type at least one limit"),
    ):
        tab.field("Prefix").fill(prefix)
        tab.field("Keys").fill(keys)
        tab.press("Save")
        expect(tab.page.get_by_role("dialog").get_by_role("alert")).to_contain_text(remedy)
    assert store.ask("GET", "/v1/quotas").json()["quotas"] == []


def test_space_at_the_end_of_a_key_is_visible(tab, store):
    store.put_many(["spaced/url", "spaced/url "])
    tab.go("keys?prefix=spaced/")
    expect(tab.main.locator("tbody .key")).to_have_text(["url", "url\\x20"])


def test_search_finds_a_pasted_key(tab, store):
    """It may end in a space, or begin with the folder."""
    store.put("people/u4321", "")
    for text in ("u4321 ", "people/u4321"):
        tab.go("keys?prefix=people/")
        tab.field("Search below people/").fill(text)
        tab.press("Search")
        tab.shows("1 match")


def test_token_is_accepted_with_the_start_of_its_header(open_tab, store):
    """Other text gets a message that says what a token is."""
    tab = open_tab(store.url)
    tab.field("Token").fill("my token")
    tab.press("Sign in")
    assert "Paste only the token" in tab.field("Token").evaluate("(field) => field.validationMessage")
    tab.sign_in(f"Bearer {store.tokens['red']}")


def test_editor_explains_an_existing_key_and_too_long_a_time_to_live(tab, store):
    store.put("occupied", "theirs")
    tab.go("edit")
    tab.field("Key").fill("occupied")
    tab.field("Time to live").fill("9999 d")
    assert "At most 3660 d" in tab.field("Time to live").evaluate("(field) => field.validationMessage")
    tab.field("Time to live").fill("3660 d")
    tab.press("Save")
    tab.shows("This key already exists")


def test_import_refuses_what_would_not_read_back_as_the_same_settings(tab, store):
    """That is plain text for a key that holds JSON, and a typed name with a slash."""
    store.put("kinds/theme", '"dark"', Content_Type="application/json")
    tab.go("folder?prefix=kinds/&action=import")
    for is_typed, text, cause in (
        (False, b'{"theme": "light"}', "would get plain text"),
        (True, b'{"limits": {"image/png": 5}}', "image/png has a slash"),
    ):
        file = {"name": "app.json", "mimeType": "text/plain", "buffer": text}
        tab.field("An export (NDJSON), or settings as JSON").set_input_files(file)
        tab.field("Store each setting as JSON, so that text keeps its quotes").set_checked(is_typed)
        tab.press("Preview")
        tab.shows(cause)


def test_prefix_of_a_permission_opens_as_a_folder(open_tab, store):
    """The prefix of a team's locks has no final slash, and must not get one."""
    lease = store.ask("POST", "/v1/locks/red/listed?ttl_s=900", name="red").json()["lease"]
    tab = open_tab(store.url).sign_in(store.tokens["red"])
    tab.go("keys?prefix=locks/")
    tab.follow("red%2F")
    tab.shows("listed/")
    store.ask("DELETE", f"/v1/leases/{lease}")
