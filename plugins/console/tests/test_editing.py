"""Daily editing, in a browser: values in lists, JSON, times to live, whole folders, and the latest changes."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

from plugins.console.tests.driving import IN_A_BROWSER, Store, Tab, expect
from tests.support.commands import raftkv

pytestmark = IN_A_BROWSER

JSON = {"Content_Type": "application/json"}
SECOND_OF_A_DOUBLE_CLICK = "(button) => button.dispatchEvent(new MouseEvent('click', {detail: 2, bubbles: true}))"


def folder(store: Store, prefix: str) -> dict[str, tuple[str, str | None]]:
    """Return the values and content types by the rest of their keys."""
    *rows, _end = map(json.loads, store.ask("GET", f"/v1/export?prefix={prefix}").body.splitlines())
    return {row["key"].removeprefix(prefix): (row["value"], row.get("content_type")) for row in rows}


def preview(tab: Tab, view: str, label: str, text: str) -> None:
    tab.go(view)
    tab.field(label).fill(text)
    tab.press("Preview")


def choose(tab: Tab, name: str, text: str) -> None:
    file = {"name": name, "mimeType": "text/plain", "buffer": text.encode()}
    tab.field("An export (NDJSON), or settings as JSON").set_input_files(file)
    tab.press("Preview")


def agree_to_undo(tab: Tab, *texts: str) -> None:
    for text in texts:
        expect(tab.page.get_by_role("dialog")).to_contain_text(text)
    tab.page.evaluate("document.getElementById('toast').replaceChildren()")
    tab.page.get_by_role("dialog").get_by_role("button", name="Undo").click()
    expect(tab.page.locator("#toast")).to_have_text("Undone.")


def test_folder_view_shows_values_and_search_matches_them(tab: Tab, store: Store) -> None:
    """A match in a long value is highlighted in its context."""
    store.put("web/replicas", "3")
    store.put("web/logo", b"\xff\x00")
    store.put("web/database", json.dumps({"padding": "x" * 500, "host": "DB-7.internal"}))
    tab.go("keys?prefix=web/")
    expect(tab.row("replicas").get_by_role("cell")).to_contain_text(["replicas", "3", "deploy"])
    expect(tab.row("logo")).to_contain_text("2 bytes, not text")
    tab.field("Search below web/").fill("db-7")
    tab.press("Search")
    tab.shows("No key matches")
    tab.field("Values too").check()
    tab.press("Search")
    expect(tab.row("database").locator("mark")).to_have_text("DB-7")
    tab.inspect("search-values")


def test_json_editor_preserves_numbers_and_escapes(tab: Tab, store: Store) -> None:
    """No number or escape changes, and a value that was only looked at keeps its bytes."""
    value = '{"id":9223372036854775807,"rate":1.10,"far":1E400,"text":"\\u00fc, {x}","none":[]}'
    lines = '{\n  "id": 9223372036854775807,\n  "rate": 1.10,\n  "far": 1E400,\n  "text": "\\u00fc, {x}",\n'
    lines += '  "none": []\n}'
    store.put("json/a", value, **JSON)
    tab.go("edit?key=json/a")
    expect(tab.field("Value")).to_have_value(lines)
    tab.press("Save")
    tab.follow("Edit")
    assert store.get("json/a") == value.encode()
    tab.press("One line")
    expect(tab.field("Value")).to_have_value(value)
    tab.press("Format")
    tab.press("Save")
    tab.shows("Details")
    assert store.get("json/a") == lines.encode()


def test_saving_invalid_json_needs_confirmation(tab: Tab, store: Store) -> None:
    """Also for a new key, and to settle a conflict. Other text is saved at once."""
    question = tab.page.get_by_role("dialog")
    store.put("json/b", '{"max": 5}', **JSON)
    tab.go("edit?key=json/b")
    tab.field("Value").fill('{"max": 7,,}')
    tab.main.get_by_role("button", name="Save").dblclick()
    expect(question).to_contain_text("This is not valid JSON")
    tab.inspect("broken-json")
    question.get_by_role("button", name="Save anyway").evaluate(SECOND_OF_A_DOUBLE_CLICK)
    expect(question).to_be_visible()
    tab.page.keyboard.press("Escape")
    assert store.get("json/b") == b'{"max": 5}'
    store.put("json/b", '{"max": 6}', **JSON)
    tab.field("Value").fill('{"max": 7}')
    tab.press("Save")
    tab.shows("wrote this key meanwhile")
    tab.field("Value").fill("{")
    tab.press("Replace theirs with mine")
    tab.press("Save anyway")
    tab.shows("Details")
    assert store.get("json/b") == b"{"
    tab.go("edit?prefix=json/")
    tab.field("Key, after json/").fill("c")
    tab.field("Value").fill('{"a": }')
    tab.press("Save")
    question.get_by_role("button", name="Cancel").click()
    tab.field("Value").fill("[section]")
    tab.press("Save")
    tab.shows("Details")


def test_editor_sets_and_removes_a_keys_ttl(tab: Tab, store: Store) -> None:
    """The key's lease has a page that lists the key."""
    store.put("brief", "x")
    tab.go("edit?key=brief")
    tab.field("Time to live").fill("soon")
    tab.press("Save")
    tab.field("Time to live").fill("2 h")
    tab.press("Save")
    tab.shows(" left)")
    lease = store.ask("GET", "/v1/kv/brief").headers["raftkv-lease"]
    assert store.ask("GET", f"/v1/leases/{lease}").json()["ttl_s"] == 7_200
    tab.go("locks")
    tab.follow(lease)
    tab.shows("1 key", "2 h")
    tab.inspect("lease")
    tab.follow("brief")
    tab.follow("Edit")
    tab.field("Remove its lease, and keep the key for ever").check()
    tab.press("Save")
    tab.shows("Details")
    assert "raftkv-lease" not in store.ask("GET", "/v1/kv/brief").headers


