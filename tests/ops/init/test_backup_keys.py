"""`raftkv init --rotate-backup-key` and `--drill`."""

from __future__ import annotations

import asyncio
import os
import re
import shlex
from datetime import datetime, timezone
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from raftkv_backup import cli_operations, service
from raftkv_backup.backup_loop import BackupLoop

from plugins.backup.tests.rig import Rig
from tests.ops.init.folders import BACKUP, configuration, contents, init
from tests.support.commands import said_here
from tools.docs.check import ROOT

pytestmark = pytest.mark.sidecar


def recipients(node: Path) -> list[str]:
    return list(configuration(node).extensions["service"][0].settings["recipients"])


@pytest.mark.parametrize("has_second", [False, True])
def test_rotated_backup_key_is_used_by_existing_added_and_restored_nodes(tmp_path: Path, has_second: bool) -> None:
    """The old key stays in the file, and a colleague's key stays a recipient."""
    init(folder := tmp_path / "c", "--hosts", "kv1", "--backup", "/mnt/backups")
    [old], others = recipients(folder / "node1"), [cli_operations.make_key()[1]] * has_second
    listed = f"recipients = {[old, *others]}\n" * has_second
    (folder / "raftkv.toml").write_text(f"[service.backup]\n{listed}")
    assert "as long as `raftkv backups list` shows" in init(folder, "--rotate-backup-key").stdout
    first, new = cli_operations.public_keys(folder / "backup.key")
    init(folder, "--add", "kv2")
    init(folder, "--restore", BACKUP, "--hosts", "kv3")
    assert (first, [recipients(folder / f"node{number}") for number in "123"]) == (old, [[new, *others]] * 3)


@pytest.mark.long
def test_key_rotation_removes_the_old_key_from_kubernetes_manifests(tmp_path: Path) -> None:
    """Only the key file and the list of former keys still name the old one."""
    init(folder := tmp_path / "kv", "--kubernetes", "--backup", "s3://bucket")
    init(folder, "--rotate-backup-key")
    old, _new = cli_operations.public_keys(folder / "backup.key")
    naming = {name for name, content in contents(folder).items() if old.encode() in content}
    assert naming == {"backup.key", "hosts/retired-backup-keys"}


@pytest.mark.parametrize("is_lost", [False, True])
@pytest.mark.parametrize("place", [("--hosts", "kv1,kv2"), ("--kubernetes",)], ids=["machines", "kubernetes"])
@pytest.mark.long
def test_key_rotation_is_refused_if_a_node_overrides_the_backup_recipients(
    tmp_path: Path, place: tuple[str, ...], is_lost: bool
) -> None:
    """It would go on with another key. Nothing is changed."""
    init(folder := tmp_path / "c", *place, "--backup", "/mnt/backups")
    [key] = cli_operations.public_keys(folder / "backup.key")
    file = folder / ("node2/raftkv.toml" if "--hosts" in place else "kubernetes/nodes.yaml")
    file.write_text(file.read_text().replace(key, cli_operations.make_key()[1], 1))
    if is_lost:
        (folder / "backup.key").write_text(cli_operations.make_key()[0])
    before = contents(folder)
    done = said_here("init", folder, *(["--backup", "/mnt/backups"] if is_lost else ["--rotate-backup-key"]))
    assert (done.returncode, "overrides the setting `recipients`" in done.stderr, contents(folder)) == (
        2,
        True,
        before,
    )


@pytest.mark.parametrize("lack", ["the current key", "the file", "all recipients"])
@pytest.mark.long
def test_init_warns_if_the_key_file_lacks_the_current_key(tmp_path: Path, lack: str) -> None:
    """That copy could replace the only good one, so `init` warns instead."""
    init(folder := tmp_path / "c", "--hosts", "kv1", "--backup", "/mnt/backups")
    if lack == "the current key":
        (folder / "backup.key").write_text(cli_operations.make_key()[0])
    elif lack == "the file":
        (folder / "backup.key").unlink()
    else:
        (folder / "raftkv.toml").write_text(f"[service.backup]\nrecipients = {[cli_operations.make_key()[1]]}\n")
    done = init(folder, "--backup", "/mnt/backups")
    assert ("keep a copy" in done.stdout, "replace no" in done.stderr) == (False, True)


