"""Real nodes on this storage engine, with the consensus engine that tox.ini names in CONSENSUS."""

import os
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from raftkv_testing.deployment import Deployment

CONSENSUS = os.environ.get("CONSENSUS", "solo")


@pytest.fixture
def nodes(tmp_path: Path) -> Iterator[list[Deployment]]:
    names = ["node1"] if CONSENSUS == "solo" else ["node1", "node2", "node3"]
    nodes = [Deployment(tmp_path / name, node_id=name, storage="sqlite", consensus=CONSENSUS) for name in names]
    members = "".join(f'{node.node_id} = "{node.raft}"\n' for node in nodes)
    with ExitStack() as stack:
        for node in nodes:
            node.config.write_text(f"{node.config.read_text()}[cluster.members]\n{members}")
            stack.callback(node.clean_up)
        yield nodes


def start(nodes: list[Deployment]) -> None:
    for node in nodes:
        node.start(wait=False)
    for node in nodes:
        node.wait_ready(600)  # enough to build the sidecar


def test_write_survives_a_crash_of_all_nodes(nodes: list[Deployment]) -> None:
    """Every node has an acknowledged write after a graceful restart, and after kill -9."""
    start(nodes)
    for value, shut_down in ((b"first", Deployment.stop), (b"second", Deployment.kill_all)):
        assert nodes[0].served("PUT", "/v1/kv/greeting", value).status == 204
        for node in nodes:
            shut_down(node)
        start(nodes)
        for node in nodes:
            assert node.served("GET", "/v1/kv/greeting").body == value
            assert (node.status()["storage"], node.status()["consensus"]) == ("sqlite", CONSENSUS)