def test_folder_rename_can_be_undone(tab: Tab, store: Store) -> None:
    """It refuses what `raftkv mv` refuses, and writes nothing that its preview did not show."""
    store.put("old/db/port", "5432")
    store.put("old/limits", '{"max": 5}', **JSON)
    store.put("busy/limits", "theirs")
    tab.go("keys?prefix=old/")
    tab.follow("Rename")
    view = "folder?prefix=old/&action=rename"
    preview(tab, view, "New name", "old/inner")
    tab.shows("overlap")
    preview(tab, view, "New name", "busy")
    tab.shows("busy/limits has another value")
    lease = store.ask("PUT", "/v1/kv/old/alive?ttl_s=900", b"").headers["raftkv-lease"]
    preview(tab, view, "New name", "new")
    tab.shows("old/alive has a lease")
    store.ask("DELETE", f"/v1/leases/{lease}")
    tab.press("Preview")
    tab.shows("Creates 2 keys.", "Deletes 2 keys.", "new/db/port")
    tab.inspect("rename")
    store.put("old/db/port", "6432")
    before = folder(store, "old/")
    tab.press("Rename 2 keys")
    tab.shows("Another client has changed these keys")
    assert (folder(store, "old/"), folder(store, "new/")) == (before, {})
    tab.press("Preview")
    tab.press("Rename 2 keys")
    tab.shows("Renamed 2 keys", "raftkv revert --to")
    tab.inspect("renamed")
    assert (folder(store, "old/"), folder(store, "new/")) == ({}, before)
    lease = store.ask("PUT", "/v1/kv/old/limits?ttl_s=900", b"").headers["raftkv-lease"]
    tab.go("history?prefix=new/")
    tab.main.get_by_role("button", name="Undo revision").click()
    tab.shows("old/limits has a lease now")  # undoing the other half would delete the only copy
    store.ask("DELETE", f"/v1/leases/{lease}")
    tab.main.get_by_role("button", name="Undo revision").click()
    agree_to_undo(tab, "Creates 2 keys.", "Deletes 2 keys.")
    assert (folder(store, "old/"), folder(store, "new/")) == (before, {})


