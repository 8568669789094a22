"""The page Cluster, and every page while nodes are lost, in a browser."""

from __future__ import annotations

import random
import re
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

from plugins.console.tests.driving import IN_A_BROWSER, Store, Tab, expect
from raftkv_client.health import Survey, report
from raftkv_core.values import Finding
from raftkv_testing.local_cluster import LocalCluster

pytestmark = IN_A_BROWSER


@contextmanager
def writing(cluster: LocalCluster) -> Iterator[None]:
    """Keep the graphs busy."""
    done, dice = threading.Event(), random.Random(1)

    def write() -> None:
        while not done.wait(dice.uniform(0, 0.02)):
            cluster.client.put(f"orders/{dice.randrange(5_000)}", "paid")

    thread = threading.Thread(target=write)
    thread.start()
    try:
        yield
    finally:
        done.set()
        thread.join()


@contextmanager
def serving(folder: Path) -> Iterator[str]:
    """Serve a folder as another site, and yield its URL."""
    with ThreadingHTTPServer(("127.0.0.1", 0), partial(SimpleHTTPRequestHandler, directory=folder)) as server:
        threading.Thread(target=server.serve_forever).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}/"
        finally:
            server.shutdown()


def test_overview_shows_a_healthy_cluster(open_tab: Callable[[str], Tab], cluster: LocalCluster) -> None:
    """A browser at `/` arrives here without a token. The README has this picture."""
    tab = open_tab(cluster.nodes[0].url)
    assert tab.page.url == f"{tab.url}/console/"
    tab.shows("3 of 3 members up")
    expect(tab.row("leader")).to_have_count(1)
    expect(tab.row("node2")).to_contain_text(re.compile(r"entr.+ used .+ free\d+\.\d+\.\d+"))
    with writing(cluster):
        writes, delay = (tab.main.locator(".graph", has_text=title) for title in ("a second", "Write latency"))
        expect(writes).to_contain_text(re.compile(r"peak [1-9]"))
        expect(writes.locator(".curve")).to_have_attribute("d", re.compile(r"^M0,"))  # it fills its width
        expect(delay).to_contain_text(re.compile(r"\dms"))
        tab.inspect("cluster")


def test_suggested_backup_command_contains_the_management_url(tab: Tab, store: Store) -> None:
    """Another address may be typed."""
    tab.shows(f"--url http://127.0.0.1:{store.node.management_port} --token-file")
    tab.field("Management listener of any node").fill("https://kv1:6000")
    tab.main.get_by_role("button", name="Copy raftkv backup").click()
    files = "--token-file admin.token --ca-file ca.pem"
    assert tab.clipboard() == f'raftkv backup "$(date +%F).backup" --url https://kv1:6000 {files}'


def test_overview_shows_node_warnings_and_snapshot_transfer_progress(tab: Tab, store: Store) -> None:
    """The node's own answer gets a finding and copies, which would take a large, slow cluster to bring about."""
    cluster = store.ask("GET", "/v1/cluster?statuses=true").json()
    status = cluster["statuses"]["node1"]
    status["findings"] = [Finding("crashes", "warning", "a <worker> crashed", "Read its log", "journalctl")._asdict()]
    status["figures"]["services"] = {"backup": {"unsaved_s": 420.5, "full_age_s": 900}}
    copy = {"done_bytes": 300 << 20, "total_bytes": 1 << 30, "rate_bytes": 5 << 20, "left_s": 145, "lacking_bytes": 0}
    cluster = report(Survey("node1", {"node1": status}, store.ask("GET", "/v1/members").json()["members"]))
    for name, changed in (("node2", {}), ("node3", {"lacking_bytes": 200 << 20})):
        cluster["members"].append(
            cluster["members"][0] | {"node_id": name, "role": "learner", "copy": copy | changed}
        )
    tab.page.route("**/v1/cluster", lambda route: route.fulfill(json=cluster))
    tab.shows("node1: a <worker> crashed", "Read its log.", "journalctl", "7 min behind")
    expect(tab.row("node2")).to_contain_text("300 MiB of 1 GiB, 5 MiB/s, 2 min left")
    expect(tab.row("node3")).to_contain_text("no space for a snapshot: 200 MiB missing")
    tab.inspect("copy")


def test_console_is_isolated_from_stored_pages_and_other_origins(
    browser: Any, cluster: LocalCluster, tmp_path: Path
) -> None:
    """A stored page runs no script and has no share in the console's storage. Another origin cannot frame it."""
    url = cluster.nodes[0].url
    cluster.client.put("page", "<title>still</title><script>document.title='run'</script>", content_type="text/html")
    with browser.new_context() as context:
        page = context.new_page()
        page.goto(f"{url}/v1/kv/page")
        assert (page.title(), page.evaluate("origin")) == ("still", "null")
        (tmp_path / "index.html").write_text(f'<iframe src="{url}/console/"></iframe>')
        with serving(tmp_path) as other, page.expect_event("requestfailed") as failed:
            page.goto(other)
        assert (failed.value.url, failed.value.failure) == (f"{url}/console/", "net::ERR_BLOCKED_BY_RESPONSE")


def test_overview_reports_lost_nodes_and_recovers(open_tab: Callable[[str], Tab], cluster: LocalCluster) -> None:
    """Another node's loss is a finding. If the console's own is lost, it says that the page is old, and recovers."""
    own, _, other = cluster.nodes
    tab = open_tab(own.url)
    banner = tab.page.locator("#banner")
    other.kill()
    expect(tab.row("node3")).to_contain_text("unreachable")
    tab.shows("2 of 3 members up", "node3 is unavailable")
    tab.shows("Only if that member or its data cannot be brought back")
    tab.inspect("member-away")
    tab.main.get_by_role("button", name="Copy raftkv members").click()
    assert tab.clipboard() == "raftkv members replace node3 NEW_ID"
    other.start()
    tab.shows("3 of 3 members up")
    expect(banner).to_be_empty()
    own.kill()
    expect(banner).to_contain_text(re.compile("may be stale.*node1 does not respond"))
    expect(tab.main.get_by_text("Last known")).to_be_visible()
    tab.inspect("node-away")
    tab.page.get_by_role("link", name="Keys").click()
    tab.shows("No response")
    own.start()
    expect(banner).to_be_empty()
    expect(tab.main.get_by_role("table").or_(tab.main.get_by_text("No keys yet"))).to_be_visible()


def test_user_with_backup_permission_sees_the_backup_command(open_tab: Callable[[str], Tab], store: Store) -> None:
    """Only admins learn the management listener's address, so this user types it."""
    store.add_name("archive", backup=True)
    tab = open_tab(store.url).sign_in(store.tokens["archive"])
    tab.shows("--url URL --token-file backup.token")
    tab.field("Management listener of any node").fill("http://kv1:6000")
    tab.shows("--url http://kv1:6000 --token-file backup.token")