@pytest.mark.long
def test_restore_uses_the_key_file_option_instead_of_the_folders_backup_key(tmp_path: Path) -> None:
    """The folder's stale key file retires no key, and is not named as the one to keep."""
    init(folder := tmp_path / "c", "--hosts", "kv1", "--backup", "/mnt/backups")
    (folder / "backup.key").rename(vault := tmp_path / "vault.key")
    (folder / "backup.key").write_text(cli_operations.make_key()[0])
    done = init(folder, "--restore", BACKUP, "--hosts", "kv2", "--backup", "/mnt/backups", "--key-file", vault)
    assert (recipients(folder / "node2"), f"Only {vault} can" in done.stdout) == (
        cli_operations.public_keys(vault),
        True,
    )


@pytest.mark.long
def test_rotation_drops_a_second_recipient_whose_key_is_in_the_key_file_and_warns(tmp_path: Path) -> None:
    """The owner of the retired key cannot bring it back in place of the new key."""
    init(folder := tmp_path / "c", "--hosts", "kv1", "--backup", "/mnt/backups")
    [first], (private_key, other), file = (
        recipients(folder / "node1"),
        cli_operations.make_key(),
        folder / "backup.key",
    )
    (folder / "raftkv.toml").write_text(f"[service.backup]\nrecipients = {[first, other]}\n")
    file.write_text(file.read_text() + private_key)
    assert f"{other} is no longer a recipient" in init(folder, "--rotate-backup-key").stderr
    file.write_text(private_key)
    assert "before a backup key rotation" in said_here("init", folder, "--backup", "/mnt/backups").stderr


@pytest.mark.long
def test_rotation_writes_through_a_symlinked_key_file(tmp_path: Path) -> None:
    """The vault gets the new key, and the link stays."""
    init(folder := tmp_path / "c", "--hosts", "kv1", "--backup", "/mnt/backups")
    (folder / "backup.key").symlink_to((folder / "backup.key").rename(vault := tmp_path / "vault.key"))
    init(folder, "--rotate-backup-key")
    assert (cli_operations.public_keys(vault)[1:], (folder / "backup.key").is_symlink()) == (
        recipients(folder / "node1"),
        True,
    )


def test_a_key_can_be_appended_to_a_file_without_a_last_newline(tmp_path: Path) -> None:
    """Both keys are read, as after a copy from a password manager and `age-keygen >>`."""
    (old, first), (new, second) = cli_operations.make_key(), cli_operations.make_key()
    (tmp_path / "key").write_text(old.rstrip() + new)
    assert cli_operations.public_keys(tmp_path / "key") == [first, second]


def test_documented_restore_drill_creates_a_cluster_with_backups_disabled(tmp_path: Path, monkeypatch: Any) -> None:
    """It takes no folder of an existing cluster."""

    async def back_up() -> Rig:
        async with (rig := Rig(tmp_path)).service():
            await rig.put("a")
        return rig

    rig = asyncio.run(back_up())
    monkeypatch.chdir(tmp_path)
    [line] = re.findall(r"\$ raftkv (init drill .*)", (ROOT / "docs/run/backups.md").read_text())
    words = shlex.split(line.replace("$RAFTKV_BACKUP_TARGET", str(rig.target)))
    assert "1 keys" in rig.command(*words)[1]
    assert not configuration(tmp_path / "drill/node1").extensions.get("service")
    assert "needs a new folder" in rig.command(*words)[1]


@pytest.mark.parametrize("command", ["verify", pytest.param("restore", marks=pytest.mark.long)])
def test_backup_key_can_be_read_from_a_pipe(tmp_path: Path, command: str) -> None:
    """As with `--key-file <(pass show backups)`, `verify` succeeds, and a restore's folder gets the key."""

    async def back_up() -> Rig:
        async with (rig := Rig(tmp_path)).service():
            await rig.put("a")
        return rig

    rig, (reading, writing) = asyncio.run(back_up()), os.pipe()
    with os.fdopen(reading, "rb"):
        with os.fdopen(writing, "wb") as pipe:
            pipe.write(key := rig.key_file.read_bytes())
        if command == "verify":
            assert rig.command("backups", "verify", "--max-age", "1h", "--key-file", f"/dev/fd/{reading}")[0] == 0
        else:
            init(tmp_path / "c", "--restore", rig.target, "--hosts", "kv1", "--key-file", f"/dev/fd/{reading}")
            assert (tmp_path / "c/backup.key").read_bytes() == key


