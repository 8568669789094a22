"""`raftkv init` writes a cluster that is secure as written, and never harms one that exists."""

from __future__ import annotations

import os
import re
import subprocess
from pathlib import Path
from types import SimpleNamespace

import pytest

from raftkv_core.errors import ConfigError
from raftkv_ops.init.host_names import parse_hosts
from tests.ops.init.folders import configuration, contents
from tests.support.commands import said_here

pytestmark = pytest.mark.sidecar

HOSTS = "kv1.example.org,10.0.0.2,2001:db8::3"


@pytest.fixture
def cluster(tmp_path: Path) -> Path:
    folder = tmp_path / "it's $HOME" / "mycluster"
    before = os.umask(0)
    try:
        done = said_here("init", folder, "--hosts", HOSTS, "--etcd")
    finally:
        os.umask(before)
    assert (done.returncode, done.stderr) == (0, "")
    return folder


def test_generated_configuration_is_secure(cluster: Path) -> None:
    """Every listener has TLS and asks for a name, only the owner reads the files, and no node has the authority's
    key or another's."""
    nodes = [configuration(cluster / f"node{number}") for number in (1, 2, 3)]
    members = {"node1": "kv1.example.org:8088", "node2": "10.0.0.2:8088", "node3": "[2001:db8::3]:8088"}
    assert [node.node.bootstrap for node in nodes] == [True, False, False]
    assert [node.node.raft_bind for node in nodes] == ["0.0.0.0:8088", members["node2"], members["node3"]]
    for node in nodes:
        assert (node.cluster.name, node.cluster.members, node.consensus.name) == ("mycluster", members, "sidecar")
        assert node.cluster.secret_file
        assert node.consensus.settings["tls_authority_file"]
        guards = [
            (each.name, each.settings["access"], bool(each.settings["tls_cert_file"])) for each in node.transports
        ]
        assert guards == [("http", "names", True), ("etcd", "names", True)]
    assert [path for path in [cluster, *cluster.rglob("*")] if path.stat().st_mode & 0o077] == []
    keys = {name: content for name, content in contents(cluster).items() if b"PRIVATE KEY" in content}
    assert sorted(keys) == ["ca.key", "node1/node.key", "node2/node.key", "node3/node.key"]
    assert len(set(keys.values())) == 4