def test_folder_copy_overwrites_keys_only_if_requested(tab: Tab, store: Store) -> None:
    """Undoing the copy restores the overwritten keys."""
    store.put_many(["staging/a", "staging/b", "staging/c", "live/c"], "new")
    store.put("live/a", "old")
    before = folder(store, "live/")
    preview(tab, "folder?prefix=staging/&action=copy", "Copy to", "live/")
    tab.shows("live/a has another value")
    tab.field("Replace keys that have another value there").check()
    tab.press("Preview")
    tab.shows("Creates 1 key.", "Changes 1 key.", "Leaves 1 key alone")
    tab.press("Copy 2 keys")
    tab.shows("Copied 2 keys")
    assert folder(store, "live/") == folder(store, "staging/")
    tab.press("Undo")
    agree_to_undo(tab)
    assert folder(store, "live/") == before


def test_large_delete_continues_after_a_lost_response(tab: Tab, store: Store) -> None:
    """It says that it takes parts and how far it got, and all of it can be undone."""
    store.put_many([f"big/{number:04}" for number in range(1_100)], "x")
    before, sent = folder(store, "big/"), []

    def lose_second_answer(route: Any) -> None:
        sent.append(route.request.headers.get("idempotency-key"))
        answer = route.fetch()
        return route.abort() if len(sent) == 2 else route.fulfill(response=answer)

    tab.go("folder?prefix=big/&action=delete")
    tab.shows("Deletes 1,100 keys.", "Takes several transactions", "And 1,050 more keys.")
    tab.inspect("delete")
    tab.page.route("**/v1/txn", lose_second_answer)
    tab.press("Delete 1,100 keys")
    tab.shows("may or may not have been made", "256 of 1,100 keys done")
    tab.inspect("stopped")
    tab.press("Try again")
    tab.shows("Deleted 1,100 keys")
    assert (folder(store, "big/"), sent[2]) == ({}, sent[1])
    tab.press("Undo")
    agree_to_undo(tab, "Creates 1,100 keys.")
    assert folder(store, "big/") == before


def test_console_import_stores_the_same_values_as_the_cli_import(tab: Tab, store: Store, tmp_path: Path) -> None:
    """Plain or typed, with every digit. A bad file names its fault."""
    text = '{"db": {"port": 5432, "none": {}}, "v": 1.10, "gr\\u00fc\\u00df": "a \\"b\\"", "key": null,\n'
    text += '"list": [9223372036854775807,{"a":"\\u00fc"},[ ]]}'
    (tmp_path / "app.json").write_text(text)
    (tmp_path / "token").write_text(store.tokens["ops"])
    for name, options in (("plain", []), ("typed", ["--typed"])):
        command = ["import", "app.json", "--prefix", f"cli-{name}/"]
        raftkv(*command, *options, "--url", store.url, "--token-file", "token", cwd=tmp_path, check=True)
        tab.go(f"folder?prefix={name}/&action=import")
        expect(tab.field("Into the folder")).to_have_value(f"{name}/")
        tab.field("Store each setting as JSON, so that text keeps its quotes").set_checked(bool(options))
        choose(tab, "app.json", text)
        tab.press("Import 6 keys")
        tab.shows("Imported 6 keys")
        assert folder(store, f"{name}/") == folder(store, f"cli-{name}/")
    tab.go("folder?prefix=plain/&action=import")
    for name, bad, fault in (
        ("app.yaml", "a: 1", "raftkv import also reads YAML"),
        ("app.json", "[1]", "must hold one object"),
        ("app.json", "{}", "has no keys"),
        ("app.json", '{"a/b": 1, "a": {"b": 2}}', "plain/a/b has two values"),
        ("app.ndjson", '{"key": "a", "value": "1"}\n{"key": "b", "value": 2}', "Line 2"),
        ("app.ndjson", '{"key": "a", "value": "1", "mod_revision": 3}', "may be truncated"),
        ("app.json", text, "Nothing to change"),
    ):
        choose(tab, name, bad)
        tab.shows(fault)


