"""Backing up a running node, restoring into an empty directory, and refused restores."""

from __future__ import annotations

import subprocess
import sys
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from raftkv_server.node.storage.backup import read_backup
from raftkv_testing.deployment import Deployment
from tests.support.commands import raftkv, run_here, said_here

KEYS = 100


def fill(node: Deployment) -> None:
    for number in range(KEYS):
        assert node.request("PUT", f"/v1/kv/key-{number:03d}", b"v%d" % number).status == 204
    assert node.request("DELETE", "/v1/kv/key-007").status < 300


@pytest.fixture(scope="module")
def old(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Deployment]:
    """A node on LMDB that holds 99 keys."""
    with Deployment(tmp_path_factory.mktemp("old"), storage="lmdb").started() as node:
        fill(node)
        yield node


@pytest.fixture(scope="module")
def backup(old: Deployment, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A backup of the old node, taken during writes."""
    file = tmp_path_factory.mktemp("backup") / "backup.stream"
    done = threading.Event()

    def go_on_writing() -> None:
        number = 0
        while not done.is_set():
            number += 1
            old.request("PUT", "/v1/kv/later", b"%d" % number)

    writer = threading.Thread(target=go_on_writing)
    writer.start()
    try:
        result = said_here("backup", file, "--config", old.config)
    finally:
        done.set()
        writer.join()
    assert result.returncode == 0, result.stderr
    assert "revision" in result.stdout
    return file


@pytest.mark.long
def test_a_backup_can_go_to_standard_output(old: Deployment, tmp_path: Path) -> None:
    """Standard output has only the backup. Messages go to standard error, without progress unless it is
    a terminal."""
    revision = old.status()["revision"]
    result = run_here("backup", "-", "--config", old.config, environ={})
    assert result.returncode == 0
    (tmp_path / "file").write_bytes(result.stdout)
    assert read_backup(tmp_path / "file").header.revision == revision
    assert result.stderr.startswith(b"backup: revision %d, " % revision)


@pytest.mark.long
@pytest.mark.parametrize("storage", ["lmdb", "memory"])
def test_restored_node_has_the_data_under_new_revisions(backup: Path, tmp_path: Path, storage: str) -> None:
    """A hot backup restores into either engine: the data is there, revisions go on far above, and it survives
    further restarts."""
    restored = Deployment(tmp_path / "new", storage=storage)
    result = said_here("restore", backup, "--config", restored.config)
    assert result.returncode == 0, result.stderr
    with restored.started() as node:
        for number in (0, 6, 8, KEYS - 1):
            assert node.request("GET", f"/v1/kv/key-{number:03d}").body == b"v%d" % number
        assert node.request("GET", "/v1/kv/key-007").status == 404
        status = node.status()
        assert status["revision"] > 1 << 32
        assert status["compacted_revision"] == status["revision"]
        assert node.request("PUT", "/v1/kv/key-000", b"new").status == 204
        digest = node.status()["digest"]
        assert node.stop() == 0
        node.start()
        assert node.request("GET", "/v1/kv/key-000").body == b"new"
        assert node.status()["digest"] == digest


@pytest.mark.long
def test_restore_refuses_a_directory_that_holds_data(backup: Path, tmp_path: Path) -> None:
    """A restore never replaces existing data."""
    other = Deployment(tmp_path / "other", storage="lmdb")
    with other.started() as node:
        assert node.request("PUT", "/v1/kv/mine", b"1").status == 204
    result = said_here("restore", backup, "--config", other.config)
    assert result.returncode == 3
    assert "holds data" in result.stderr
    with other.started() as node:
        assert node.request("GET", "/v1/kv/mine").body == b"1"


@pytest.mark.long
def test_restore_explains_that_the_node_must_bootstrap(backup: Path, tmp_path: Path) -> None:
    """The restored node must bootstrap a cluster, and the output says so."""
    restored = Deployment(tmp_path / "new", storage="memory")
    result = run_here("restore", str(backup), "--config", str(restored.config), environ={"BOOTSTRAP": "false"})
    assert result.returncode == 0
    assert b"node.bootstrap = true" in result.stdout


@pytest.mark.parametrize("damage", ["flipped", "revision", "short", "longer", "other format", "no stream"])
@pytest.mark.long
def test_restore_refuses_a_damaged_file_and_leaves_nothing(backup: Path, tmp_path: Path, damage: str) -> None:
    """A flipped, missing or extra byte, or another format, gets a specific error. The directory stays empty, so a
    retry with a good file works."""
    data = bytearray(backup.read_bytes())
    if damage == "flipped":
        data[len(data) // 2] ^= 1
    elif damage == "revision":
        data[60] = 0x7F
    elif damage == "short":
        del data[-100:]
    elif damage == "longer":
        data += b"x"
    elif damage == "other format":
        data[9] = 99
    else:
        data = bytearray(b"no stream at all")
    bad = tmp_path / "bad.snapshot"
    bad.write_bytes(data)
    target = Deployment(tmp_path / "target", storage="lmdb")
    result = said_here("restore", bad, "--config", target.config)
    assert result.returncode == 1, result
    assert "snapshot" in result.stderr
    assert "Traceback" not in result.stderr
    assert said_here("restore", backup, "--config", target.config).returncode == 0


@pytest.mark.long
def test_interrupted_restore_does_not_bootstrap_a_cluster(backup: Path, tmp_path: Path) -> None:
    """The node reports the interrupted restore, and the same command finishes it."""
    target = Deployment(tmp_path / "target", storage="lmdb")
    program = """if True:
        import os, sys
        from raftkv_server.cli import main
        from raftkv_server.node.storage import backup
        backup.install = lambda *_, **_named: os._exit(9)
        main()
    """
    words = ["restore", str(backup), "--config", str(target.config)]
    killed = subprocess.run([sys.executable, "-c", program, *words], check=False, timeout=300)
    assert killed.returncode == 9
    refused = raftkv("serve", target.config)
    assert (refused.returncode, "run `raftkv restore` again" in refused.stderr) == (3, True), refused
    assert said_here("restore", backup, "--config", target.config).returncode == 0


@pytest.mark.long
def test_backup_is_refused_if_the_node_is_down_or_the_output_file_exists(tmp_path: Path) -> None:
    """Without a running node, or if the file exists, one line names the remedy and no file is written."""
    node = Deployment(tmp_path / "node", storage="lmdb")
    file = tmp_path / "b"
    result = said_here("backup", file, "--config", node.config)
    assert result.returncode == 4
    assert "raftkv serve" in result.stderr
    assert not list(tmp_path.glob("b*"))
    file.write_bytes(b"precious")
    result = said_here("backup", file, "--config", node.config)
    assert result.returncode == 2
    assert "--force" in result.stderr
    assert file.read_bytes() == b"precious"
