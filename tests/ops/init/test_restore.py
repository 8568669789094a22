"""`raftkv init --restore` and `--backup`: the files that they write, and what they refuse. The recipes on real
machines are in tests/hosts/test_recovery_page.py."""

from __future__ import annotations

import gzip
import hashlib
import lzma
from base64 import b64decode
from pathlib import Path
from unittest import mock

import pytest

from raftkv_core import commands
from raftkv_ops.init.toml_editing import parse
from raftkv_server.backups import read_records
from raftkv_testing.ports import free_http_port
from tests.ops.init.folders import BACKUP, configuration, contents, init, objects
from tests.server.fsm.harness import Node, Storages
from tests.support.admin_env import read_admin_env
from tests.support.commands import run_here, said_here

pytestmark = pytest.mark.sidecar

HOSTS = "kv1,kv2,kv3"


def variable(folder: Path, name: str) -> str:
    return read_admin_env(folder).get(name, "")


@pytest.mark.long
def test_restore_into_the_old_folder_keeps_client_credentials(tmp_path: Path) -> None:
    """Also after a move. The nodes get new ids and one file; later nodes get no backup."""
    init(tmp_path / "c", "--hosts", HOSTS, "--http-port", "9080", "--backup", "/mnt/backups")
    (tmp_path / "moved").mkdir()
    before = contents(folder := (tmp_path / "c").rename(tmp_path / "moved/c"))
    done = init(folder, "--restore", BACKUP, "--hosts", "new1,kv2,new3", "--min-revision", "77")
    assert "without node1, node2, node3" in done.stderr
    assert "of another cluster" in done.stderr
    assert f"raftkv deploy {folder} --wheel " in done.stdout
    init(folder, "--add", "new4")
    after = contents(folder)
    assert {name for name in before if before[name] != after[name]} == {
        "admin.env",
        *(f"hosts/node{n}" for n in "123"),
    }
    assert after["restore.backup"] == BACKUP.read_bytes()
    mark = after["node4/restore"]
    assert mark.decode().split()[2:] == [hashlib.sha256(BACKUP.read_bytes()).hexdigest(), "--min-revision=77"]
    assert [after.get(f"node{number}/restore") for number in "4567"] == [mark, mark, mark, None]
    assert after["node4/admin.token"] == before["admin.token"]
    new = configuration(folder / "node4")
    assert new.cluster.members == {"node4": "new1:9088", "node5": "kv2:9088", "node6": "new3:9088"}
    assert (new.node.bootstrap, new.extensions) == (True, configuration(folder / "node1").extensions)
    assert variable(folder, "RAFTKV_URL") == ",".join(
        f"https://{host}:9080" for host in ("new1", "kv2", "new3", "new4")
    )
    assert variable(folder, "RAFTKV_CA_FILE") == str(folder / "ca.pem")


def test_restore_warns_if_the_cluster_has_fewer_members_than_the_backup(tmp_path: Path) -> None:
    """The backup names its members. A trial is restored where it lies."""
    with Node(Storages("memory", tmp_path)) as node:
        node.begin()
        node.do(commands.put(b"key", b"value"), *(commands.report(f"node{n}", [1], low_space=False) for n in "125"))
        (tmp_path / "backup").write_bytes(node.stream())
    done = init(tmp_path / "c", "--restore", tmp_path / "backup", "--hosts", "127.0.0.2")
    assert "had 3 members (node1, node2, node5), but the restored one will have only 1" in done.stderr
    data = tmp_path / "c/node1/data"
    assert ((data / "identity.json").exists(), (data / "unrestored").exists()) == (True, False)


def test_node_stays_marked_as_unrestored_after_a_failed_restore(tmp_path: Path) -> None:
    """Also after a failed restore. With that mark, a node that runs where it lies begins no empty cluster."""
    init(tmp_path / "c", "--restore", BACKUP, "--hosts", HOSTS)
    (tmp_path / "damaged").write_bytes(BACKUP.read_bytes()[:-1] + b"?")
    assert said_here("restore", tmp_path / "damaged", "--config", tmp_path / "c/node1/raftkv.toml").returncode
    assert (tmp_path / "c/node1/data/unrestored").exists()


