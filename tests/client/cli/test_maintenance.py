"""`raftkv backup --url` and `raftkv compact`, which ask a management listener."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from raftkv_core import commands
from raftkv_core.errors import Unavailable
from raftkv_server.cli.errors import ExitCode
from raftkv_server.node.storage.backup import read_backup
from raftkv_server.reads.backups import BackupStream
from raftkv_testing.deployment import Deployment, wait_for
from tests.client.cli.admin_cluster import Cluster
from tests.support.commands import said_here


@pytest.fixture
def cluster(serve: Callable[..., Any], tmp_path: Path) -> Cluster:
    """Three revisions of one key, which take several chunks of a backup."""
    (tmp_path / "boss").write_text("boss")
    served = serve(token_file=str(tmp_path / "boss"))
    served.call(lambda: [served.store.put(b"a", digit * 300_000) for digit in (b"1", b"2", b"3")])
    return Cluster(served, tmp_path)


def test_backup_downloaded_by_an_admin_can_be_restored(cluster: Cluster, tmp_path: Path) -> None:
    """The file is private and dated, and the audit log names who took it. Other names get none."""
    file = tmp_path / "backup"
    cluster.add("ops", "--admin")
    cluster.add("reader", "--read", "*")
    assert cluster.run("backup", str(file), caller="reader")[0] == ExitCode.CONFIGURATION
    assert not list(tmp_path.glob("backup*"))
    status, said, _errors = cluster.run("backup", str(file), caller="ops")
    assert (status, "every write that was acknowledged" in said, file.stat().st_mode & 0o777) == (0, True, 0o600)
    request = {"event": "backup_request", "name": "ops", "outcome": "done"}
    wait_for(lambda: request in cluster.served.store.audited, "the line in the audit log")
    restored = said_here("restore", file, "--config", Deployment(tmp_path / "new", storage="memory").config)
    assert (restored.returncode, "1 keys as of revision 3" in restored.stdout) == (0, True), restored.stderr


@pytest.mark.parametrize("fault", ["node lost", "cut short", "damaged"])
def test_failed_backup_download_keeps_the_existing_file(
    cluster: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fault: str
) -> None:
    """This holds even if the response looks complete, as it may behind a proxy."""
    whole = BackupStream.chunks

    async def broken(stream: BackupStream) -> Any:
        first, *rest = [chunk async for chunk in whole(stream)]
        yield first
        if fault == "node lost":
            raise Unavailable("the node is away")
        if fault == "damaged":
            yield b"".join(rest).replace(b"1111", b"1211", 1)

    monkeypatch.setattr(BackupStream, "chunks", broken)
    file = tmp_path / "backup"
    file.write_bytes(b"precious")
    assert cluster.run("backup", str(file), "--force")[0] == ExitCode.NOT_APPLIED
    assert [each.read_bytes() for each in tmp_path.glob("backup*")] == [b"precious"]


def test_backup_without_a_quorum_requires_the_stale_option(
    cluster: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A backup taken with --stale records that it may lack writes."""

    async def cut_off(*_arguments: object, **_options: object) -> None:
        raise Unavailable("no leader")

    monkeypatch.setattr(cluster.served.store, "get_many", cut_off)
    refused = cluster.served.management.get("/v1/backup", Authorization="Bearer boss")
    assert (refused.status, "--stale" in refused.json()["detail"]) == (503, True)
    assert cluster.run("backup", str(tmp_path / "backup"), "--stale")[0] == 0
    assert read_backup(tmp_path / "backup").label.complete_s is None


def test_restore_warns_if_members_differ_from_the_backup(cluster: Cluster, tmp_path: Path) -> None:
    """Here node4 has replaced node3, and lists no members. The right list, and a new cluster, get no warning."""
    reports = [commands.report(f"node{number}", [1], low_space=False) for number in (1, 2, 4)]
    cluster.served.call(lambda: [cluster.served.store.apply(report) for report in reports])
    assert cluster.run("backup", str(tmp_path / "backup"))[0] == 0
    said = {}
    for numbers in ("123", "4", "56", "124", "567"):
        members = ", ".join(f'node{each} = "127.0.0.1:700{each}"' for each in numbers if numbers != "4")
        (config := tmp_path / f"{numbers}.toml").write_text(
            f'cluster.members = {{ {members} }}\nstorage.use = "memory"\nconsensus.use = "pysyncobj"\n'
            f'[node]\nid = "node{numbers[0]}"\nraft_bind = "127.0.0.1:700{numbers[0]}"\n'
            f'data_dir = "{tmp_path / numbers}"\n'
        )
        restored = said_here("restore", tmp_path / "backup", "--config", config)
        assert restored.returncode == 0, restored.stderr
        said[numbers] = restored.stderr
    assert "starts only when node3 responds" in said["123"]
    assert "had 3 members (node1, node2, node4), but the restored one will have only 1" in said["4"]
    assert "will have only 2" in said["56"]
    assert said["124"] == said["567"] == ""


def test_compact_drops_the_history_after_a_confirmation(cluster: Cluster) -> None:
    """The given revision stays readable. Repeating it is no error, and a revision in the future is refused."""

    def readable() -> list[int]:
        return [each for each in (1, 2, 3) if cluster.run("get", "a", f"--revision={each}")[0] == 0]

    assert cluster.run("compact")[0] == cluster.run("compact", "--yes", "--revision=4")[0] == ExitCode.CONFIGURATION
    assert readable() == [1, 2, 3]
    assert cluster.run("compact", "--yes", "--revision=2") == (0, "the history before revision 2 is gone\n", "")
    assert readable() == [2, 3]
    assert json.loads(cluster.run("compact", "--yes", "--json")[1]) == {"revision": 3}
    assert (cluster.run("compact", "--yes", "--revision=2")[0], readable()) == (0, [3])


@pytest.mark.long
def test_compacted_values_are_gone_when_compact_returns(tmp_path: Path) -> None:
    """Watches and stale reads ask storage, which would show the compaction only at its next commit."""
    with Deployment(tmp_path, storage="memory", extra="[limits]\ncommit_delay_ms = 10_000").started() as node:
        for value in (b"secret", b"harmless"):
            assert node.request("PUT", "/v1/kv/a", value).status < 300
        old = "/v1/kv/a?revision=1&level=stale"
        assert node.request("GET", "/v1/kv/a").status == node.request("GET", old).status == 200
        assert said_here("compact", "--yes", f"--url=http://127.0.0.1:{node.management_port}").returncode == 0
        assert node.request("GET", old).status == 410
