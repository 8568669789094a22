"""The machines of a cluster are copied for a test, and the copies get new addresses in `cluster.members`."""

from __future__ import annotations

import json
import select
import shutil
import socket
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from raftkv_testing.deployment import wait_for
from tests.support.cluster import PATIENCE_S, ClusterNode, Nodes, start_all
from tests.support.commands import raftkv
from tests.support.old_code import released

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]

Clusters = tuple[list[ClusterNode], list[ClusterNode], tuple[str, ...]]


def stop(*nodes: ClusterNode) -> None:
    for node in nodes:
        assert node.stop() == 0, node.output()


def awaits_witness(node: ClusterNode) -> bool:
    return '"awaits_witness"' in raftkv("doctor", "--json", "--url", f"http://127.0.0.1:{node.port}").stdout


@pytest.fixture(params=["pysyncobj", "sidecar"])
def clusters(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Clusters]:
    """A stopped cluster of release 0.1.5, its stopped copy that has taken writes, and the prefix for that release.
    Fails if the copy has called an address of the original."""
    then = released("0.1.5", tmp_path / "released", request.param)
    with closing(Nodes(tmp_path / "a", request.param)) as real, closing(Nodes(tmp_path / "b", request.param)) as test:
        originals, copies = (each.make("node1", "node2", "node3") for each in (real, test))
        for node in originals:
            audit = {"security.audit_file": node.folder / "audit"}
            node.configure(real.addresses(), bootstrap=node is originals[0], options=audit)
            node.enter = then
        start_all(*originals)
        originals[0].put("key", b"real")
        stop(*originals)
        with ExitStack() as stack:
            listeners = []
            for node, copy in zip(originals, copies, strict=True):
                node.enter = ()
                shutil.copytree(node.data, copy.data, ignore=shutil.ignore_patterns("*.sock"))
                copy.configure(test.addresses())
                address = "127.0.0.1", int(node.raft.rpartition(":")[2])
                listeners.append(stack.enter_context(socket.create_server(address)))
            start_all(*copies)
            moved = raftkv("members", "transfer", "node1", "--url", f"http://{copies[0].management}")
            assert moved.returncode == 0, moved.stderr
            for copy in copies * 20:
                copy.put("key", b"test")
            stop(*reversed(copies))  # the leader last: it records a member's newest entry when that disconnects
            assert select.select(listeners, [], [], 0)[0] == []
        yield originals, copies, then


def test_cloned_node_on_the_previous_release_cannot_stop_the_original_members(clusters: Clusters) -> None:
    """A copy that calls the stored addresses while its original is down is reported, and changes nothing."""
    (one, two, three), (copy, *_), copy_release = clusters
    start_all(two, three)
    copy.enter = copy_release
    copy.start(wait=False)
    wait_for(lambda: "conflicts with" in two.output() + three.output(), "a call of the copy", PATIENCE_S)
    two.put("later", b"real")
    stop(two, three)
    start_all(one, two, three)
    assert [node.get("key") for node in (one, two, three)] == [b"real"] * 3


def test_forget_witness_restores_a_node_that_an_old_release_blocked_for_lost_entries(clusters: Clusters) -> None:
    """The command needs a confirmation and is audited. The node votes once it has met the real members, and release
    0.1.5 still opens its directory."""
    (one, two, three), (copy, *_), then = clusters
    for node in (two, three, copy):
        node.enter = then
    copy.start(wait=False)
    for node in (two, three):
        node.start(wait=False)
        assert node.ended() != 0
    stop(copy)
    two.enter = ()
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


def test_forget_witness_works_after_the_store_was_moved_aside_as_corrupt(clusters: Clusters) -> None:
    """The refusal keeps the node from its repair, which follows the command."""
    (one, two, three), (copy, *_), then = clusters
    two.enter = copy.enter = then
    copy.start(wait=False)
    two.start(wait=False)
    assert two.ended() != 0
    stop(copy)
    two.enter = ()
    (two.data / "storage").rename(two.data / "damaged")
    done = raftkv("forget-witness", "--config", two.config, "--yes")
    assert (done.returncode, "forgotten" in done.stdout) == (0, True), done.stderr
    start_all(one, three, two)
    assert two.get("key") == b"real"
