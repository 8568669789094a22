"""Real nodes without a vote, and a cluster that is recovered from one."""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from urllib.request import urlopen

import pytest

from raftkv_client import Client, Unavailable
from raftkv_testing.deployment import wait_for
from tests.support.cluster import PATIENCE_S, ClusterNode, Nodes
from tests.support.commands import raftkv

pytestmark = [pytest.mark.sidecar, pytest.mark.timeout(600)]


@pytest.fixture
def nodes(tmp_path: Path) -> Iterator[Nodes]:
    with closing(Nodes(tmp_path, "sidecar")) as made:
        yield made


def join_observer(nodes: Nodes, node_id: str, member: ClusterNode) -> ClusterNode:
    (node,) = nodes.make(node_id)
    node.configure(join=member.management, options={"node.join_as_observer": True})
    node.start(wait=False)
    node.wait_for_output("this node is a member now")
    node.wait_ready(PATIENCE_S)
    return node


def url(node: ClusterNode) -> str:
    return f"http://127.0.0.1:{node.port}"


def members(node: ClusterNode, *words: str):
    return raftkv("members", *words, "--url", f"http://{node.management}")


def wait_for_observers(node: ClusterNode, *node_ids: str) -> None:
    def listed() -> set[str]:
        return {node_id for node_id, each in node.members().items() if each["role"] == "observer"}

    wait_for(lambda: listed() == {*node_ids}, f"the observers {node_ids}", PATIENCE_S)


def checks(*nodes: ClusterNode) -> set[tuple[str, str]]:
    found = json.loads(raftkv("doctor", "--json", "--url", ",".join(map(url, nodes))).stdout)
    return {(each["check"], each["severity"]) for each in found["findings"]}


def test_voter_keeps_serving_without_its_observer(nodes: Nodes) -> None:
    """The observer takes every request. Without it the voter goes on, and neither its alarms nor alerts change."""
    (voter,) = nodes.start_cluster("a")
    observer = join_observer(nodes, "b", voter)
    observer.put("key", b"1")
    assert observer.get("key") == b"1"
    wait_for(lambda: observer.status()["role"] == "observer", "its role", PATIENCE_S)
    assert b"raftkv_node_member_reachable" not in observer.request("GET", "/metrics").body
    assert "last voter" in members(observer, "demote", "a").stderr
    assert "not a voting member" in members(voter, "transfer", "b").stderr
    assert "promote or remove b" in raftkv("seal", "--config", voter.config, "--yes").stderr
    observer.kill_all()
    voter.put("key", b"2")
    wait_for(lambda: ("observer_away", "warning") in checks(voter), "the doctor", PATIENCE_S)
    assert not {"quorum", "member_away", "joining"} & {check for check, _severity in checks(voter)}
    assert not voter.status()["alarms"]
    metrics = voter.request("GET", "/metrics").body.decode()
    assert 'raftkv_node_observer_reachable{member="b"} 0' in metrics
    assert 'raftkv_node_member_reachable{member="b"}' not in metrics


@pytest.mark.long
def test_voters_and_observers_swap_roles_without_data_loss(nodes: Nodes) -> None:
    """A lock is kept. Neither a restart nor a second join changes a role, and a replacement inherits it."""
    (first,) = nodes.start_cluster("a")
    second = join_observer(nodes, "b", first)
    with Client([url(first), url(second)], timeout=PATIENCE_S) as db, db.lock("job", ttl=PATIENCE_S):
        assert members(first, "promote", "b").returncode == members(first, "demote", "a").returncode == 0
        wait_for_observers(first, "a")
        join = f"http://{first.management}/join?observerID=b&peerAddress={second.raft}"
        with urlopen(join, timeout=PATIENCE_S) as joined:
            assert (joined.status, second.members()["b"]["role"]) == (200, "leader")
        for node in (first, second):
            node.stop()
            node.start(wait=False)
        first.wait_ready(PATIENCE_S)
        assert members(second, "add", "a", first.raft).returncode == 0
        wait_for_observers(second, "a")
        assert b"job" in second.served("GET", "/v1/locks").body
    (third,) = nodes.make("c")
    third.configure()
    third.start(wait=False)
    assert members(second, "replace", "a", "c", third.raft).returncode == 0
    wait_for_observers(second, "c")
    assert second.members().keys() == {"b", "c"}


@pytest.mark.long
def test_client_refuses_the_old_cluster_after_a_site_failover(nodes: Nodes) -> None:
    """Both clusters run side by side. Only a client that has met the new one refuses the old one."""
    (old,) = nodes.start_cluster("a")
    new = join_observer(nodes, "b", old)
    new.put("key", b"1")
    epoch = old.status()["history_id"]
    old.kill_all()
    new.stop()
    assert json.loads(raftkv("recover", "--config", new.config, "--json").stdout)["history_id"] == epoch
    assert raftkv("recover", "--config", new.config, "--force-new-cluster", "--yes").returncode == 0
    new.start()
    old.start()
    old.put("key", b"old")
    wait_for(lambda: new.request("GET", "/livez").headers.get("raftkv-succeeds") == epoch, "the header", PATIENCE_S)
    assert ("superseded", "critical") in checks(old, new)
    with Client([url(new), url(old)], timeout=PATIENCE_S) as db, Client(url(old), timeout=PATIENCE_S) as unaware:
        assert (db.get("key").value, unaware.get("key").value) == (b"1", b"old")
        new.stop()
        with pytest.raises(Unavailable):
            db.put("key", b"lost", timeout=2)
        assert unaware.get("key").value == b"old"
    refused = old.request("GET", "/v1/kv/key", headers={"raftkv-refused-epochs": epoch})
    assert (refused.status, refused.json()["code"]) == (503, "superseded")


@pytest.mark.long
def test_engine_without_observer_support_refuses_them(tmp_path: Path) -> None:
    """Nothing is added as a voter instead."""
    with closing(Nodes(tmp_path, "pysyncobj")) as nodes:
        (node,) = nodes.start_cluster("a")
        assert "has no observers" in members(node, "add", "b", "127.0.0.1:1", "--observer").stderr
        assert node.members().keys() == {"a"}
