"""The pages Keys and History, in a browser."""

from __future__ import annotations

import json
import re
from collections.abc import Callable
from datetime import datetime, timedelta, timezone
from pathlib import Path
from urllib.parse import quote

from plugins.console.tests.driving import IN_A_BROWSER, Store, Tab, expect
from raftkv_core.limits import LARGE_VALUE_BYTES_MAX

pytestmark = IN_A_BROWSER

JSON = {"Content_Type": "application/json"}
DATABASE = {"host": "db-1.internal", "port": 5432, "id": 2**63 - 1, "pool": {"min": 2, "max": 20}, "tls": True}


def test_browsing_folders_shows_values_and_metadata(tab: Tab, store: Store) -> None:
    """Folders have their counts. A value shows as JSON without rounding, as text and as bytes, and is no form."""
    store.put_many([f"shop/flags/{name}" for name in ("search", "checkout", "banner")], "on")
    store.put_many([f"shop/stock/{number:03}" for number in range(150)], "1")
    store.put("shop/database", json.dumps(DATABASE), **JSON)
    store.put("shop/motd", "Welcome", "ops", Content_Type="text/plain")
    store.ask("PUT", "/v1/kv/shop/worker-1?ttl_s=900", b"10.0.0.7", "deploy")
    tab.go("keys")
    tab.follow("shop/")
    expect(tab.row("flags/")).to_contain_text("3 keys")
    expect(tab.row("stock/")).to_contain_text("150 keys")
    tab.inspect("keys")
    tab.follow("database")
    tab.shows('"id": 9223372036854775807,\n', "deploy", f"{len(json.dumps(DATABASE))} bytes", "application/json")
    expect(tab.main.locator("textarea")).to_have_count(0)
    tab.inspect("key")
    tab.press("Bytes")
    tab.shows("7b 22 68 6f")
    tab.press("Copy the value")
    assert tab.clipboard() == json.dumps(DATABASE)
    tab.go("key?key=shop/worker-1")
    tab.shows("min left")
    tab.go("keys?prefix=shop/stock/")
    tab.follow("Next page")
    expect(tab.main.locator("tbody tr")).to_have_count(50)
    tab.page.reload()
    expect(tab.main.locator("tbody tr")).to_have_count(50)
    tab.go("keys?prefix=nothing/")
    tab.shows("This folder has no keys")
    tab.inspect("empty")


def test_edit_conflict_shows_both_versions(tab: Tab, store: Store) -> None:
    """Neither an edit, nor a new key, nor a delete replaces what its user has not seen."""
    key, theirs, mine = "edit/limits", '{"rate": 100, "burst": 50}', '{"rate": 250, "burst": 20}'
    tab.go("edit?prefix=edit/")
    tab.field("Key, after edit/").fill("limits")
    tab.field("Value").fill('{"rate": 100, "burst": 20}')
    tab.press("Save")
    tab.follow("Edit")
    tab.field("Value").fill(mine)
    tab.inspect("edit")
    store.put(key, theirs)
    tab.press("Save")
    tab.shows("deploy wrote this key meanwhile", '"burst": 50', '"rate": 250')
    tab.inspect("conflict")
    assert store.get(key) == theirs.encode()
    tab.press("Replace theirs with mine")
    tab.shows("Details")
    assert store.get(key) == mine.encode()

    store.put(key, "newer")
    tab.press("Delete")
    tab.press("Delete")
    tab.press("Keep theirs")
    tab.shows("Details", "5 bytes")
    tab.go("edit?prefix=edit/")
    tab.field("Key, after edit/").fill("limits")
    tab.press("Save")
    tab.press("Keep theirs")
    tab.shows("Details")
    assert store.get(key) == b"newer"
    tab.press("Delete")
    tab.press("Delete")
    tab.shows("It was deleted by ops")
    assert store.get(key) is None


def test_an_edit_changes_only_what_was_typed(tab: Tab, store: Store) -> None:
    """Line ends, a byte order mark, the content type and the lease stay. A draft survives another page."""
    value = "\ufeffa=1\r\nb=2".encode()
    before = store.ask("PUT", "/v1/kv/exact?ttl_s=900", value, Content_Type="text/plain").headers
    tab.go("edit?key=exact")
    tab.field("Value").press("Control+End")
    tab.page.keyboard.type("3")
    tab.go("locks")
    tab.shows("Leases")
    tab.page.go_back()
    tab.press("Save")
    tab.shows("Details")
    after = store.ask("GET", "/v1/kv/exact")
    assert (after.body, after.headers["content-type"]) == (value + b"3", "text/plain")
    assert after.headers["raftkv-lease"] == before["raftkv-lease"]


