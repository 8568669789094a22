"""`raftkv serve` refuses a data directory that is in use, belongs to another node, or is mixed from two."""

from __future__ import annotations

import hashlib
import json
import shutil
from pathlib import Path

import pytest

from raftkv_server.wal.disk import RealDisk
from raftkv_server.wal.pointer_file import PointerFile
from raftkv_testing.deployment import Deployment
from tests.support.commands import raftkv

pytestmark = pytest.mark.long

REFUSED = 3
OTHER_CLUSTER = "0123456789abcdef" * 2


@pytest.fixture(scope="module")
def lives(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Two data directories: `first`, and `second`, restored from its backup into another history and cluster."""
    folder = tmp_path_factory.mktemp("lives")
    first = Deployment(folder / "1", storage="lmdb", data=folder / "first")
    second = Deployment(folder / "2", storage="lmdb", data=folder / "second")
    backup = folder / "backup"
    with first.started() as node:
        assert node.request("PUT", "/v1/kv/whose", b"the first's").status == 204
        raftkv("backup", backup, "--config", node.config, check=True)
    raftkv("restore", backup, "--config", second.config, check=True)
    with second.started() as node:
        assert node.request("PUT", "/v1/kv/whose", b"the second's").status == 204
    return folder


@pytest.fixture
def data(lives: Path, tmp_path: Path) -> Path:
    """A copy of `first`."""
    shutil.copytree(lives / "first", tmp_path / "data")
    return tmp_path / "data"


def refused(node: Deployment, status: int = REFUSED) -> str:
    """Return the line that `serve` printed, after checking its exit status and that no data file changed."""
    before = contents(node.data)
    said = exit_message(node, status)
    assert contents(node.data) == before
    return said


def exit_message(node: Deployment, status: int = REFUSED) -> str:
    """Start the node, and return what it printed before it exited with `status`."""
    said_before = len(node.output()) if node.log.exists() else 0
    node.start(wait=False)
    assert node.process is not None
    ended = node.process.wait(timeout=60)
    node.process = None
    said = node.output()[said_before:]
    assert ended == status, said
    assert node.pids() == []
    assert "Traceback" not in said
    return said


def contents(data: Path) -> dict[str, str]:
    """Return every file except those about running processes: the lock, LMDB's table of readers, and `run`."""
    passing = {"lock", "lock.mdb", "node.pid", "resolved.json", "socket"}
    files = (path for path in data.rglob("*") if path.is_file() and path.name not in passing)
    return {str(path): hashlib.sha256(path.read_bytes()).hexdigest() for path in files}


def test_second_node_on_the_same_directory_is_refused(data: Path, tmp_path: Path) -> None:
    """The second node names the process to stop, changes nothing and binds no port."""
    with Deployment(tmp_path / "1", storage="lmdb", data=data).started() as first:
        second = Deployment(tmp_path / "2", storage="lmdb", data=data)
        assert first.process is not None
        resolved = (data / "run" / "resolved.json").read_bytes()
        second.start(wait=False)
        assert second.process is not None
        assert second.process.wait(timeout=60) == REFUSED
        second.process = None
        assert f"is in use by process {first.process.pid}; stop that process or choose another" in second.output()
        assert (data / "run" / "resolved.json").read_bytes() == resolved
        with pytest.raises(ConnectionRefusedError):
            second.request("GET", "/livez")
        assert first.request("PUT", "/v1/kv/more", b"1").status == 204


def test_data_directory_of_another_node_cluster_or_engine_is_refused(data: Path, tmp_path: Path) -> None:
    """Each error names the owner, the intruder and the setting to change. The owner can still start."""
    cluster = json.loads((data / "identity.json").read_text())["cluster_id"]
    for wrong, what, there, here, key in (
        (Deployment(tmp_path / "n", storage="lmdb", node_id="node2", data=data), "node", "node1", "node2", "node.id"),
        (
            Deployment(tmp_path / "c", storage="lmdb", extra=f'[cluster]\nid = "{OTHER_CLUSTER}"', data=data),
            "cluster",
            cluster,
            OTHER_CLUSTER,
            "cluster.id",
        ),
        (Deployment(tmp_path / "s", storage="memory", data=data), "storage", "lmdb", "memory", "storage.use"),
    ):
        said = refused(wrong)
        assert f"belongs to {what} '{there}', not to '{here}'; set {key} = '{there}' or choose another" in said
    with Deployment(tmp_path / "owner", storage="lmdb", data=data).started() as owner:
        assert owner.request("GET", "/v1/kv/whose").body == b"the first's"


def test_log_and_store_of_different_epochs_are_refused(lives: Path, data: Path, tmp_path: Path) -> None:
    """For a log and a store of different histories, or a store of another cluster, the error names both ids."""
    (first, log), (second, other_log) = ids(lives / "first"), ids(lives / "second")
    node = Deployment(tmp_path, storage="lmdb", data=data)
    shutil.move(data / "log", tmp_path / "log")
    shutil.copytree(lives / "second" / "log", data / "log")
    mismatch = f"(epoch {other_log}) is from another cluster or restore than the store (epoch {log})"
    assert f"{mismatch}; replace this node" in refused(node)
    shutil.rmtree(data / "log")
    shutil.move(tmp_path / "log", data / "log")
    shutil.rmtree(data / "storage")
    shutil.copytree(lives / "second" / "storage", data / "storage")
    said = refused(node)
    assert f"belongs to cluster {second}, the data directory to {first}; restore this node's own storage" in said


def ids(data: Path) -> tuple[str, str]:
    """Return the cluster id from the identity, and the history id from the log."""
    pointer = PointerFile.load(RealDisk(), data / "log")
    assert pointer is not None
    return json.loads((data / "identity.json").read_text())["cluster_id"], pointer.value.history_id.hex()


def test_node_refuses_to_start_if_its_log_or_identity_file_is_missing(data: Path, tmp_path: Path) -> None:
    """A store without its log may lack the last acknowledged writes; a store without an identity has no
    known owner."""
    node = Deployment(tmp_path, storage="lmdb", data=data)
    (data / "identity.json").rename(tmp_path / "identity")
    assert "holds data but no identity.json" in refused(node)
    (tmp_path / "identity").rename(data / "identity.json")
    (data / "log").rename(tmp_path / "log")
    said = refused(node)
    assert "is missing, but the store holds data up to index" in said
    assert "replace this node" in said


def test_sidecar_refuses_a_missing_log_and_the_log_of_another_cluster(tmp_path: Path) -> None:
    """This engine keeps its own log. The node serves its data again once that log is back."""
    node, other = (Deployment(tmp_path / name, storage="lmdb", consensus="sidecar") for name in ("own", "other"))
    for each in (node, other):
        with each.started():
            assert each.request("PUT", "/v1/kv/whose", each.folder.name.encode()).status == 204

    own_log = (node.data / "consensus").rename(tmp_path / "own_log")
    assert "raftkv salvage" in exit_message(node)
    shutil.rmtree(node.data / "consensus", ignore_errors=True)
    (other.data / "consensus").rename(node.data / "consensus")
    assert "differs from log epoch" in exit_message(node)

    shutil.rmtree(node.data / "consensus")
    own_log.rename(node.data / "consensus")
    with node.started():
        assert node.served("GET", "/v1/kv/whose").body == b"own"
