"""Members, status, alarms and hashes."""

from hashlib import sha256

import pytest
from raftkv_transport_etcd.plugin import EtcdSettings
from raftkv_transport_etcd.services.response_header import id_of

from plugins.transport_etcd.tests.clients import Failed
from raftkv_core.errors import StreamInvalid
from raftkv_core.interfaces.consensus import MemberStatus
from raftkv_core.interfaces.transport import Standing
from raftkv_core.values import Finding
from raftkv_server.fsm.apply import MOVING, SEALED
from raftkv_server.node.storage.backup import read_backup
from raftkv_testing.waiting import wait_for


@pytest.fixture
def three(server):
    async def members():
        roles = {"node1": "leader", "node2": "follower", "node3": "learner"}
        return [MemberStatus(name, f"{name}:8088", role, True, 1, 0) for name, role in roles.items()]

    server.store.members = members


def test_member_list_returns_advertised_client_urls(server, etcd, three):
    """The status names the leader by its id in that list."""
    own = f"http://{server.host.settings.bind}"
    wait_for(lambda: server.store.urls == {"etcd": {"node1": [own]}}, "this node's URL")
    server.store.urls["etcd"]["node2"] = ["http://node2:2379"]
    members = etcd("Cluster/MemberList").members
    assert [(each.name, each.clientURLs, each.isLearner) for each in members] == [
        ("node1", [own], False),
        ("node2", ["http://node2:2379"], False),
        ("node3", [], True),
    ]
    status = etcd("Maintenance/Status")
    assert status.leader == status.header.member_id == members[0].ID
    assert (status.version, status.raftTerm, status.raftIndex, status.raftAppliedIndex) == ("3.6.11", 3, 8, 7)
    assert (status.dbSize, status.dbSizeInUse) == (4, 1)
    assert (status.storageVersion, status.dbSizeQuota, status.HasField("downgradeInfo")) == ("3.6.0", 10, True)


@pytest.mark.parametrize(
    ("check", "severity", "summary", "is_error"),
    [
        ("certificates", "warning", "a certificate expires in ten days", False),
        ("alarm", "warning", "the history fills the disk", False),
        ("digests", "critical", "the data of another member differs", False),
        ("certificates", "critical", "a certificate has expired", True),
        ("disk_space", "critical", "only deletes and locks are accepted", True),
        ("alarm", "warning", SEALED, True),
        ("alarm", "warning", MOVING, True),
    ],
)
def test_status_errors_have_only_what_stops_requests(server, etcd, check, severity, summary, is_error):
    """Tools call a member with any error unhealthy, so early warnings are left out."""
    alarm = Finding(check, severity, summary, "A remedy", listed_in="alarms")
    server.store.facts |= {"findings": [alarm._asdict()], "alarms": [summary]}
    expected = [summary] if is_error else []
    assert etcd("Maintenance/Status").errors == expected

    server.store.facts["reasons"] = ["no leader is known"]
    assert etcd("Maintenance/Status").errors == ["no leader is known", *expected]


@pytest.mark.parametrize(
    ("settings", "url"),
    [
        ({"bind": "[::1]:1"}, "http://[::1]:1"),
        ({"bind": "0.0.0.0:1"}, "http://machine:1"),
        ({"bind": "0.0.0.0:1", "advertise": "other:2"}, "http://other:2"),
    ],
)
def test_advertised_client_url_is_never_a_wildcard_address(monkeypatch, settings, url):
    """Patroni connects to the advertised URL."""
    monkeypatch.setattr("socket.gethostname", lambda: "machine")
    assert EtcdSettings(**settings).client_url == url


def test_cluster_id_changes_when_a_new_epoch_resets_the_raft_term(server, etcd):
    """The cluster id changes when terms start again, because Patroni refuses a lower term from the same cluster."""
    before = etcd("KV/Put", key=b"a").header
    server.store.standing = lambda: Standing(1, b"n" * 16, 0)
    after = etcd("KV/Put", key=b"a").header
    assert (before.raft_term, after.raft_term) == (3, 1)
    assert 0 != before.cluster_id != after.cluster_id


def test_move_leader_transfers_leadership_to_the_given_member(server, etcd, three):
    """An unknown id is refused, and a transfer to the current leader does nothing."""
    etcd("Maintenance/MoveLeader", targetID=id_of("node1"))
    with pytest.raises(Failed, match="9: etcdserver: bad leader transferee"):
        etcd("Maintenance/MoveLeader", targetID=5)
    with pytest.raises(Failed, match="9: raftkv: no"):  # this store refuses every transfer
        etcd("Maintenance/MoveLeader", targetID=id_of("node2"))
    assert [options["node_id"] for name, options in server.store.asked if name == "transfer_leadership"] == ["node2"]


def test_clients_cannot_activate_or_deactivate_alarms(server, etcd):
    """The NOSPACE alarm follows the node's free space."""
    assert not etcd("Maintenance/Alarm").alarms
    server.store.facts["space"] = {"used_bytes": 1, "file_bytes": 4, "low": True}
    assert not etcd("Maintenance/Alarm", action="DEACTIVATE", alarm="NOSPACE").alarms
    assert [(each.memberID, each.alarm) for each in etcd("Maintenance/Alarm").alarms] == [(id_of("node1"), 1)]
    with pytest.raises(Failed, match="12: raftkv: clients cannot raise alarms"):
        etcd("Maintenance/Alarm", action="ACTIVATE", alarm="NOSPACE")


def test_hash_of_a_revision_is_unaffected_by_later_writes(server, etcd):
    """Later writes do not change a revision's hash, so operators can compare nodes at any time."""
    server.put(b"a", b"b")
    then = etcd("Maintenance/HashKV")
    server.put(b"a")
    assert etcd("Maintenance/HashKV", revision=2).hash == then.hash != etcd("Maintenance/HashKV").hash
    assert (then.header.revision, then.compact_revision, etcd("Maintenance/Hash").hash) == (2, -1, 0xFF)
    assert [etcd("Maintenance/HashKV", revision=each).hash_revision for each in (0, 2)] == [3, 2]


@pytest.mark.parametrize("way", ["grpc", "json"])
def test_snapshot_has_the_checksum_that_etcdctl_expects(server, tmp_path, way):
    """It has whole sectors and their SHA-256. A file that lacks part of that end is refused."""
    server.put(b"a", b"b", value=bytes(200_000))
    parts = [*getattr(server, way)().responses("Maintenance/Snapshot")]
    saved, file = b"".join(each.blob for each in parts), tmp_path / "snapshot"
    assert (len(saved) % 512, saved[-32:]) == (32, sha256(saved[:-32]).digest())
    assert (parts[0].remaining_bytes, parts[-1].remaining_bytes) == (len(saved) - 32 - len(parts[0].blob), 0)
    file.write_bytes(saved)
    header, label = read_backup(file)
    assert (header.revision, label is not None) == (2, True)
    file.write_bytes(saved[:-1])
    with pytest.raises(StreamInvalid, match="copy it again"):
        read_backup(file)