def test_user_markup_is_rendered_as_text(tab: Tab, store: Store) -> None:
    """Markup in keys, values and holders shows as text on every page, and a stored page runs no script."""
    markup = "<img src=x onerror=document.title='run'>"
    tab.go("live")
    tab.shows("Waiting for changes")
    store.put(markup, markup, Content_Type="text/html")
    store.ask("POST", f"/v1/locks/{quote(markup)}?ttl_s=600&holder={quote(markup)}")
    views = ("keys", "keys?search=img", *(f"{page}?key={quote(markup)}" for page in ("key", "history", "edit")))
    for view in ("", *views, "locks", "history?revision=0"):
        if view:
            tab.go(view)
        tab.shows(markup)
        expect(tab.main.locator("img")).to_have_count(0)
    assert not [url for url in tab.requests if url.endswith("/x")]
    assert "sandbox" in store.ask("GET", f"/v1/kv/{quote(markup)}").headers["content-security-policy"]
    assert tab.faults == []
    with tab.page.expect_console_message():
        tab.page.evaluate("() => { try { document.body.innerHTML = '<b>' } catch {} }")
    assert "TrustedHTML" in tab.faults.pop()


def test_binary_keys_and_values_are_supported(tab: Tab, store: Store, tmp_path: Path) -> None:
    """Odd keys open. The largest value goes in and out as a file, and only its beginning is laid out."""
    for key, name in ((b"odd/\xff\xc3\xbc %2F#?", "\\xffü %2F#?"), ("odd/a\u202eb".encode(), "a\\xe2\\x80\\xaeb")):
        store.put(key, b"\x00\xfe")
        tab.go("keys?prefix=odd/")
        tab.follow(name)
        tab.shows("00 fe")
    store.put("..", "dots")
    tab.go("key?key=..")
    tab.shows("dots")
    large = bytes(range(256)) * (LARGE_VALUE_BYTES_MAX // 256)
    (tmp_path / "large").write_bytes(large)
    tab.go("edit?key=odd/large")
    tab.field("Or take a file").set_input_files(tmp_path / "large")
    tab.shows("cannot be typed")
    tab.press("Save")
    tab.shows("1.5 MiB", "This is only the beginning")
    assert store.get("odd/large") == large
    assert len(tab.main.text_content()) < 40_000
    with tab.page.expect_download() as download:
        tab.press("Download")
    assert download.value.path().read_bytes() == large
    store.put("odd/large", "x" * 1_000_000 + "old")
    store.put("odd/large", "x" * 1_000_000 + "new")
    tab.go("history?key=odd/large")
    expect(tab.main.locator("ins").first).to_contain_text("xxxnew")
    assert len(tab.main.text_content()) < 100_000


def test_long_search_shows_progress_and_can_be_stopped_and_resumed(tab: Tab, store: Store) -> None:
    """The search finds a substring of a key below a folder, and sends no request while it is stopped."""
    store.put_many([f"many/{number:05}" for number in range(12_000)] + ["many/0/Needle", "many/z/a-needle-b"])
    held = []
    tab.page.route(re.compile("/v1/search.*after="), lambda route: held.append(route))  # noqa: PLW0108
    tab.go("keys?prefix=many/")
    tab.field("Search below many/").fill("needle")
    tab.press("Search")
    tab.shows("10,000 of 12,002 keys searched", "0/Needle")
    tab.inspect("search")
    tab.press("Stop")
    tab.shows("Stopped at 1 match")
    tab.page.unroute_all(behavior="ignoreErrors")
    tab.press("Search on")
    tab.shows("2 matches", "12,002 keys searched", "z/a-needle-b")


def test_key_can_be_restored_from_the_history_page(tab: Tab, store: Store) -> None:
    """Each version shows who made it and what it changed."""
    first = store.put("past/database", json.dumps(DATABASE), **JSON)
    store.put("past/database", json.dumps(DATABASE | {"host": "db-2.internal"}), "ops", **JSON)
    store.ask("DELETE", "/v1/kv/past/database", name="deploy")
    store.put("past/database", '{"host": "localhost"}')
    store.put("past/database", '{"host": "localhost", "port": 6432}', "ops")
    tab.go("history?key=past/database")
    second = tab.main.get_by_role("listitem").filter(has_text=f"Revision {first + 1}")
    expect(second).to_contain_text("by ops")
    expect(second.locator("del")).to_have_text('removed: "host": "db-1.internal",')
    expect(second.locator("ins")).to_have_text('added: "host": "db-2.internal",')
    tab.inspect("history")
    tab.press(f"Restore revision {first}")
    tab.press("Restore")
    tab.shows("Details", "application/json")
    assert store.get("past/database") == json.dumps(DATABASE).encode()


def test_folder_can_be_restored_from_the_history_page(tab: Tab, store: Store) -> None:
    """It shows the folder at a time, says what will change, and refuses if somebody wrote meanwhile."""
    store.put("site/gone", "kept")
    good = store.put("site/theme", "dark")
    tab.go(f"history?prefix=site/&time={datetime.now(timezone.utc) + timedelta(minutes=1):%FT%TZ}")
    tab.shows("The folder is as it was then", "theme")
    store.put("site/theme", "pink")
    store.put("site/extra", "new")
    store.ask("DELETE", "/v1/kv/site/gone")
    tab.field("Or at revision").fill(str(good))
    tab.press("Show")
    tab.main.locator("summary", has_text="site/theme").click()
    expect(tab.main.locator("ins")).to_contain_text("pink")
    expect(tab.row("gone")).to_be_visible()
    tab.inspect("folder-history")
    store.put("site/theme", "blue")
    tab.press("Restore the folder")
    tab.shows("Deletes 1 key created since.")
    tab.press("Restore")
    tab.shows("Another client has changed these keys")
    tab.inspect("error")
    expect(tab.main.get_by_role("button", name="Restore the folder")).to_have_count(0)
    tab.press("Compare again")
    expect(tab.main.get_by_role("alert")).to_have_count(0)
    tab.press("Restore the folder")
    tab.press("Restore")
    tab.shows("Restored 3 keys")
    assert [store.get(f"site/{name}") for name in ("theme", "gone", "extra")] == [b"dark", b"kept", None]


def test_search_works_with_permission_on_part_of_a_folder(open_tab: Callable[[str], Tab], store: Store) -> None:
    """All that follows the folder in view is searched, although the team may read only a part of that folder."""
    store.add_name("amber", read=["teams/amber/*"])
    store.put("teams/amber/plan", "x")
    tab = open_tab(store.url).sign_in(store.tokens["amber"])
    tab.go("keys?search=amber/pl")
    expect(tab.main.get_by_role("status")).to_have_text(re.compile("match"))
    assert tab.main.locator("tbody a").all_text_contents() == ["teams/amber/plan"]
    tab.go("keys?prefix=teams/&search=teams")
    tab.shows("No key matches")


def test_edit_conflict_shows_differences_in_lease_and_content_type(tab: Tab, store: Store) -> None:
    """Insisting would make a key with a lease stay for ever, or the reverse, or undo a new content type."""
    lease = store.ask("PUT", "/v1/kv/alive?ttl_s=900", b"a").headers["raftkv-lease"]
    tab.go("edit?key=alive")
    tab.field("Value").fill("b")
    store.ask("DELETE", f"/v1/leases/{lease}")
    tab.press("Save")
    tab.shows("deleted this key meanwhile")
    assert "would stay until somebody deletes it" in tab.main.text_content()
    lease = store.ask("PUT", "/v1/kv/alive?ttl_s=900", b"a", Content_Type="text/csv").headers["raftkv-lease"]
    tab.press("Replace theirs with mine")
    tab.shows(f"would expire with their lease {lease}", "text/csv")


def test_conflict_warning_disappears_when_the_new_key_is_given_a_different_name(tab: Tab, store: Store) -> None:
    """Its button would otherwise replace a key that the form no longer names."""
    store.put("taken", "theirs")
    tab.go("edit")
    tab.field("Key").fill("taken")
    tab.press("Save")
    tab.shows("Replace theirs with mine")
    tab.field("Key").fill("free")
    assert "Replace theirs with mine" not in tab.main.text_content()


def test_binary_key_is_displayed_differently_from_a_key_that_spells_its_escape(tab: Tab, store: Store) -> None:
    """A key that spells an escape does not pass for the key with that byte."""
    for key in (b"alike/\\xff", b"alike/\xff", b"alike/a\\b", b"alike/a b", b"alike/a  b"):
        store.put(key, "")
    tab.go("keys?prefix=alike/")
    expect(tab.main.locator("tbody a")).to_have_count(5)
    assert tab.main.locator("tbody .key").all_inner_texts() == ["\\x5cxff", "a  b", "a b", "a\\b", "\\xff"]
