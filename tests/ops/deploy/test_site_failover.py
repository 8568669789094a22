"""A take-over that is interrupted, repeated or run from another copy of the folder, on hosts in memory."""

from __future__ import annotations

import json
import re
import shutil
import time
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from raftkv_core.errors import ConfigError
from raftkv_ops.deploy import rollout, site_failover
from raftkv_ops.deploy.host import Host
from raftkv_ops.deploy.rollout import CommandFailed
from raftkv_ops.deploy.ssh import Ssh
from raftkv_ops.init.cluster_directory import Cluster
from raftkv_ops.init.existing_cluster import zone_of
from raftkv_ops.init.staged_files import Draft
from tests.ops.init.folders import init
from tests.support.admin_env import read_admin_env

pytestmark = pytest.mark.sidecar

WEST = ("node2", "node3", "node4")


class Sites:
    """node1 on kv1 was the voter. Of its observers on kv2 to kv4, node3 has the newest data."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.unreachable = {"kv1"}
        self.running = {*WEST}
        self.unreadable: set[str] = set()
        self.recovered: list[str] = []
        self.records: dict[str, bytes] = {}

    def take_over(self, folder: Path | None = None, *, yes: bool = True) -> None:
        site_failover.take_over(Cluster.read(folder or self.folder), "west", "", dry_run=False, yes=yes)

    def is_finished(self, folder: Path | None = None) -> bool:
        cluster = Cluster.read(folder or self.folder)
        has_new_nodes = cluster.current == {"node3": "kv3", "node5": "kv2", "node6": "kv4"}
        return has_new_nodes and cluster.choices.observers == [] and self.recovered == ["node3"]

    def lock(self, ssh: Ssh) -> None:
        if ssh._host in self.unreachable:
            raise CommandFailed("no route to host")

    def read_status(self, host: Host) -> bytes:
        if host.id not in self.running:
            raise CommandFailed("no node runs")
        is_new = host.id in self.recovered
        roles = {host.id: "leader"} if is_new else {"node1": None} | dict.fromkeys(WEST, "observer")
        status = {
            **{"node_id": host.id, "revision": 1_234, "applied_index": 1, "behind_s": 9, "reasons": []},
            **{"history_id": "new" if is_new else "old", "succeeds": "old" * is_new},
            **{"ready": is_new, "leader": host.id if is_new else None},
            "members": [{"node_id": each, "role": role, "reachable": bool(role)} for each, role in roles.items()],
        }
        return json.dumps(status).encode()

    def control(self, host: Host, verb: str) -> None:
        (self.running.add if verb == "start" else self.running.discard)(host.id)

    def recover(self, host: Host, *options: str) -> bytes:
        assert host.id not in self.running
        if host.id in self.unreadable:
            raise CommandFailed("Input/output error")
        found = {"node_id": host.id, "history_id": "new" if host.id in self.recovered else "old", "revision": 1_234}
        if "--force-new-cluster" in options:
            self.recovered.append(host.id)
        return json.dumps(found | {"log_term": 1, "log_index": 9 if host.id == "node3" else 8}).encode()


@pytest.fixture
def sites(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Sites:
    made = Sites(tmp_path / "folder")
    init(made.folder, "--hosts", "kv1", "--etcd")
    for host in ("kv2", "kv3", "kv4"):
        init(made.folder, "--add", host, "--observer", "--zone", "west")
    methods: dict[tuple[type, str], Any] = {
        (Ssh, "lock"): lambda ssh: made.lock(ssh),  # noqa: PLW0108 - a bound method would not get the instance
        (Ssh, "run"): lambda ssh, _script: made.records.get(ssh._host, b""),
        (Host, "inspect"): lambda host, _data_dir: host.refresh_status(),
        (Host, "write"): lambda host, _file, content: made.records.update({host.place: content}),
        **{
            (Host, name): lambda *arguments, name=name: getattr(made, name)(*arguments)
            for name in ("read_status", "control", "recover")
        },
    }
    for (owner, name), method in methods.items():
        monkeypatch.setattr(owner, name, method)
    monkeypatch.setattr(site_failover, "retire", Mock())
    monkeypatch.setattr(rollout, "PATIENCE_S", 1)
    return made


@pytest.mark.parametrize("step", ["_record_choice", "_rewrite_folder", "_recover", "wait_until"])
@pytest.mark.parametrize("is_forgotten", [False, True], ids=["old site in the folder", "old site removed"])
@pytest.mark.long
def test_interrupted_failover_can_be_resumed(sites: Sites, step: str, is_forgotten: bool) -> None:
    """The same command finishes the failover, and only one node is recovered."""
    if is_forgotten:
        init(sites.folder, "--remove", "kv1")
    with pytest.MonkeyPatch.context() as patched, pytest.raises(KeyboardInterrupt):  # noqa: PT012
        patched.setattr(site_failover, step, Mock(side_effect=KeyboardInterrupt))
        sites.take_over()
    sites.take_over()
    assert sites.is_finished()


def test_another_admin_can_resume_an_interrupted_failover(sites: Sites, tmp_path: Path) -> None:
    """The first admin's changes to the folder are lost, and the recovered node leads already."""
    shutil.copytree(sites.folder, other := tmp_path / "other")
    sites.take_over()
    sites.take_over(other)
    assert sites.is_finished(other)


