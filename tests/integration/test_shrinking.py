"""`raftkv shrink` gives space back, and loses nothing wherever it is interrupted."""

from __future__ import annotations

import shutil
from contextlib import closing
from itertools import count
from pathlib import Path

import pytest
from raftkv_storage_lmdb.lmdb_storage import LmdbStorage
from raftkv_storage_lmdb.plugin import LmdbSettings

from raftkv_server.fsm.snapshots.snapshot import SnapshotSource
from raftkv_server.fsm.storage.checksums import CheckedRead
from raftkv_testing.deployment import Deployment, wait_for
from tests.integration.killing import killed_at
from tests.support.cluster import Nodes
from tests.support.commands import said_here


def bloat(node: Deployment) -> None:
    """Leave one key with some history, in a file of 10 MiB."""
    for number in range(10):
        assert node.served("PUT", f"/v1/kv/large/{number}", bytes(1 << 20)).status < 300
    assert said_here("delete", "--prefix", "large/", f"--url=http://127.0.0.1:{node.port}").returncode == 0
    assert said_here("compact", "--yes", f"--url=http://127.0.0.1:{node.management_port}").returncode == 0
    for value in (b"old", b"new"):
        assert node.served("PUT", "/v1/kv/kept", value).status < 300


def contents(node: Deployment) -> bytes:
    with closing(LmdbStorage(node.data / "storage", LmdbSettings())) as storage, storage.read() as txn:
        return b"".join(SnapshotSource(CheckedRead(txn)).chunks())


@pytest.mark.long
def test_shrink_gives_the_space_back(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """It refuses a missing directory, a running node and a full disk. Data and history stay."""
    node = Deployment(tmp_path, storage="lmdb")
    shrink = "shrink", "--config", node.config
    assert ("holds no data" in said_here(*shrink).stderr, node.data.exists()) == (True, False)
    with node.started():
        bloat(node)
        wait_for(lambda: (space := node.status()["space"])["file_bytes"] > 10 * space["used_bytes"], "true figures")
        assert "is in use by process" in said_here(*shrink).stderr
    before = contents(node)
    with monkeypatch.context() as full:
        full.setattr("raftkv_server.cli.offline.stopped_node.free_bytes", lambda _path: len(before) - 7)
        assert "lacks at least 7 bytes" in said_here(*shrink).stderr
    assert "and now takes 16 MiB" in said_here(*shrink).stdout  # the reserve
    assert contents(node) == before


@pytest.mark.long
def test_shrink_and_salvage_find_the_store_of_a_node_without_log_sync(tmp_path: Path) -> None:
    """The status does not claim `durable` then, but LMDB still keeps the data in its own file."""
    with Deployment(tmp_path, storage="lmdb", extra="[log]\nsync = false").started() as node:
        bloat(node)
        assert "durable" not in node.status()["capabilities"]
    assert "and now takes 16 MiB" in said_here("shrink", "--config", node.config).stdout
    assert "1 of 1 keys" in said_here("salvage", tmp_path / "keys", "--config", node.config, check=True).stdout


@pytest.mark.long
def test_kill_during_shrink_leaves_an_intact_store(tmp_path: Path) -> None:
    """The next opening also removes the file that is not needed."""
    with Deployment(tmp_path, storage="lmdb").started() as node:
        bloat(node)
    before, storage = contents(node), node.data / "storage"
    shutil.copytree(storage, tmp_path / "original")
    for step in count(1):
        ended = killed_at(step, node.data, "shrink", "--config", node.config)
        assert (contents(node), len([*storage.rglob("data.mdb")])) == (before, 1)
        if ended is not None:
            break
        shutil.rmtree(storage)
        shutil.copytree(tmp_path / "original", storage)
    assert (ended.returncode, step > 5) == (0, True), ended.stderr


@pytest.mark.long
@pytest.mark.parametrize(
    "engine",
    ["pysyncobj", "sidecar"],
)
def test_a_member_is_shrunk_while_the_others_serve(tmp_path: Path, engine: str) -> None:
    """Even one that was killed, whose log is ahead of its store. It needs no copy from the leader afterwards."""
    with closing(Nodes(tmp_path, engine)) as nodes:
        one, _two, three = nodes.start_cluster("node1", "node2", "node3")
        bloat(one)
        assert three.get("kept") == b"new"
        generation = three.status()["figures"]["storage"]["generation"]
        one.put("last", b"1")
        three.kill_all()
        assert said_here("shrink", "--config", three.config).returncode == 0
        one.put("later", b"2")
        three.start()
        assert [three.get(key) for key in ("kept", "last", "later")] == [b"new", b"1", b"2"]
        status = three.status()
        assert (status["digest"], status["alarms"]) == (one.status()["digest"], [])
        assert status["figures"]["storage"]["generation"] == generation + 1