@pytest.mark.parametrize("order", ["old new", "new old", "expired new", "new old unused"])
@pytest.mark.long
def test_restore_into_a_new_folder_does_not_reuse_a_rotated_out_backup_key(tmp_path: Path, order: str) -> None:
    """The new nodes get the file's last key that the backups have not given up."""
    keys = {name: cli_operations.make_key() for name in ("old", "new", "expired", "unused")}

    async def back_up() -> Rig:
        rig = Rig(tmp_path)
        for name in ("old", "new"):
            async with rig.service(recipients=(keys[name][1],)):
                await rig.put(name)
                await rig.full()
        return rig

    rig = asyncio.run(back_up())
    rig.key_file.write_text("".join(keys[name][0] for name in order.split()))
    init(tmp_path / "c", "--restore", rig.target, "--key-file", rig.key_file, "--hosts", "kv1")
    assert recipients(tmp_path / "c/node1") == [keys["unused" if "unused" in order else "new"][1]]


@pytest.mark.parametrize("stale", ["key file", "folder", "key in a new folder"])
@pytest.mark.long
def test_restore_warns_of_a_retired_key(tmp_path: Path, stale: str) -> None:
    """A copy from before a rotation does not bring its key back in silence, and the advised rotation replaces it."""
    init(folder := tmp_path / "c", "--hosts", "kv1", "--backup", tmp_path / "target")
    old_key, [old], (new_key, new) = (
        (folder / "backup.key").read_text(),
        recipients(folder / "node1"),
        cli_operations.make_key(),
    )

    async def back_up() -> tuple[Rig, str]:
        rig, times = Rig(tmp_path), []
        for key in (old, new):
            async with rig.service(recipients=(key,)):
                await rig.put(key)
                await rig.full()
            times.append(datetime.now(timezone.utc).isoformat())
        return rig, times[0]

    rig, before = asyncio.run(back_up())
    rig.key_file.write_text(old_key + new_key * (stale == "folder"))
    folder, at = (folder, ()) if stale == "folder" else (tmp_path / "d", ("--at", before))
    if stale == "key in a new folder":
        folder.mkdir()
        (folder / "backup.key").write_text(old_key)
        rig.key_file.write_text(new_key)
        at = ()
    said = init(folder, "--restore", rig.target, "--key-file", rig.key_file, "--hosts", "kv2", *at)
    assert f"{old}, which was replaced" in said.stderr
    assert "keep a copy" not in said.stdout
    init(folder, "--rotate-backup-key")
    assert recipients(max(folder.glob("node*"))) == cli_operations.public_keys(folder / "backup.key")[-1:] != [old]


@pytest.mark.parametrize(
    ("history", "is_retired"),
    [("c:old", False), ("c:old d:old", False), ("c:old d:old d:new", True), ("d:old d:new c:old", False)],
)
@pytest.mark.long
def test_key_stays_retired_after_the_cluster_is_renamed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, history: str, is_retired: bool
) -> None:
    """A restore into a new folder renames the cluster. A key that is still in use can be deployed."""
    keys = {name: cli_operations.make_key() for name in ("old", "new")}

    def named_leader(name: str, *args: Any, **options: Any) -> BackupLoop:
        return BackupLoop(*args, **options | {"cluster": name})

    async def back_up() -> Rig:
        rig = Rig(tmp_path)
        for step in history.split():
            name, key = step.split(":")
            monkeypatch.setattr(service, "BackupLoop", partial(named_leader, name))
            async with rig.service(recipients=(keys[key][1],)):
                await rig.put(step)
                await rig.full()
        return rig

    rig = asyncio.run(back_up())
    found = cli_operations.find_key_history(str(rig.target), [keys["old"][1]], None)
    assert found.replaced == [keys["old"][1]] * is_retired
    rig.key_file.write_text(keys["new"][0] + keys["old"][0])
    for host in ("kv1", "kv2"):  # a new folder, and then the same
        init(folder := tmp_path / "e", "--restore", rig.target, "--key-file", rig.key_file, "--hosts", host)
        [recipient] = recipients(max(folder.glob("node*")))
        assert (recipient == keys["old"][1]) != is_retired
        record = folder / "hosts/retired-backup-keys"
        assert not (record.exists() and recipient in record.read_text())