@pytest.mark.long
def test_a_stopped_node_is_not_recovered_twice(sites: Sites, tmp_path: Path) -> None:
    """The zone has one host, so no other node still has the old epoch. The repeat uses a folder from before."""
    init(sites.folder, "--remove", "kv2")
    init(sites.folder, "--remove", "kv4")
    shutil.copytree(sites.folder, other := tmp_path / "other")
    sites.take_over()
    sites.running.clear()
    sites.take_over(other)
    assert (sites.recovered, sites.records, sites.running) == (["node3"], {"kv3": b"old node3\n"}, {"node3"})


@pytest.mark.long
def test_previously_recovered_node_is_recovered_again_in_a_new_failover(sites: Sites) -> None:
    """The zone's only node was recovered once, and has been an observer again since."""
    init(sites.folder, "--remove", "kv2")
    init(sites.folder, "--remove", "kv4")
    sites.records, sites.running = {"kv3": b"older node3"}, set()
    sites.take_over()
    assert (sites.recovered, sites.records) == (["node3"], {"kv3": b"old node3\n"})


@pytest.mark.long
def test_failover_recovers_no_second_node_if_hosts_disagree_on_the_chosen_node(sites: Sites) -> None:
    """The first run recorded node2 on one host. The second did not reach that host, and recovered node3."""
    sites.records = {"kv2": b"old node2", "kv3": b"old node3", "kv4": b"old node3"}
    sites.recovered, sites.running = ["node3"], set()
    sites.unreachable.add("kv3")
    with pytest.raises(ConfigError, match="chose node3,"):
        sites.take_over()
    sites.unreadable = {"node2"}
    with pytest.raises(ConfigError, match="chose node2 and node3"):
        sites.take_over()
    sites.unreachable.remove("kv3")
    sites.take_over()
    assert sites.is_finished()


@pytest.mark.long
def test_new_failover_ignores_the_record_of_a_completed_failover(sites: Sites) -> None:
    """The zone took over once, and has given the votes back since."""
    sites.records = dict.fromkeys(("kv2", "kv3", "kv4"), b"older node2")
    init(sites.folder, "--remove", "kv1")
    sites.take_over()
    assert sites.is_finished()


@pytest.mark.long
def test_failover_recovers_the_newest_log_rather_than_an_aborted_runs_choice(sites: Sites) -> None:
    """A run chose node2 and was interrupted. The voters returned, and node3 is ahead at the next disaster."""
    sites.records = dict.fromkeys(("kv2", "kv3", "kv4"), b"old node2")
    sites.take_over()
    assert sites.is_finished()


@pytest.mark.long
def test_resumed_failover_aborts_if_another_admin_chose_a_different_node(sites: Sites) -> None:
    """The first run stopped before the recovery. Another admin then chose node2, and may have recovered it."""
    with pytest.MonkeyPatch.context() as patched, pytest.raises(KeyboardInterrupt):  # noqa: PT012
        patched.setattr(site_failover, "_recover", Mock(side_effect=KeyboardInterrupt))
        sites.take_over()
    sites.records |= dict.fromkeys(("kv2", "kv4"), b"old node2")
    with pytest.raises(ConfigError, match="chose node2"):
        sites.take_over()
    assert sites.recovered == []


@pytest.mark.parametrize("running", [{"node3"}, set()], ids=["restarted", "still stopped"])
@pytest.mark.long
def test_resumed_failover_aborts_if_the_chosen_node_has_a_leader_again(
    sites: Sites, monkeypatch: pytest.MonkeyPatch, running: set[str]
) -> None:
    """The run ended before the recovery. The old site has returned since, and the chosen node follows it."""
    with pytest.MonkeyPatch.context() as patched, pytest.raises(KeyboardInterrupt):  # noqa: PT012
        patched.setattr(site_failover, "_recover", Mock(side_effect=KeyboardInterrupt))
        sites.take_over()
    sites.running |= running
    read = sites.read_status
    monkeypatch.setattr(
        sites, "read_status", lambda host: read(host).replace(b'"leader": null', b'"leader": "node1"')
    )
    with pytest.raises(ConfigError, match="a majority of the voters answers"):
        sites.take_over()
    assert sites.recovered == []