def test_audit_log_is_enabled_at_a_writable_path(cluster: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The log is beside the configuration, or in the data directory if a unit made that folder read-only."""
    folder = cluster / "node1"
    assert configuration(folder).security.audit_file == str(folder / "audit.jsonl")
    monkeypatch.setattr(os, "statvfs", lambda _path: SimpleNamespace(f_flag=os.ST_RDONLY))
    assert configuration(folder).security.audit_file == str(folder / "data/audit.jsonl")


@pytest.mark.needs("systemd")
def test_systemd_unit_is_hardened(cluster: Path) -> None:
    """systemd rates its exposure at 3 or less, and it has no setting that breaks Python, Go or outgoing https."""
    unit = cluster / "node1/raftkv.service"
    command = ["systemd-analyze", "security", "--offline=true", "--threshold=30", unit]
    done = subprocess.run(command, capture_output=True, check=False)
    assert done.returncode == 0, done
    settings = {line.partition("=")[0] for line in unit.read_text().splitlines()}
    assert not settings & {"MemoryDenyWriteExecute", "ProcSubset", "PrivateNetwork", "IPAddressDeny"}


def test_admin_env_works_from_any_directory(cluster: Path) -> None:
    """A shell reads the paths as they are, whatever letters they have."""
    script = '. "$1"; echo "$RAFTKV_URL"; echo "$ETCDCTL_USER"; cat "$RAFTKV_TOKEN_FILE" "$RAFTKV_CA_FILE"'
    said = subprocess.check_output(["sh", "-ec", script, "sh", cluster / "admin.env"], cwd="/", text=True)
    token, root = ((cluster / "node1" / name).read_text() for name in ("admin.token", "ca.pem"))
    urls = "https://kv1.example.org:8080,https://10.0.0.2:8080,https://[2001:db8::3]:8080"
    assert said == f"{urls}\nadmin:{token}{token}{root}"


def test_added_node_gets_a_new_id(cluster: Path, tmp_path: Path) -> None:
    """Only admin.env changes, and no id is given twice, even if its folder was moved away."""
    before = contents(cluster)
    grown = said_here("init", cluster, "--add", "KV4.example.org")
    assert "raftkv members add node4 kv4.example.org:8088" in grown.stdout
    assert b"[2001:db8::3]:6000,https://kv4.example.org:6000" in contents(cluster)["admin.env"]
    assert {name for name, _content in before.items() - contents(cluster).items()} == {"admin.env"}
    added = configuration(cluster / "node4")
    assert (added.node.bootstrap, added.cluster.members, added.node.join_addr) == (False, {}, "")
    assert (added.cluster.id, len(added.transports)) == (configuration(cluster / "node1").cluster.id, 2)
    assert (cluster / "node4/cluster.secret").read_bytes() == before["node1/cluster.secret"]
    (cluster / "node4").rename(tmp_path / "away")
    assert "raftkv members replace node4 node5 " in said_here("init", cluster, "--add", "kv4.example.org").stdout


@pytest.mark.long
def test_removed_host_is_dropped_from_admin_env_and_renewals(cluster: Path) -> None:
    """The operator's lines in admin.env are kept, and the id of the removed node is not reused."""
    environment = cluster / "admin.env"
    environment.write_text(re.sub("_TOKEN_FILE=.*", "_TOKEN_FILE=mine\n# my note", environment.read_text()))
    before = contents(cluster)
    said = said_here("init", cluster, "--remove", "2001:DB8::3").stdout
    assert "raftkv members remove node3" in said
    expected = re.sub(r",https://\[2001:db8::3\]:\d+", "", before["admin.env"].decode())
    assert environment.read_text().replace("'", "") == expected.replace("'", "")
    assert "node3" not in said_here("init", cluster, "--renew").stdout
    assert "raftkv members replace node2 node4 " in said_here("init", cluster, "--add", "10.0.0.2").stdout
    assert "systemctl" not in said_here("init", cluster, "--remove", "node2").stdout, "node4 runs there"
    assert "https://kv1.example.org:8080,https://10.0.0.2:8080\n" in environment.read_text()
    assert said_here("init", cluster, "--remove", "node1").returncode == 0
    assert "the last host" in said_here("init", cluster, "--remove", "10.0.0.2").stderr


def test_renewal_replaces_only_certificates(cluster: Path, tmp_path: Path) -> None:
    """Keys, secrets and edited files stay, and a folder that was taken away does not come back."""
    (cluster / "node2").rename(tmp_path / "away")
    (cluster / "node1/raftkv.toml").write_text("# edited")
    before = contents(cluster)
    assert said_here("init", cluster, "--renew").returncode == 0
    after = contents(cluster)
    assert after.keys() == before.keys()
    assert {name for name in after if after[name] != before[name]} == {"node1/node.pem", "node3/node.pem"}


@pytest.mark.long
def test_refused_init_changes_nothing(cluster: Path) -> None:
    """Each names its cause, with status 2."""
    before, new = contents(cluster.parent), cluster.parent / "new"
    for words, cause in [
        ((cluster, "--hosts", HOSTS), "is not an empty folder"),
        ((cluster, "--add", "127.0.0.9"), "could not reach 127.0.0.9"),
        ((cluster, "--add", ""), "is empty"),
        ((cluster, "--add", "kv4", "--etcd"), "--etcd works with --hosts or --kubernetes, not with --add"),
        ((cluster, "--add", "kv4", "--renew"), "give one of"),
        ((cluster, "--remove", "kv4"), "has no host or node 'kv4'; it has node1 on kv1.example.org"),
        ((new,), "give one of"),
        ((new, "--renew"), "has no cluster.toml"),
        ((new, "--hosts", HOSTS, "--consensus", "solo"), "does not replicate over TLS"),
        ((new, "--hosts", HOSTS, "--consensus", "sidcar"), "Did you mean 'sidecar'?"),
        ((new, "--hosts", HOSTS, "--ca", new / "ca.pem"), "No such file"),
        ((new, "--hosts", HOSTS, "--ca-key", cluster / "ca.key"), "--ca-key needs --ca"),
        ((new / "a b", "--hosts", HOSTS), "cannot name a cluster"),
        ((new / "a\nb" / "c", "--hosts", HOSTS), "cannot be printed"),
        ((new, "--hosts", HOSTS, "--ca", new / "\udcff"), "cannot be printed"),
        ((new / "A.b", "--kubernetes"), "cannot name a StatefulSet"),
        ((new, "--kubernetes", "--namespace", ""), "--namespace '' is not valid"),
        ((new, "--kubernetes", "--image", 'a"b'), "is not valid"),
    ]:
        done = said_here("init", *words)
        assert (done.returncode, done.stdout) == (2, ""), done
        assert cause in done.stderr
    assert contents(cluster.parent) == before
    assert not new.exists()


def test_corrupt_ca_bundle_is_reported(cluster: Path, tmp_path: Path) -> None:
    """Operators edit that file to change the authority."""
    (cluster / "ca.pem").rename(tmp_path / "own.pem")
    (cluster / "ca.pem").write_text("damaged")
    done = said_here("init", cluster, "--renew", "--ca", tmp_path / "own.pem", "--ca-key", cluster / "ca.key")
    assert done.returncode == 2
    assert "ca.pem is not in PEM format" in done.stderr


@pytest.mark.parametrize("parent", ["-x", "backup:1"])
@pytest.mark.long
def test_printed_path_is_safe_for_scp(parent: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """scp would take the one for an option, and the other for a host."""
    monkeypatch.chdir(tmp_path)
    steps = said_here("init", f"./{parent}/c", "--hosts", HOSTS).stdout
    assert f"raftkv deploy ./{parent}/c " in steps
    assert f"source ./{parent}/c/admin.env" in steps


def test_two_host_cluster_gets_a_fault_tolerance_warning(tmp_path: Path) -> None:
    """A cluster of two survives the loss of no node. All ports follow --http-port."""
    done = said_here("init", tmp_path / "two", "--hosts", "127.0.0.2,127.0.0.3", "--http-port", "9080")
    assert "a cluster of 2 survives the loss of no node" in done.stderr
    assert configuration(tmp_path / "two/node2").cluster.members["node2"] == "127.0.0.3:9088"


@pytest.mark.parametrize(
    ("hosts", "cause"),
    [
        ("a,,b", "is empty"),
        ("a b", "contains a space"),
        ("https://a", "without a scheme"),
        ("root@a", "without a scheme, user"),
        ("a:8080", "has a port"),
        ("[::1]:8080", "has a port"),
        ("10.0.0.256", "not a valid IP address"),
        ("10.1", "not a valid IP address"),
        ("1::2::3", "not a valid IP address"),
        ("0.0.0.0", "not the address of one machine"),
        ("224.0.0.1", "not the address of one machine"),
        ("fe80::1%eth0", "network device"),
        ("bücher.example", "not ASCII"),
        ("*.example.org", "not a valid host name"),
        ("-oProxy", "not a valid host name"),
        ("a_b", "not a valid host name"),
        ("a" * 64, "not a valid host name"),
        ("a." * 127 + "a", "longer than"),
        ("a,b,A.", "listed 2 times"),
        ("2001:db8::1,[2001:DB8:0::1]", "listed 2 times"),
        ("a,localhost", "a could not reach localhost"),
        ("localhost,127.0.0.1", "the same address"),
    ],
)
def test_a_bad_host_is_refused_with_the_cause(hosts: str, cause: str) -> None:
    """Nothing reaches a certificate or a printed command but a name or an address."""
    with pytest.raises(ConfigError, match=cause):
        parse_hosts(hosts)
