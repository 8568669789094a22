"""A running copy of a cluster made members of an old release refuse to start, and `forget-witness` undoes that."""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from raftkv_testing.deployment import wait_for
from tests.released.old_cluster import make_old_cluster
from tests.support.cluster import PATIENCE_S, ClusterNode, Nodes, start_all
from tests.support.commands import raftkv

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]


def stop(*nodes: ClusterNode) -> None:
    for node in nodes:
        assert node.stop() == 0, node.output()


def awaits_witness(node: ClusterNode) -> bool:
    return '"awaits_witness"' in raftkv("doctor", "--json", "--url", f"http://127.0.0.1:{node.port}").stdout


@pytest.fixture(params=["pysyncobj", "sidecar"])
def nodes(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Nodes]:
    with closing(Nodes(tmp_path, request.param)) as made:
        yield made


def test_forget_witness_restores_a_node_that_an_old_release_blocked_for_lost_entries(nodes: Nodes) -> None:
    """The command needs a confirmation and is audited. The node votes once it has met the real members."""
    one, two, three = make_old_cluster(nodes, refused=["node2", "node3"])
    unconfirmed = raftkv("forget-witness", "--config", two.config)
    assert (unconfirmed.returncode, "Pass --yes" in unconfirmed.stderr) == (2, True), unconfirmed.stderr
    two.start(wait=False)
    assert two.ended() == 3
    assert "raftkv forget-witness" in two.output()
    for node, said in ((two, "all other members"), (three, "all other members"), (two, "nothing was changed")):
        done = raftkv("forget-witness", "--config", node.config, "--yes")
        assert (done.returncode, said in done.stdout) == (0, True), done.stderr
    events = map(json.loads, (two.folder / "audit").read_text().splitlines())
    (event,) = (each for each in events if each["event"] == "forget_witness")
    assert "node2 lacks committed entry" in event["reason"]

    two.start(wait=False)
    three.start(wait=False)
    wait_for(lambda: awaits_witness(two), "the finding", PATIENCE_S)
    start_all(one)
    three.wait_ready(PATIENCE_S)
    assert [node.get("key") for node in (one, two, three)] == [b"real"] * 3
    wait_for(lambda: not awaits_witness(two), "the end of the finding", PATIENCE_S)
    stop(one, two)
    start_all(two)
    two.put("later", b"real")


def test_forget_witness_works_after_the_store_was_moved_aside_as_corrupt(nodes: Nodes) -> None:
    """The refusal keeps the node from its repair, which follows the command."""
    one, two, three = make_old_cluster(nodes, refused=["node2"])
    (two.data / "storage").rename(two.data / "damaged")
    done = raftkv("forget-witness", "--config", two.config, "--yes")
    assert (done.returncode, "forgotten" in done.stdout) == (0, True), done.stderr
    start_all(one, three, two)
    assert two.get("key") == b"real"
