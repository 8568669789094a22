"""Cards and sessions recover from outages, and follow changes of permissions, in a browser."""

from __future__ import annotations

import json
import re
from urllib.request import urlopen

from plugins.console.tests.driving import IN_A_BROWSER, expect
from raftkv_testing.deployment import wait_for

pytestmark = IN_A_BROWSER


def test_usage_recovers_from_an_outage_and_shows_the_age_of_its_count(open_tab, cluster):
    """Folders are counted once the node is back, and again on request."""
    own = cluster.nodes[0]
    tab = open_tab(own.url)
    tab.shows("members up")
    own.kill()
    tab.page.get_by_role("link", name="Usage").click()
    tab.shows("No response")
    own.start()
    tab.shows(", as of ")
    expect(tab.main).not_to_contain_text("No response")
    cluster.client.put("counted-later/a", "1")
    tab.press("Count again")
    expect(tab.row("counted-later/")).to_be_visible()


def test_counts_of_folders_recover_from_an_outage_that_no_poll_has_noticed(tab, store):
    store.put("blip/inner/a", "1")
    tab.page.route(re.compile("count=true"), lambda route: route.abort(), times=1)
    tab.go("keys?prefix=blip/")
    expect(tab.row("inner/")).to_contain_text("1 key")


def test_node_without_a_majority_shows_current_findings(open_tab, cluster):
    """It responds, so it is not called offline, and its findings are not marked as old."""
    own, *others = cluster.nodes
    tab = open_tab(own.url)
    tab.shows("members up")
    for node in others:
        node.kill()
    expect(tab.page.locator("#node")).to_contain_text("not ready")
    tab.shows("The cluster is in trouble")
    expect(tab.main.get_by_text("Last known")).to_be_hidden()
    expect(tab.main.locator(".ages")).to_have_css("filter", "none")
    expect(tab.page.locator("body")).not_to_contain_text("Errno")
    expect(tab.main).not_to_contain_text("`")
    tab.inspect("no-majority")
    for node in others:
        node.start()
    expect(tab.page.locator("#banner")).to_be_empty()


def test_folder_rename_survives_a_change_of_the_leader(open_tab, cluster):
    """The leader is killed between two of its transactions. Every key ends up under the new name only."""
    db = cluster.client
    names = [f"{number:03}" for number in range(600)]
    db.put_many({f"before/{name}": name for name in names})
    with urlopen(f"{cluster.nodes[0].url}/v1/status") as response:
        leader_id = json.load(response)["leader"]
    [leader] = (node for node in cluster.nodes if node.name == leader_id)
    tab = open_tab(next(node for node in cluster.nodes if node is not leader).url)
    tab.go("folder?prefix=before/&action=rename")
    tab.field("New name").fill("after")
    tab.press("Preview")
    tab.shows("Takes several transactions")
    sent = []

    def kill_leader_at_second_part(route):
        sent.append(route)
        if len(sent) == 2:
            leader.kill()
        route.continue_()

    def has_finished():
        if tab.main.get_by_role("button", name="Try again").count():
            tab.press("Try again")
        return "Renamed 600 keys from before/ to after/" in tab.main.text_content()

    tab.page.route("**/v1/txn", kill_leader_at_second_part)
    tab.press("Rename 600 keys")
    wait_for(has_finished, "the end of the rename")
    leader.start()
    assert [*db.range("before/")] == []
    assert [(entry.key, entry.text) for entry in db.range("after/")] == [(f"after/{name}", name) for name in names]


def test_new_permission_takes_effect_without_a_reload(open_tab, store):
    store.add_name("growing", read=["first/*"])
    store.put("second/a", "now visible")
    tab = open_tab(store.url).sign_in(store.tokens["growing"])
    tab.go("keys?prefix=second/")
    tab.shows("Your token may read nothing here")
    store.add_name("growing", read=["second/*"])
    tab.shows("now visible")


def test_sign_out_keeps_its_reason_and_the_next_user_starts_afresh(open_tab, store):
    """Several requests get 401 at once. The next user does not land on the page of the previous one."""
    tab = open_tab(store.url).sign_in(store.tokens["ops"])
    tab.go("locks")
    tab.shows("Leases")
    expired = {"status": 401, "code": "unauthorized", "detail": "the token expired at noon", "retryable": False}
    tab.page.route("**/v1/**", lambda route: route.fulfill(status=401, json=expired))
    tab.shows("Sign in")
    late_request = "import('./lib/api.js').then(({ get }) => get('/v1/status', {})).catch((error) => error.status)"
    assert tab.page.evaluate(late_request) == 401
    tab.shows("the token expired at noon")
    tab.page.unroute_all()
    tab.sign_in(store.tokens["red"])
    expect(tab.page.get_by_role("heading", level=1)).to_have_text("Cluster")
