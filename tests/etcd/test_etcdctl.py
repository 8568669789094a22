"""etcdctl 3.4 and a current one, against three nodes of either engine: every command that docs/use/etcd.md names."""

from __future__ import annotations

import json
import os
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import pytest

from benchmarks.rig.peers import etcd
from raftkv_testing.deployment import wait_for
from tests.etcd.gateway import Gateway, text
from tests.etcd.third_party import ETCDCTL
from tests.support.cluster import EtcdNode, leader_of, three_nodes
from tests.support.commands import raftkv
from tests.support.options import both_transports
from tools.go.programs import build

pytestmark = [pytest.mark.install, pytest.mark.timeout(1_200)]


class Etcdctl:
    def __init__(self, program: str | Path, nodes: list[EtcdNode], urls: Sequence[str] = ()) -> None:
        self.program, self.nodes = program, nodes
        self._urls = urls or [node.url for node in nodes]

    def at(self, *urls: str) -> Etcdctl:
        return Etcdctl(self.program, self.nodes, urls)

    @contextmanager
    def running(self, *words: str, stdin: int = subprocess.DEVNULL) -> Iterator[subprocess.Popen[str]]:
        environ = {"PATH": os.environ["PATH"], "ETCDCTL_ENDPOINTS": ",".join(self._urls)}
        command = [self.program, "--command-timeout=120s", "--dial-timeout=120s", *words]
        pipes: dict[str, Any] = {"stdin": stdin, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
        with subprocess.Popen(command, env=environ, text=True, **pipes) as process:
            try:
                yield process
            finally:
                process.terminate()

    def __call__(self, *words: str, given: str = "", fails: bool = False) -> str:
        with self.running(*words, stdin=subprocess.PIPE) as process:
            output, _ = process.communicate(given)
        assert bool(process.returncode) == fails, output
        return output

    def json(self, *words: str) -> Any:
        return json.loads(self("-w", "json", *words))


@pytest.fixture(
    scope="module",
    params=[
        pytest.param(("3.4", "pysyncobj"), marks=pytest.mark.needs("etcdctl")),
        pytest.param(("current", "pysyncobj"), marks=pytest.mark.needs("go")),
        pytest.param(("current", "sidecar"), marks=[pytest.mark.needs("go"), pytest.mark.sidecar]),
    ],
    ids="-".join,
)
def etcdctl(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Etcdctl]:
    version, engine = request.param
    program = "etcdctl" if version == "3.4" else build(ETCDCTL)
    with three_nodes(tmp_path_factory.mktemp("cluster"), engine) as nodes:
        yield Etcdctl(program, nodes)


def lines(process: subprocess.Popen[str], count: int) -> list[str]:
    return [process.stdout.readline().strip() for _ in range(count)]


def test_etcdctl_and_the_http_api_share_the_same_keys(etcdctl: Etcdctl) -> None:
    """The test covers put, get and del, with their options."""
    node = etcdctl.nodes[0]
    assert etcdctl("put", "app/b", "1") == "OK\n"
    assert node.served("GET", "/v1/kv/app/b").body == b"1"
    node.served("PUT", "/v1/kv/app/a", b"2")
    assert etcdctl("get", "--prefix", "app/") == "app/a\n2\napp/b\n1\n"
    assert etcdctl("get", "--prefix", "app/", "--sort-by=MODIFY", "--limit=1", "--order=ASCEND") == "app/b\n1\n"
    assert etcdctl("get", "app/a", "app/b", "--keys-only", "--consistency=l").split() == ["app/a"]
    before = etcdctl.json("get", "app/b")["header"]["revision"]
    assert etcdctl("put", "app/b", "3", "--prev-kv") == "OK\napp/b\n1\n"
    assert etcdctl("get", "app/b", f"--rev={before}", "--print-value-only") == "1\n"
    assert etcdctl("del", "--prefix", "app/", "--prev-kv") == "2\napp/a\n2\napp/b\n3\n"


def test_commands_of_newer_etcdctl_versions_work(etcdctl: Etcdctl) -> None:
    """get --stream, the revision of a hash, and downgrade. etcdctl 3.4 only sees the version."""
    one = etcdctl.at(etcdctl.nodes[0].url)
    assert one.json("endpoint", "status")[0]["Status"]["version"] == "3.6.11"
    if etcdctl.program != "etcdctl":
        revision = one.json("put", "streamed/a", "1")["header"]["revision"]
        assert one("get", "--stream", "--prefix", "streamed/") == "streamed/a\n1\n"
        assert one.json("endpoint", "hashkv", f"--rev={revision}")[0]["HashKV"]["hash_revision"] == revision
        assert "raftkv restore" in one("downgrade", "validate", "3.5", fails=True)


def test_txn_runs_the_success_or_failure_branch_by_its_compare(etcdctl: Etcdctl) -> None:
    """The same transaction succeeds the first time and fails the second."""
    given = 'version("txn") = "0"\n\nput txn first\n\nget txn\n\n'
    assert etcdctl("txn", given=given).split() == ["SUCCESS", "OK"]
    assert etcdctl("txn", given=given).split() == ["FAILURE", "txn", "first"]


def test_watch_replays_history_and_continues_live(etcdctl: Etcdctl) -> None:
    """After a compaction, both the watch and a read at that revision are refused."""
    revision = etcdctl.json("put", "watched/a", "1")["header"]["revision"]
    with etcdctl.running("watch", "--prefix", "watched/", f"--rev={revision}") as watch:
        assert lines(watch, 3) == ["PUT", "watched/a", "1"]
        etcdctl.nodes[2].served("DELETE", "/v1/kv/watched/a")
        assert lines(watch, 2) == ["DELETE", "watched/a"]
    assert etcdctl("compaction", str(revision + 1)) == f"compacted revision {revision + 1}\n"
    one = etcdctl.at(etcdctl.nodes[2].url)  # a node may serve the watch until a read there has seen the compaction
    for command in ("get", "watch"):
        assert "required revision has been compacted" in one(command, "watched/a", f"--rev={revision}", fails=True)


def test_keys_are_deleted_with_their_lease(etcdctl: Etcdctl) -> None:
    """grant, list, timetolive, keep-alive and revoke; a put can keep value or lease."""
    lease = etcdctl("lease", "grant", "1000").split()[1]
    etcdctl("put", "leased", "1")
    etcdctl("put", "leased", "--ignore-value", f"--lease={lease}")
    assert etcdctl("put", "leased", "2", "--ignore-lease", "--prev-kv") == "OK\nleased\n1\n"
    assert lease in etcdctl("lease", "list")
    assert "attached keys([leased])" in etcdctl("lease", "timetolive", lease, "--keys")
    assert "keepalived with TTL(1000)" in etcdctl("lease", "keep-alive", "--once", lease)
    assert "revoked" in etcdctl("lease", "revoke", lease)
    assert etcdctl("get", "leased") == ""


def test_etcdctl_locks_and_elections_are_shared_with_http(etcdctl: Etcdctl) -> None:
    """A client of the HTTP API cannot take the lock meanwhile, and an observer sees the leader."""
    node = etcdctl.nodes[1]
    with etcdctl.running("lock", "locks/nightly") as lock:
        assert lines(lock, 1)[0].startswith("locks/nightly/")
        assert node.served("POST", "/v1/locks/nightly?ttl_s=10").status == 409
    assert etcdctl("lock", "locks/nightly", "--", "echo", "inside") == "inside\n"
    with etcdctl.running("elect", "elections/boss", "me") as leader:
        key, value = lines(leader, 2)
        with etcdctl.running("elect", "--listen", "elections/boss") as observer:
            assert lines(observer, 2) == [key, value] == [key, "me"]


def test_cluster_maintenance_commands_work(etcdctl: Etcdctl) -> None:
    """member list, endpoint, alarm, defrag and move-leader."""
    nodes = etcdctl.nodes
    members = {each["name"]: each for each in etcdctl.json("member", "list")["members"]}
    assert {name: each["clientURLs"] for name, each in members.items()} == {n.node_id: [n.url] for n in nodes}
    assert etcdctl("endpoint", "health", "--cluster").count("is healthy") == 3
    etcdctl("put", "hashed", "1")
    wait_for(
        lambda: len({each["HashKV"]["hash"] for each in etcdctl.json("endpoint", "hashkv")}) == 1, "equal hashes"
    )
    assert etcdctl("alarm", "list") == etcdctl("alarm", "disarm") == ""
    assert etcdctl("defrag").count("Finished defragmenting") == 3
    leader = leader_of(nodes)
    target = members[next(node for node in nodes if node is not leader).node_id]["ID"]
    assert "Leadership transferred" in etcdctl.at(leader.url)("move-leader", f"{target:x}")
    wait_for(
        lambda: {each["Status"].get("leader") for each in etcdctl.json("endpoint", "status")} == {target},
        "a new leader",
    )


@pytest.mark.needs("etcd")
def test_make_mirror_copies_existing_keys_and_later_changes_from_etcd(etcdctl: Etcdctl, tmp_path: Path) -> None:
    """make-mirror, from etcd to RaftKV."""
    node = etcdctl.nodes[0]
    with etcd(tmp_path, installed=True) as urls:
        source = etcdctl.at(*urls)
        source("put", "mirror/old", "1")
        with source.running("make-mirror", "--prefix=mirror/", "--dest-prefix=copy/", node.url):
            wait_for(lambda: node.served("GET", "/v1/kv/copy/old").body == b"1", "the copy")
            source("put", "mirror/new", "2")
            wait_for(lambda: node.served("GET", "/v1/kv/copy/new").body == b"2", "the change")


@pytest.mark.parametrize(
    ("command", "remedy"),
    [
        ("member add other --peer-urls=http://127.0.0.1:1", "raftkv members"),
        ("member remove 1", "raftkv members"),
        ("member update 1 --peer-urls=http://127.0.0.1:1", "raftkv members"),
        ("member promote 1", "raftkv members"),
        ("auth enable", "access"),
        ("auth disable", "access"),
    ],
)
def test_unsupported_command_error_suggests_a_fix(etcdctl: Etcdctl, command: str, remedy: str) -> None:
    """The error points to `raftkv members` or to the setting `access`."""
    one = etcdctl.at(etcdctl.nodes[0].url)
    assert remedy in one(*command.split(), fails=True)


def test_a_saved_snapshot_is_restored(etcdctl: Etcdctl, tmp_path: Path) -> None:
    """A follower's snapshot has the write that the leader has just acknowledged."""
    leader, file, restored = leader_of(etcdctl.nodes), tmp_path / "snapshot", EtcdNode(tmp_path / "restored")
    etcdctl.at(leader.url)("put", "saved", "1")
    follower = next(node for node in etcdctl.nodes if node is not leader)
    assert "Snapshot saved" in etcdctl.at(follower.url)("snapshot", "save", str(file))
    raftkv("restore", file, "--config", restored.config, check=True)
    with restored.started():
        assert etcdctl.at(restored.url)("get", "saved") == "saved\n1\n"


def test_api_token_works_as_the_etcdctl_password(etcdctl: Etcdctl, tmp_path: Path) -> None:
    """A write with no token or a wrong one is refused."""
    token = "a-token-of-sufficient-length-0123456789"
    (tmp_path / "token").write_text(token)
    (tmp_path / "token").chmod(0o600)
    with EtcdNode(tmp_path, options=both_transports(token_file=tmp_path / "token")).started() as node:
        guarded = etcdctl.at(node.url)
        assert "user name is empty" in guarded("put", "a", "1", fails=True)
        assert "authentication failed" in guarded("--user=me:wrong", "put", "a", "1", fails=True)
        assert guarded(f"--user=me:{token}", "put", "a", "2", "--prev-kv") == "OK\n"


def test_delete_of_100000_keys_uses_one_revision(etcdctl: Etcdctl) -> None:
    """One key more is refused, and nothing is deleted then. All members end with the same data."""
    nodes = etcdctl.nodes
    for first in range(0, 100_001, 1_000):
        puts = [{"op": "put", "key": f"many/{n:06}", "value": "v"} for n in range(first, min(first + 1_000, 100_001))]
        headers = {"content-type": "application/json"}
        assert nodes[0].served("POST", "/v1/txn", json.dumps({"then": puts}).encode(), headers).status == 200
    assert "more than 100000 keys" in etcdctl("del", "--prefix", "many/", fails=True)
    revision = etcdctl.json("del", "many/000000")["header"]["revision"]
    with closing(Gateway(nodes[1].url)) as gateway:
        everything = {"key": text(b"many/"), "range_end": text(b"many0")}
        _status, counted = gateway.post(
            "/v3/kv/txn", {"success": [{"request_range": {**everything, "count_only": True}}]}
        )
        assert counted["responses"][0]["response_range"]["count"] == "100000"
    deleted = etcdctl.json("del", "--prefix", "many/")
    assert (deleted["deleted"], deleted["header"]["revision"]) == (100_000, revision + 1)
    assert etcdctl("get", "--prefix", "many/") == ""
    wait_for(lambda: len({node.status()["digest"] for node in nodes}) == 1, "equal digests")