def test_empty_zone_name_is_rejected(sites: Sites) -> None:
    """A script's unset variable must not choose the hosts that have no zone."""
    sites.unreachable.clear()
    with pytest.raises(ConfigError, match="the zones are: west"):
        site_failover.take_over(Cluster.read(sites.folder), "", "", dry_run=True, yes=True)


@pytest.mark.long
def test_ssh_timeouts_do_not_skew_the_reported_last_write_time(
    sites: Sites, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """The observers are 9 s behind at 00:01:00, and ssh gives up on the voter's host 20 s later."""
    clock = Mock(wraps=time, **{"time.return_value": 60})

    def lock(ssh: Ssh) -> None:
        clock.time.return_value = 80
        sites.lock(ssh)

    monkeypatch.setattr(site_failover, "time", clock)
    monkeypatch.setattr(Ssh, "lock", lock)
    sites.take_over()
    assert "acknowledged before 1970-01-01 00:00:51 UTC" in capsys.readouterr().out


@pytest.mark.long
def test_admin_env_points_to_the_new_site_after_a_failover(sites: Sites) -> None:
    """After a take-over, neither `raftkv` nor `etcdctl` writes to the old site."""

    def hosts(name: str) -> list[str]:
        return sorted(re.findall(r"kv\d", read_admin_env(sites.folder)[name]))

    assert hosts("RAFTKV_URL") == hosts("ETCDCTL_ENDPOINTS") == ["kv1", "kv2", "kv3", "kv4"]
    sites.take_over()
    assert hosts("RAFTKV_URL") == hosts("ETCDCTL_ENDPOINTS") == ["kv2", "kv3", "kv4"]


@pytest.mark.long
def test_node_added_after_a_failover_has_no_zone_by_default(sites: Sites) -> None:
    """All nodes are in one zone after a take-over, but the next may stand elsewhere."""
    sites.take_over()
    init(sites.folder, "--update")
    init(sites.folder, "--add", "kv5")
    assert zone_of(Draft(Cluster.read(sites.folder)), "node7") == ""


@pytest.mark.long
def test_broken_host_at_the_old_site_does_not_block_a_failover(sites: Sites, monkeypatch: pytest.MonkeyPatch) -> None:
    """It takes the lock, but its files cannot be read."""

    def inspect(host: Host, _data_dir: str) -> None:
        if host.id == "node1":
            raise CommandFailed("Input/output error")
        host.refresh_status()

    sites.unreachable.clear()
    monkeypatch.setattr(Host, "inspect", inspect)
    sites.take_over()
    assert sites.is_finished()


def test_take_over_aborts_if_voters_return_during_confirmation(sites: Sites, monkeypatch: pytest.MonkeyPatch) -> None:
    """No node is stopped."""
    sites.unreachable.clear()
    monkeypatch.setattr(site_failover, "confirm_by_name", lambda _name, yes: sites.running.add("node1"))
    with pytest.raises(ConfigError, match="a majority of the voters answers"):
        sites.take_over()
    assert sites.running == {"node1", *WEST}


@pytest.mark.long
def test_repeated_take_over_asks_for_confirmation_again(sites: Sites, capsys: pytest.CaptureFixture[str]) -> None:
    """The old site may be back by then. The deployment that follows asks nothing, not even before an outage."""
    sites.take_over()
    with pytest.raises(ConfigError, match="no terminal"):
        sites.take_over(yes=False)
    assert capsys.readouterr().out.count("Make sure that it is down") == 2


@pytest.mark.long
def test_revision_is_printed_without_thousands_separators(sites: Sites, capsys: pytest.CaptureFixture[str]) -> None:
    """The printed revision has no commas."""
    sites.take_over()
    assert capsys.readouterr().out.count("up to revision 1234") == 2


@pytest.mark.long
def test_stopped_nodes_are_not_recovered_while_the_voters_run(sites: Sites, monkeypatch: pytest.MonkeyPatch) -> None:
    """A run stopped the nodes and was interrupted. The old site is back, but the folder has forgotten it."""
    init(sites.folder, "--remove", "kv1")
    sites.running.clear()
    read = sites.read_status
    monkeypatch.setattr(
        sites, "read_status", lambda host: read(host).replace(b'"leader": null', b'"leader": "node1"')
    )
    with pytest.raises(ConfigError, match="a majority of the voters answers"):
        sites.take_over()
    assert (sites.recovered, sites.records) == ([], {})
