"""A real node that lost its disk, and was removed and added again under its id."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import pytest

from raftkv_testing.deployment import wait_for
from tests.robustness.engines import ALL
from tests.support.cluster import PATIENCE_S, ClusterNode, Nodes
from tests.support.commands import said_here

pytestmark = pytest.mark.long


def manage(node: ClusterNode, method: str, path: str, done: tuple[int, ...] = (204,)) -> None:
    wait_for(lambda: node.request(method, path, port=node.management_port).status in done, path, PATIENCE_S)


def doctor(node: ClusterNode) -> str:
    return " ".join(said_here("doctor", "--url", f"http://127.0.0.1:{node.port}").stdout.split())


def wait_for_reason(node: ClusterNode, words: str) -> None:
    wait_for(node.ready_status, "its listener", PATIENCE_S)
    wait_for(lambda: words.encode() in node.request("GET", "/readyz?verbose").body, words, PATIENCE_S)


@pytest.mark.parametrize("engine", ALL)
def test_reused_node_id_is_reported_with_a_working_fix(engine: str, tmp_path: Path) -> None:
    """The voter refuses the node. That is explained while the node leads and without a leader; the remedy works."""
    with closing(Nodes(tmp_path, engine)) as nodes:
        first, second, reused, away = nodes.start_cluster("node1", "node2", "node3", "node4")
        away.kill_all()
        manage(first, "DELETE", "/v1/members?node_id=node3&force=true", done=(204, 400))
        reused.kill_all()
        reused.lose_disk()
        reused.configure()
        reused.start(wait=False)
        manage(first, "POST", f"/v1/members?node_id=node3&address={reused.raft}")
        reused.wait_ready(PATIENCE_S)
        reused.put("key", b"new")
        manage(reused, "POST", "/v1/leader?node_id=node3")
        away.start(wait=False)
        wait_for(lambda: "let a third one lead" in doctor(reused), "the remedy", PATIENCE_S)
        assert "Start it" not in doctor(reused)
        for node in (first, second):
            node.kill_all()
        for node in (reused, away):
            wait_for_reason(node, "keep its data")
        wait_for(lambda: "each on its newest volume" in doctor(away), "the hint", PATIENCE_S)
        for node in (first, second):
            node.start(wait=False)
        manage(reused, "POST", "/v1/leader?node_id=node1")
        assert away.get("key") == b"new"
        wait_for(lambda: "another data directory" not in doctor(reused), "the finding's end", PATIENCE_S)