def test_restore_converts_an_etcd_snapshot(tmp_path: Path) -> None:
    """Where that cannot be done, the error names the command. A member's folder stands for its file."""
    packed = Path(__file__).parents[3] / "plugins/transport_etcd/tests/snapshots/etcd-3.7.db.xz"
    (snapshot := tmp_path / "snapshot.db").write_bytes(lzma.decompress(packed.read_bytes()))
    assert "raftkv etcd convert" in said_here("init", tmp_path / "c", "--hosts", HOSTS, "--restore", snapshot).stderr
    with mock.patch("raftkv_transport_etcd.migration.preflight.Findings.confirm"):
        init(tmp_path / "c", "--restore", snapshot, "--hosts", HOSTS)
    assert b"app/large" in dict(read_records([(tmp_path / "c/restore.backup").read_bytes()], b""))
    assert "raftkv etcd convert" in said_here("restore", snapshot, "-c", tmp_path / "c/node1/raftkv.toml").stderr
    (archive := tmp_path / "snapshot.gz").write_bytes(gzip.compress(snapshot.read_bytes()))
    assert "105 keys" in said_here("init", tmp_path / "d", "--hosts", HOSTS, "--restore", archive).stdout
    assert "raftkv etcd convert" in said_here("restore", archive, "-c", tmp_path / "c/node1/raftkv.toml").stderr
    (snap := tmp_path / "etcd/member/snap").mkdir(parents=True)
    snapshot.rename(snap / "db")
    refused = said_here("init", tmp_path / "d", "--hosts", HOSTS, "--restore", tmp_path / "etcd")
    assert f"raftkv etcd convert {snap}/db" in refused.stderr


def test_refused_restore_changes_nothing(tmp_path: Path) -> None:
    """Neither in an old folder nor by leaving a new one."""
    old, new, damaged, empty = (tmp_path / name for name in ("old", "new", "damaged", "empty"))
    init(old, "--hosts", HOSTS, "--backup", "/mnt/backups")
    init(tmp_path / "other", "--hosts", HOSTS, "--backup", "/mnt/backups")
    damaged.write_bytes(BACKUP.read_bytes()[:-1] + b"?")
    empty.mkdir()
    key, before = old / "backup.key", contents(tmp_path)
    for words, cause in [
        ((old, "--hosts", HOSTS, "--restore", damaged), "damaged"),
        ((new, "--hosts", HOSTS, "--restore", damaged), "damaged"),
        ((new, "--hosts", HOSTS, "--restore", ""), "neither a backup file"),
        ((new, "--hosts", HOSTS, "--restore", empty), "pass --key-file"),
        ((new, "--hosts", HOSTS, "--restore", empty, "--key-file", key), "no backups"),
        ((new, "--hosts", HOSTS, "--restore", BACKUP, "--at", "14:02"), "holds a single backup"),
        (
            (new, "--hosts", HOSTS, "--restore", BACKUP, "--short-revisions", "--min-revision", "9" * 15),
            "below 10^14",
        ),
        ((new, "--hosts", HOSTS, "--min-revision", "1"), "--min-revision requires --restore"),
        ((new, "--hosts", HOSTS, "--backup", "s3://user:hush@bucket"), "credentials file"),
        ((new, "--hosts", HOSTS, "--backup", "s3://bucket", "--credentials-file", key), "holds a private key"),
        ((new, "--hosts", HOSTS, "--backup", ""), "must be a folder"),
        ((old, "--restore", BACKUP), "give one of --hosts"),
        ((old, "--add", "kv4", "--restore", BACKUP), "not with --add"),
        ((old, "--backup", "/mnt/elsewhere"), "backs up to /mnt/backups already"),
        ((old, "--backup", "/mnt/backups", "--key-file", tmp_path / "other/backup.key"), "different backup key"),
    ]:
        done = said_here("init", *words)
        assert (done.returncode != 0, done.stdout, "hush" in done.stderr) == (True, "", False), done
        assert cause in done.stderr
    assert contents(tmp_path) == before
    assert not new.exists()


