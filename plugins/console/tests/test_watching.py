"""The pages Live and Locks, signing in, and the keyboard, in a browser."""

from __future__ import annotations

import shlex
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

from plugins.console.tests.driving import IN_A_BROWSER, Store, Tab, expect
from raftkv_testing.deployment import DEADLINE_S

pytestmark = IN_A_BROWSER


def test_live_view_filters_and_pauses_without_missing_changes(tab: Tab, store: Store) -> None:
    """Changes of a pause appear after it. The copied command is safe in a shell."""
    tab.go("live?prefix=jobs/")
    tab.shows("Waiting for changes")
    store.put("elsewhere", "no")
    store.put("jobs/17/state", "queued")
    store.put("jobs/17/state", "running", "ops")
    store.put("jobs/17/result", '{"rows": 1200, "took_s": 4.2}')
    store.ask("DELETE", "/v1/kv/jobs/17/state")
    expect(tab.main.locator("tbody tr")).to_contain_text(["deleted", "1200", "running", "queued"])
    expect(tab.row("deleted")).to_contain_text("ops")
    tab.inspect("live")
    tab.press("Pause")
    store.put("jobs/18/state", "later")
    tab.shows("Paused")
    expect(tab.main.locator("tbody tr")).to_have_count(4)
    tab.press("Resume")
    expect(tab.main.locator("tbody tr")).to_have_count(5)
    prefix = "-it's $(here)"
    tab.field("Keys that begin with").fill(prefix)
    tab.press("Filter")
    tab.shows("Waiting for changes")
    tab.main.get_by_role("button", name="Copy").click()
    assert shlex.split(tab.clipboard()) == ["raftkv", "watch", "--url", store.url, "--", prefix]


def test_live_view_skips_a_flood_of_changes_with_a_notice(tab: Tab, store: Store) -> None:
    """It neither fetches nor keeps all of 10,000 changes, and then shows the present."""
    tab.go("live?prefix=flood/")
    tab.press("Pause")
    store.put_many([f"flood/{number}" for number in range(10_000)])
    tab.press("Resume")
    tab.shows("there are more changes than this page can list")
    store.put("flood/last", "present")
    expect(tab.main.locator("tbody tr").first).to_contain_text("flood/last")
    assert tab.main.locator("tbody tr").count() <= 200
    assert sum("/v1/changes" in url for url in tab.requests) < 20


def test_revoking_a_lease_passes_its_lock_to_the_next_waiter(tab: Tab, store: Store) -> None:
    """The question names the lock or the keys that go with the lease, and Cancel ends nothing."""
    lease = store.ask("POST", "/v1/locks/nightly-report?ttl_s=900&holder=worker-1").json()["lease"]
    shared = store.ask("POST", "/v1/leases?ttl_s=900").json()["lease"]
    assert store.ask("PUT", f"/v1/kv/reports/progress?lease={shared}", b"40%").status == 204
    store.ask("POST", "/v1/elections/scheduler?ttl_s=600&holder=worker-3")
    # The list of leases names the locks too.
    claims = tab.main.locator(".claims tr")
    report = claims.filter(has_text="nightly-report").get_by_role("cell")
    with ThreadPoolExecutor() as pool, ExitStack() as cleanup:
        # If the test fails, this lets the waiter return, which the pool waits for.
        cleanup.callback(store.ask, "DELETE", f"/v1/leases/{lease}")
        waiter = pool.submit(store.ask, "POST", "/v1/locks/nightly-report?ttl_s=900&wait_s=280&holder=worker-2")
        tab.go("locks")
        expect(report).to_contain_text(["", "worker-1", "ago", "worker-2"])
        expect(claims.filter(has_text="scheduler")).to_contain_text("worker-3")
        tab.inspect("locks")
        tab.press(f"Revoke lease {shared}")
        expect(tab.page.get_by_role("dialog")).to_contain_text("the key reports/progress")
        tab.press("Cancel")
        tab.press(f"Revoke the lease of worker-1 on nightly-report ({lease})")
        expect(tab.page.get_by_role("dialog")).to_contain_text("its claim on the lock nightly-report")
        tab.inspect("question")
        tab.press("Revoke lease")
        assert waiter.result(DEADLINE_S).json()["holder"] == "worker-2"
    assert store.get("reports/progress") == b"40%"
    expect(report).to_contain_text(["", "worker-2", "ago", "nobody"])


