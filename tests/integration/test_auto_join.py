"""Real nodes with `node.auto_join`, whose files differ only in their addresses."""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
from raftkv_backup.cli_operations import make_key

from raftkv_testing.deployment import wait_for
from tests.support.cluster import PATIENCE_S, ClusterNode, Nodes, start_all
from tests.support.commands import raftkv, said_here
from tests.support.options import section, set_options

pytestmark = pytest.mark.timeout(600)

ENGINES = ["pysyncobj", "sidecar"]


@pytest.fixture
def three(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[list[ClusterNode]]:
    """Nodes that have not been started. Each asks itself too."""
    (secret := tmp_path / "secret").write_text("a secret of the whole cluster\n")
    with closing(Nodes(tmp_path, getattr(request, "param", "pysyncobj"))) as nodes:
        made = nodes.make("a", "b", "c")
        for node in made:
            options = {
                "node.id": None,
                "node.auto_join": True,
                "cluster.secret_file": secret,
                "security.audit_file": node.folder / "audit",
            }
            node.configure(join=", ".join(each.management for each in made), options=options)
        yield made


def begin(node: ClusterNode, *options: str):
    return raftkv("begin", "--config", node.config, "--yes", *options)


def lose(*nodes: ClusterNode) -> None:
    for node in nodes:
        node.kill_all()
        node.lose_disk()


def start_waiting(*nodes: ClusterNode) -> None:
    for node in nodes:
        node.log.write_text("")
        node.start(wait=False)
    for node in nodes:
        node.wait_for_output("`raftkv begin` on one node")
        wait_for(node.ready_status, "its listener", PATIENCE_S)


def check_members(*nodes: ClusterNode) -> None:
    wanted = {node.status()["node_id"]: node.raft for node in nodes}
    assert {node_id: each["address"] for node_id, each in nodes[0].members().items()} == wanted


def audited(nodes: list[ClusterNode], event: str) -> set[str]:
    lines = [json.loads(line) for node in nodes for line in (node.folder / "audit").read_text().splitlines()]
    return {each["member"] for each in lines if each["event"] == event and each["outcome"] == "done"}


@pytest.mark.parametrize("three", [ENGINES[0], pytest.param("sidecar", marks=pytest.mark.long)], indirect=True)
@pytest.mark.long
def test_node_with_a_lost_disk_rejoins_under_a_new_id(three: list[ClusterNode]) -> None:
    """Nodes wait for `raftkv begin`. After that, even the first node rejoins by itself."""
    first, *others = three
    start_waiting(first)
    assert begin(first).returncode == 0
    start_all(*three)
    first.put("kept", b"1")
    old = first.status()["node_id"]
    lose(first)
    start_all(first)
    check_members(*three)
    assert first.get("kept") == b"1"
    wait_for(lambda: audited(three, "remove_member") == {old}, "the audit log")
    assert first.status()["node_id"] in audited(others, "add_member") - {old}


@pytest.mark.long
@pytest.mark.parametrize("three", ENGINES, indirect=True)
def test_empty_nodes_wait_for_manual_recovery_after_quorum_loss(three: list[ClusterNode]) -> None:
    """Empty nodes neither join the survivor nor bootstrap beside it, until it has been recovered."""
    survivor, *lost = three
    assert begin(survivor).returncode == 0
    start_all(*three)
    survivor.put("kept", b"1")
    members = survivor.members().keys()
    lose(*lost)
    # A leader that has not noticed the loss yet would begin to add an empty node, although it cannot commit that.
    wait_for(lambda: survivor.status()["role"] != "leader", "the survivor to step down", PATIENCE_S)
    start_waiting(*lost)
    lost[0].wait_for_output("A change needs a majority")
    assert survivor.members().keys() == members
    assert "a member of a cluster answers" in begin(lost[0]).stderr
    assert "already belongs to a cluster" in begin(survivor).stderr
    survivor.stop()
    assert raftkv("recover", "--config", survivor.config, "--force-new-cluster", "--yes").returncode == 0
    start_all(*three)
    check_members(*three)
    assert lost[1].get("kept") == b"1"


@pytest.mark.long
@pytest.mark.parametrize("three", ENGINES, indirect=True)
def test_restore_on_one_node_rebuilds_the_cluster_after_total_loss(three: list[ClusterNode], tmp_path: Path) -> None:
    """The restored node has already waited, and needs no `begin`; a restart does not repeat the restore."""
    assert begin(three[0]).returncode == 0
    start_all(three[0])
    three[0].put("kept", b"1")
    assert raftkv("backup", file := tmp_path / "backup", "--config", three[0].config).returncode == 0
    lose(three[0])
    start_waiting(*three)
    three[1].stop()
    assert "it bootstraps the cluster" in raftkv("restore", file, "--config", three[1].config).stdout
    start_all(*three)
    check_members(*three)
    three[0].put("later", b"2")
    three[1].stop()
    assert "holds data" in raftkv("restore", file, "--config", three[1].config).stderr
    start_all(three[1])
    assert (three[1].get("kept"), three[1].get("later")) == (b"1", b"2")


@pytest.mark.long
@pytest.mark.parametrize("three", ENGINES, indirect=True)
def test_node_cannot_replace_a_live_member_or_join_with_the_wrong_secret(
    three: list[ClusterNode], tmp_path: Path
) -> None:
    """Neither a node that claims a living member's address nor one with another secret changes the members."""
    first, second, third = three
    assert begin(first).returncode == 0
    start_all(*three)
    members = first.members().keys()
    claim = f"/join?peerID=other&peerAddress={second.raft}&replace=true"
    assert first.request("GET", claim, port=first.management_port).status != 200
    lose(third)
    (wrong := tmp_path / "wrong").write_text("the secret of another cluster\n")
    set_options(third, {"cluster.secret_file": wrong})
    third.start(wait=False)
    third.wait_for_output("the secrets differ")
    assert {node_id for node_id, each in first.members().items() if each["role"] != "learner"} == members


@pytest.mark.long
@pytest.mark.parametrize("three", ENGINES, indirect=True)
def test_stopped_node_does_not_bootstrap_a_second_cluster(three: list[ClusterNode], tmp_path: Path) -> None:
    """Another node has begun meanwhile. After `raftkv begin` the stopped one joins it; after a restore it ends."""
    first, told, restored = three
    assert begin(told).returncode == begin(first).returncode == 0
    start_all(first)
    assert raftkv("backup", file := tmp_path / "backup", "--config", first.config).returncode == 0
    assert raftkv("restore", file, "--config", restored.config).returncode == 0
    restored.start(wait=False)
    assert restored.ended()
    assert "will not bootstrap another" in restored.output()
    start_all(told)
    check_members(first, told)


@pytest.mark.long
@pytest.mark.parametrize("three", ENGINES, indirect=True)
def test_restored_node_that_detected_a_live_cluster_does_not_bootstrap_on_restart(
    three: list[ClusterNode], tmp_path: Path
) -> None:
    """The node bootstraps no cluster while the one that it found is down, until its marker is deleted."""
    first, restored, _ = three
    assert begin(first).returncode == 0
    start_all(first)
    assert raftkv("backup", file := tmp_path / "backup", "--config", first.config).returncode == 0
    assert raftkv("restore", file, "--config", restored.config).returncode == 0
    restored.start(wait=False)
    assert restored.ended() == 3
    first.stop()
    restored.start(wait=False)
    assert restored.ended() == 3
    (restored.data / "overtaken").unlink()
    start_all(restored)


@pytest.mark.long
@pytest.mark.parametrize("three", ENGINES, indirect=True)
def test_removed_node_reports_that_its_data_must_be_moved_aside(three: list[ClusterNode]) -> None:
    """The node's status gives that advice, as its id cannot be configured."""
    first, removed, _ = three
    assert begin(first).returncode == 0
    start_all(*three)
    path = f"/v1/members?node_id={removed.status()['node_id']}"
    assert first.request("DELETE", path, port=first.management_port).status == 204
    wait_for(lambda: "Move its data directory aside" in str(removed.status()["reasons"]), "the remedy", PATIENCE_S)


def return_to_old_volume(node: ClusterNode, tmp_path: Path) -> None:
    """Let a node replace itself without its volume, and then start it on that volume."""
    node.stop()
    volume = node.data.rename(tmp_path / "volume")
    start_all(node)
    lose(node)
    volume.rename(node.data)
    node.start(wait=False)


def wait_for_doctor(node: ClusterNode, words: str) -> str:
    """Return the doctor's report once it has these words."""

    def report() -> str:
        said = " ".join(said_here("doctor", "--url", f"http://127.0.0.1:{node.port}").stdout.split())
        return said if words in said else ""

    return wait_for(report, words, PATIENCE_S)


@pytest.mark.long
@pytest.mark.parametrize("three", ENGINES, indirect=True)
def test_reattached_old_volume_is_reported_as_removed(three: list[ClusterNode], tmp_path: Path) -> None:
    """The node has replaced itself without its volume. Back on it, the doctor says so, there and at a member."""
    first, node, _ = three
    assert begin(first).returncode == 0
    start_all(*three)
    return_to_old_volume(node, tmp_path)
    for asked in (node, first):
        report = wait_for_doctor(asked, "was removed")
        assert ("data directory aside" in report, "Start it" in report) == (True, False), report
    assert "the node was removed" in str(node.status()["reasons"])


@pytest.mark.long
@pytest.mark.parametrize("three", ENGINES, indirect=True)
def test_old_volume_is_reported_as_removed_after_all_members_were_replaced(
    three: list[ClusterNode], tmp_path: Path
) -> None:
    """All nodes have replaced themselves. The first old volume is known as removed; and while `join_addr` shows no
    leader, the doctor does not advise emptying the members' volumes."""
    node, *others = three
    assert begin(node).returncode == 0
    start_all(*three)
    node.stop()
    volume = node.data.rename(tmp_path / "volume")
    start_all(node)
    for each in others:
        lose(each)
        start_all(each)
    lose(node)
    volume.rename(node.data)
    node.start(wait=False)
    wait_for_doctor(node, "the node was removed")
    others[0].stop()
    assert "data directory aside" not in wait_for_doctor(node, "keep all volumes")


@pytest.mark.long
@pytest.mark.parametrize("three", ENGINES, indirect=True)
def test_nodes_with_swapped_volumes_rejoin_after_their_addresses_are_updated(
    three: list[ClusterNode], tmp_path: Path
) -> None:
    """Both name the remedy, and `cluster.members` carries it out without a leader."""
    first, one, other = three
    assert begin(first).returncode == 0
    start_all(*three)
    listed = {one.status()["node_id"]: other.raft, other.status()["node_id"]: one.raft}
    for node in (one, other):
        node.stop()
    volume = one.data.rename(tmp_path / "volume")
    other.data.rename(one.data)
    volume.rename(other.data)
    for node in (one, other):
        node.start(wait=False)
        wait_for_doctor(node, "give it its own volume")
    for node in three:
        node.stop()
        set_options(node, {"cluster.members": listed})
    start_all(*three)
    check_members(*three)


@pytest.mark.long
def test_raftkv_begin_is_refused_if_the_backup_target_has_backups_or_is_unreadable(
    three: list[ClusterNode], tmp_path: Path
) -> None:
    """A target that cannot be read, or has an epoch, leaves the directory empty; `--anew` overrules the epoch."""
    node, target = three[0], tmp_path / "target"
    service = section("service.backup", target=target, recipients=[make_key()[1]])
    set_options(node, {"service.use": ["backup"], **service})
    assert "does not exist" in begin(node).stderr
    (target / ("ab" * 16)).mkdir(parents=True)
    assert "backups of an earlier cluster (epoch abababab)" in begin(node).stderr
    assert "was meant for node" in begin(node, "--anew", "--node", "another").stderr
    assert not node.data.exists()
    assert begin(node, "--anew").returncode == 0
    assert (node.data / "beginning").exists()


def test_raftkv_begin_without_a_config_file_suggests_the_config_option() -> None:
    """A waiting node's log shows the command without `--config`."""
    assert "pass the node's config file with --config" in raftkv("begin", "--yes").stderr


@pytest.mark.long
@pytest.mark.sidecar
@pytest.mark.parametrize("three", ["sidecar"], indirect=True)
def test_reattached_old_observer_volume_is_reported_as_removed(three: list[ClusterNode], tmp_path: Path) -> None:
    """The doctor reports the removal once, at the observer and at a voter, and does not warn against restarts."""
    voter, observer, _ = three
    set_options(observer, {"node.join_as_observer": True})
    assert begin(voter).returncode == 0
    start_all(voter, observer)
    return_to_old_volume(observer, tmp_path)
    for asked in (observer, voter):
        report = wait_for_doctor(asked, "data directory aside")
        assert report.count("data directory aside") == 1, report
        assert "Start it" not in report
        assert "Restart no node" not in report