def test_folder_export_can_be_imported_again(tab: Tab, store: Store) -> None:
    """The import can delete what the file lacks, and leaves keys with a lease alone."""
    store.put("saved/limits", '{"max": 5}', **JSON)
    store.put(b"saved/\xff", b"\x00\xfe")
    tab.go("keys?prefix=saved/")
    tab.follow("Export")
    tab.shows("2 keys", '{"max": 5}')
    tab.inspect("export")
    with tab.page.expect_download() as download:
        tab.press("Download")
    exported = download.value.path().read_text()
    assert download.value.suggested_filename == "saved.ndjson"
    assert exported.encode() == store.ask("GET", "/v1/export?prefix=saved/").body
    store.put("saved/limits", "none")
    store.put("saved/extra", "")
    store.ask("DELETE", "/v1/kv/saved/%FF")
    store.ask("PUT", "/v1/kv/saved/alive?ttl_s=900", b"yes")
    tab.go("folder?prefix=saved/&action=import")
    tab.field("Also delete the keys that the file lacks").check()
    choose(tab, "saved.ndjson", exported)
    tab.shows("Creates 1 key.", "Changes 1 key.", "Deletes 1 key.", "Leaves 1 key with a lease alone.")
    tab.inspect("import")
    tab.press("Import 3 keys")
    tab.shows("Imported 3 keys")
    keys = (b"saved/\xff", "saved/limits", "saved/extra", "saved/alive")
    assert [store.get(key) for key in keys] == [b"\x00\xfe", b'{"max": 5}', None, b"yes"]
    assert store.ask("GET", "/v1/kv/saved/limits").headers["content-type"] == "application/json"


def test_history_opens_with_the_latest_changes(tab: Tab, store: Store) -> None:
    """Each has its writer and an undo, which warns if it would also take back a later change."""
    store.put("recent/gone", "kept")
    store.put("recent/theme", "dark")
    pink = store.put("recent/theme", "pink", "ops")
    store.put("recent/theme", "blue")
    store.ask("DELETE", "/v1/kv/recent/gone", name="deploy")
    tab.page.get_by_role("link", name="History").click()
    cards = tab.main.locator(".timeline > li")
    expect(cards.first).to_contain_text("recent/gone")
    expect(cards.first).to_contain_text("by deploy")
    expect(cards.nth(2)).to_contain_text("by ops")
    tab.inspect("latest")
    tab.press(f"Undo revision {pink + 2}")
    agree_to_undo(tab, "Creates 1 key.")
    expect(cards.first).to_contain_text(f"Revision {pink + 3}")
    tab.press(f"Undo revision {pink}")
    expect(tab.page.get_by_role("dialog")).to_be_visible()
    tab.inspect("undo")
    agree_to_undo(tab, "also reverts later changes of 1 key", "blue")
    assert (store.get("recent/gone"), store.get("recent/theme")) == (b"kept", b"dark")


def test_folder_history_pagination_skips_changes_outside_the_folder(tab: Tab, store: Store) -> None:
    """The pages have every revision once, also after many changes in a short stretch."""
    revisions = [store.put("quiet/a", str(number)) for number in range(130)][::-1]
    for _ in range(200):
        store.put("noisy", "")
    tab.go("history?prefix=quiet/")
    for page in (revisions[:20], revisions[20:40]):
        expect(tab.main.get_by_role("heading", level=2)).to_have_text([f"Revision {each}" for each in page])
        tab.follow("Older changes")
    tab.go(f"history?prefix=quiet/&before={revisions[-3]}")
    expect(tab.main.get_by_role("heading", level=2)).to_have_count(2)
    expect(tab.main.get_by_role("link", name="Older changes")).to_have_count(0)