@pytest.mark.long
def test_restore_advises_keeping_both_key_files_if_they_differ(tmp_path: Path) -> None:
    """A copy of the folder's file must not replace the only key of the kept backups."""

    async def back_up() -> Rig:
        async with (rig := Rig(tmp_path)).service():
            await rig.put("a")
        return rig

    rig = asyncio.run(back_up())
    (folder := tmp_path / "c").mkdir()
    (folder / "backup.key").write_text(cli_operations.make_key()[0])
    said = init(folder, "--restore", rig.target, "--key-file", rig.key_file, "--hosts", "kv1")
    assert "keep a copy of both" in said.stderr
    assert "Only" not in said.stdout


def test_dangling_key_file_symlink_is_not_replaced(tmp_path: Path) -> None:
    """A new key would take its place, and its copy later that of the vault's key."""
    (tmp_path / "backup.key").symlink_to("vault/key")
    assert "links to a missing file" in said_here("init", tmp_path, "--hosts", "kv1", "--backup", "/mnt/b").stderr
    assert (tmp_path / "backup.key").is_symlink()


@pytest.mark.long
def test_replacing_a_lost_key_keeps_other_recipients(tmp_path: Path) -> None:
    """After the manual's steps for a lost key, the nodes encrypt for the new key and the colleague's."""
    init(folder := tmp_path / "c", "--hosts", "kv1", "--backup", "/mnt/backups")
    [lost], other, (private_key, new) = (
        recipients(folder / "node1"),
        cli_operations.make_key()[1],
        cli_operations.make_key(),
    )
    (folder / "raftkv.toml").write_text(f"[service.backup]\nrecipients = {[lost, other]}\n")
    (folder / "backup.key").write_text(private_key)
    init(folder, "--backup", "/mnt/backups")
    assert recipients(folder / "node1") == [new, other]


@pytest.mark.long
def test_replacing_a_lost_key_updates_recipients_edited_in_a_nodes_config(tmp_path: Path) -> None:
    """That edit has not reached the shared file yet."""
    init(folder := tmp_path / "c", "--hosts", "kv1", "--backup", "/mnt/backups")
    [lost], other, (private_key, new) = (
        recipients(folder / "node1"),
        cli_operations.make_key()[1],
        cli_operations.make_key(),
    )
    own = folder / "node1/raftkv.toml"
    own.write_text(own.read_text().replace(f'"{lost}"', f'"{lost}", "{other}"'))
    (folder / "backup.key").write_text(private_key)
    init(folder, "--backup", "/mnt/backups")
    assert recipients(folder / "node1") == [new, other]


@pytest.mark.long
def test_deleted_plugin_is_removed_from_nodes_when_the_backup_key_is_replaced(tmp_path: Path) -> None:
    """The nodes' folders lose their copies of it."""
    init(folder := tmp_path / "c", "--hosts", "kv1", "--backup", "/mnt/backups")
    (folder / "plugins/old.py").write_text("# a plugin")
    init(folder, "--update")
    (folder / "plugins/old.py").unlink()
    (folder / "backup.key").write_text(cli_operations.make_key()[0])
    init(folder, "--backup", "/mnt/backups")
    assert "node1/plugins/old.py" not in contents(folder)


@pytest.mark.long
def test_init_with_another_admins_key_file_keeps_all_recipients(tmp_path: Path) -> None:
    """The first admin can still read later backups."""
    init(folder := tmp_path / "c", "--hosts", "kv1", "--backup", "/mnt/backups")
    [first], (private_key, other) = recipients(folder / "node1"), cli_operations.make_key()
    (folder / "raftkv.toml").write_text(f"[service.backup]\nrecipients = {[first, other]}\n")
    (folder / "backup.key").write_text(private_key)
    init(folder, "--backup", "/mnt/backups")
    assert recipients(folder / "node1") == [first, other]
    assert "hosts/retired-backup-keys" not in contents(folder)


@pytest.mark.long
def test_restore_applies_both_a_new_backup_key_and_the_storage_option(tmp_path: Path) -> None:
    """Both the key and `--storage` change the shared file."""
    init(folder := tmp_path / "c", "--hosts", "kv1", "--backup", "/mnt/backups")
    [lost], (private_key, new) = recipients(folder / "node1"), cli_operations.make_key()
    (folder / "raftkv.toml").write_text(f"[service.backup]\nrecipients = {[lost]}\n")
    (folder / "backup.key").write_text(private_key)
    init(folder, "--restore", BACKUP, "--hosts", "kv2", "--backup", "/mnt/backups", "--storage", "memory")
    assert recipients(folder / "node2") == [new]
    assert 'use = "memory"' in (folder / "node2/raftkv.toml").read_text()