@pytest.mark.parametrize("place", [("--hosts", HOSTS), ("--kubernetes",)], ids=["machines", "kubernetes"])
def test_nodes_get_bucket_credentials_but_not_the_private_backup_key(tmp_path: Path, place: tuple[str, ...]) -> None:
    """The same whether backups come with the cluster or later. Nothing here contacts the bucket."""
    folder, address = tmp_path / "kv", "s3://bucket/prod"
    init(folder, *place)
    said = init(folder, "--backup", address).stdout
    assert f"Only {folder}/backup.key can read them" in said
    assert f"fill in {folder}/backup.env and run: raftkv init {folder} --backup {address}" in said
    key = (folder / "backup.key").read_bytes()
    (folder / "backup.env").write_text("AWS_SECRET_ACCESS_KEY=hush\n")
    assert "fill in" not in init(folder, "--backup", address).stdout
    init(folder, "--add", "kv-3")
    files = contents(folder)
    if place == ("--kubernetes",):
        manifests = objects(folder)
        files |= {name: b64decode(text) for name, text in manifests["Secret/kv-credentials"]["data"].items()}
        texts, copies = list(manifests["ConfigMap/kv-nodes"]["data"].values()), [files["backup.env"]]
        assert all(
            parse(text.encode(), "")["service", "backup", "credentials_file"] == "backup.env" for text in texts
        )
    else:
        texts, copies = ([files[f"node{n}/{name}"] for n in "1234"] for name in ("raftkv.toml", "backup.env"))
        (service,) = configuration(folder / "node1").extensions["service"]
        assert (service.settings["target"], service.settings["recipients"][0].encode() in key) == (address, True)
    assert [str(text).count("[service.backup]") for text in texts] == [1, 1, 1, 1]
    assert set(copies) == {b"AWS_SECRET_ACCESS_KEY=hush\n"}
    assert {name: content for name, content in files.items() if b"AGE-SECRET" in content} == {"backup.key": key}
    names = ("TARGET", "KEY_FILE", "CREDENTIALS_FILE")
    assert [variable(folder, f"RAFTKV_BACKUP_{name}") for name in names] == [
        *(address, str(folder / "backup.key"), str(folder / "backup.env"))
    ]


def test_systemd_unit_escapes_special_characters_in_the_backup_path(tmp_path: Path) -> None:
    """systemd would otherwise split the path at the space, and expand the percent sign."""
    init(tmp_path / "c", "--hosts", HOSTS, "--backup", '/mnt/50% "a\\b"')
    assert 'ReadWritePaths="-/mnt/50%% \\"a\\\\b\\""\n' in (tmp_path / "c/node2/backup.conf").read_text()
    assert configuration(tmp_path / "c/node2").extensions["service"][0].settings["target"] == '/mnt/50% "a\\b"'


def test_up_with_fresh_option_deletes_nothing_if_the_backup_cannot_be_fetched(tmp_path: Path) -> None:
    """`up` also refuses to run with settings that would upload backups."""
    init(tmp_path / "c", "--hosts", HOSTS, "--backup", tmp_path)
    (kept := tmp_path / "data/node1/raftkv.toml").parent.mkdir(parents=True)
    kept.touch()
    (empty := tmp_path / "empty").mkdir()
    words = ["up", "--fresh", "--nodes=1", f"--data-dir={tmp_path}/data", f"--http-port={free_http_port(1)}"]
    environ = {"RAFTKV_BACKUP_KEY_FILE": str(tmp_path / "c/backup.key")}
    assert b"no backups" in run_here(*words, f"--restore={empty}", environ=environ).stderr
    assert run_here(*words, f"--restore={tmp_path}/missing", environ={}).returncode == 1
    environ["RAFTKV_SERVICE__BACKUP__TARGET"] = str(empty)
    assert b"must not upload backups" in run_here(*words, f"--restore={empty}", environ=environ).stderr
    assert sorted(path.name for path in (tmp_path / "data").iterdir()) == ["lock", "node1"]