def test_team_sees_only_what_its_token_permits(open_tab: Callable[[str], Tab], store: Store) -> None:
    """It has the rights of its token and no more. The token is in no URL, cookie or lasting storage."""
    for key in ("red/plan", "config/plan", "blue/plan"):
        store.put(key, "x")
    for team in ("red", "blue"):
        store.ask("POST", f"/v1/locks/{team}/job?ttl_s=900")
    tab = open_tab(store.url)
    tab.shows("Sign in")
    tab.inspect("sign-in")
    tab.field("Token").fill("rkv_wrong")
    tab.press("Sign in")
    tab.shows("The token was not accepted")
    tab.sign_in(store.tokens["red"])
    tab.shows("Your token sees only the basics", "node1")
    tab.go("keys")
    expect(tab.main.locator("tbody a")).to_have_text(["config/", "red/"])
    tab.go("keys?search=plan")
    expect(tab.main.locator("tbody a")).to_have_text(["config/plan", "red/plan"])
    tab.follow("config/plan")
    tab.shows("Details")
    expect(tab.main.get_by_role("link", name="Edit")).to_have_count(0)
    tab.go("key?key=blue/plan")
    tab.shows("You lack the permission")
    tab.go("locks")
    expect(tab.main.locator("tbody strong")).to_have_text(["red/job"])
    tab.shows("Only those that your token may see")
    assert not [url for url in (*tab.requests, tab.page.url) if store.tokens["red"] in url]
    assert tab.page.context.storage_state() == {"cookies": [], "origins": []}
    tab.press("Sign out")
    tab.shows("Sign in")
    assert tab.page.evaluate("sessionStorage.length") == 0


def test_revoked_token_signs_the_user_out(open_tab: Callable[[str], Tab], store: Store) -> None:
    """The data that the page showed is cleared."""
    store.add_name("leaving", read=["mine"])
    store.put("mine", "private")
    tab = open_tab(store.url).sign_in(store.tokens["leaving"])
    tab.go("key?key=mine")
    tab.shows("private")
    store.ask("DELETE", "/v1/names/leaving")
    tab.shows("The token was not accepted")
    expect(tab.main).not_to_contain_text("private")


def test_console_is_usable_by_keyboard_alone(open_tab: Callable[[str], Tab], store: Store) -> None:
    """Sign in, create a key and delete it, without a pointer. A question begins on Cancel and returns the focus."""
    tab = open_tab(store.url)
    keyboard = tab.page.keyboard

    def reach(name: str, key: str = "Tab") -> None:
        for _ in range(30):
            keyboard.press(key)
            if tab.page.evaluate("document.activeElement.textContent") == name:
                keyboard.press("Enter")
                return
        raise AssertionError(f"{key} does not reach {name}")

    def arrive(title: str) -> None:
        expect(tab.page.get_by_role("heading", name=title, level=1)).to_be_focused()

    expect(tab.field("Token")).to_be_focused()
    keyboard.insert_text(store.tokens["ops"])
    keyboard.press("Enter")
    arrive("Cluster")
    reach("Keys", "Shift+Tab")
    arrive("Keys")
    reach("New key")
    expect(tab.field("Key")).to_be_focused()
    keyboard.type("typed")
    keyboard.press("Tab")
    keyboard.type("by hand")
    reach("Save")
    arrive("typed")
    assert store.get("typed") == b"by hand"
    reach("Delete")
    expect(tab.page.get_by_role("button", name="Cancel")).to_be_focused()
    # A busy browser handles the next keys before it reports that the question has closed.
    tab.page.evaluate("addEventListener('close', (event) => event.stopPropagation(), {capture: true, once: true})")
    keyboard.press("Escape")
    expect(tab.page.get_by_role("dialog")).to_have_count(0)
    expect(tab.page.get_by_role("button", name="Delete")).to_be_focused()
    keyboard.press("Enter")
    reach("Delete")
    tab.shows("This key is deleted")
    assert store.get("typed") is None