def test_read_only_user_sees_no_edit_controls(open_tab: Callable[[str], Tab], store: Store) -> None:
    """Nor is it told that nobody holds a lock which it may not see."""
    store.add_name("viewer", read=["seen/*", "motto"])
    store.put("seen/a", "1")
    store.put("motto", "onwards")
    tab = open_tab(store.url).sign_in(store.tokens["viewer"])
    tab.go("keys?prefix=seen/")
    expect(tab.main.get_by_role("navigation", name="This folder").get_by_role("link")).to_have_text(["Export"])
    tab.go("keys?search=onward&values=true")
    expect(tab.row("motto")).to_contain_text("onwards")
    tab.go("history")
    tab.shows("seen/a")
    expect(tab.main.get_by_role("button", name="Undo")).to_have_count(0)
    tab.go("locks")
    tab.shows("Your token may not see locks")
    expect(tab.main).not_to_contain_text("Nobody")


def test_export_can_be_imported_into_another_folder(tab: Tab, store: Store) -> None:
    """The folders are not nested, and settings that are imported later keep their types."""
    store.put("test-site/db/host", '"a"', **JSON)
    tab.go("folder?prefix=live-site/&action=import")
    choose(tab, "test-site (1).ndjson", store.ask("GET", "/v1/export?prefix=test-site/").body.decode())
    expect(tab.field("Leave this folder out of the file's keys")).to_have_value("test-site/")
    tab.press("Import 1 key")
    tab.shows("Imported 1 key")
    tab.follow("Import")
    choose(tab, "app.json", '{"db": {"host": "b"}}')
    tab.press("Import 1 key")
    tab.shows("Imported 1 key")
    assert folder(store, "live-site/") == {"db/host": ('"b"', "application/json")}


def test_renaming_a_key_moves_only_that_key(tab: Tab, store: Store) -> None:
    """Keys that begin with its name are unchanged, and no key is overwritten without consent."""
    store.put("single/port", "1", **JSON)
    store.put("single/ports", "2", **JSON)
    tab.go("key?key=single/port")
    tab.shows("Content type")
    tab.inspect("key-actions")
    tab.follow("Rename")
    for name, said in (("single/ports", "has another value"), ("single/port2", "Deletes 1 key.")):
        tab.field("New name").fill(name)
        tab.press("Preview")
        tab.shows(said)
    tab.press("Rename 1 key")
    tab.shows("Renamed 1 key")
    assert folder(store, "single/") == {"port2": ("1", "application/json"), "ports": ("2", "application/json")}


def test_secrets_are_masked_until_a_click(tab: Tab, store: Store) -> None:
    """In a folder and in the latest changes."""
    for name, value in (("DB_PASSWORD", "hunter2"), ("db", '{"apiKey": "hunter2"}'), ("url", "pg://a:hunter2@b")):
        store.put(f"masked/{name}", value)
    for name, value in (
        ("api/key", "hunter2"),
        ("aligned", "password   = hunter2"),
        ("python", "{'password': 'hunter2'}"),
        ("element", "<password>hunter2</password>"),
        ("attribute", '<add key="Password" value="hunter2"/>'),
        ("ours", "hunter2 rkv_" + "0" * 64),
    ):
        store.put(f"masked/{name}", value)
    store.put("masked/compass", "north")
    for view, said in (("history", "Revision"), ("keys", "••••••")):
        tab.go(f"{view}?prefix=masked/")
        tab.shows(said, "north")
        expect(tab.main).not_to_contain_text("hunter2")
    tab.press("Show the value")
    tab.shows("pg://a:hunter2@b")


def test_history_hides_scheduler_job_updates_by_default(tab: Tab, store: Store) -> None:
    """A link shows the hidden updates, and the key list shows a job's next run."""
    edit = store.put("timed/theme", "dark")
    for count in range(25):
        store.put("timed/beat", json.dumps({"last_run_at": "2030-01-01", "total_run_count": count}))
        store.put("timed/job", b"1900000000.%d\n\x80\x05." % count)
    store.put("timed/", 'inf\n["job"]')
    store.ask("DELETE", "/v1/kv/timed/")
    tab.go("history?prefix=timed/")
    expect(tab.main.get_by_role("heading", level=2)).to_have_text([f"Revision {edit}"])
    tab.follow("Show them")
    expect(tab.main.get_by_role("heading", level=2)).to_have_count(20)
    tab.go("keys?prefix=timed/")
    tab.shows("a job, next run", "2030")
