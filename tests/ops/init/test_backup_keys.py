"""`raftkv init --rotate-backup-key` and `--drill`."""

from __future__ import annotations

import asyncio
import re
import shlex
from datetime import date
from pathlib import Path
from typing import Any

import pytest
from raftkv_backup import api

from plugins.backup.tests.rig import Rig
from tests.ops.init.folders import BACKUP, configuration, contents, init
from tests.support.commands import said_here
from tools.docs.check import ROOT

pytestmark = [pytest.mark.http, pytest.mark.sidecar, pytest.mark.lmdb, pytest.mark.backup]


def recipients(node: Path) -> list[str]:
    return list(configuration(node).extensions["service"][0].settings["recipients"])


@pytest.mark.parametrize("has_second", [False, pytest.param(True, marks=pytest.mark.long)])
@pytest.mark.long
def test_present_added_and_restored_nodes_get_the_new_key(tmp_path: Path, has_second: bool) -> None:
    """The old key stays in the file for as long as `keep` says, and a colleague's key stays a recipient."""
    init(folder := tmp_path / "c", "--hosts", "kv1", "--backup", "/mnt/backups")
    [old], others = recipients(folder / "node1"), [api.make_key()[1]] * has_second
    listed = f"recipients = {[old, *others]}\n" * has_second
    (folder / "raftkv.toml").write_text(f'[service.backup]\nkeep = "daily for 100 days"\n{listed}')
    [until] = re.findall(r"needed until ([\d-]+)", init(folder, "--rotate-backup-key").stdout)
    assert 99 <= (date.fromisoformat(until) - date.today()).days <= 102
    first, new = api.public_keys(folder / "backup.key")
    init(folder, "--add", "kv2")
    init(folder, "--restore", BACKUP, "--hosts", "kv3")
    assert (first, [recipients(folder / f"node{number}") for number in "123"]) == (old, [[new, *others]] * 3)


@pytest.mark.long
def test_pods_get_the_new_key(tmp_path: Path) -> None:
    """Only the key file and the list of former keys still name the old one."""
    init(folder := tmp_path / "kv", "--kubernetes", "--backup", "s3://bucket")
    init(folder, "--rotate-backup-key")
    old, _new = api.public_keys(folder / "backup.key")
    naming = {name for name, content in contents(folder).items() if old.encode() in content}
    assert naming == {"backup.key", "hosts/retired-backup-keys"}


@pytest.mark.long
def test_a_node_with_its_own_recipients_stops_the_rotation(tmp_path: Path) -> None:
    """It would go on with another key. Nothing is changed."""
    init(folder := tmp_path / "c", "--hosts", "kv1,kv2", "--backup", "/mnt/backups")
    file = folder / "node2/raftkv.toml"
    file.write_text(file.read_text().replace(recipients(file.parent)[0], api.make_key()[1]))
    before, done = contents(folder), said_here("init", folder, "--rotate-backup-key")
    assert (done.returncode, "recipients" in done.stderr, contents(folder)) == (2, True, before)


def test_the_manuals_drill_has_no_backups(tmp_path: Path, monkeypatch: Any) -> None:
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


@pytest.mark.long
def test_a_lost_key_is_replaced_beside_a_colleagues_key(tmp_path: Path) -> None:
    """After the manual's steps for a lost key, the nodes encrypt for the new key and the colleague's."""
    init(folder := tmp_path / "c", "--hosts", "kv1", "--backup", "/mnt/backups")
    [lost], other, (private_key, new) = recipients(folder / "node1"), api.make_key()[1], api.make_key()
    (folder / "raftkv.toml").write_text(f"[service.backup]\nrecipients = {[lost, other]}\n")
    (folder / "backup.key").write_text(private_key)
    init(folder, "--backup", "/mnt/backups")
    assert recipients(folder / "node1") == [new, other]


@pytest.mark.long
def test_a_lost_key_is_replaced_in_recipients_that_all_nodes_list(tmp_path: Path) -> None:
    """That edit has not reached the shared file yet."""
    init(folder := tmp_path / "c", "--hosts", "kv1", "--backup", "/mnt/backups")
    [lost], other, (private_key, new) = recipients(folder / "node1"), api.make_key()[1], api.make_key()
    own = folder / "node1/raftkv.toml"
    own.write_text(own.read_text().replace(f'"{lost}"', f'"{lost}", "{other}"'))
    (folder / "backup.key").write_text(private_key)
    init(folder, "--backup", "/mnt/backups")
    assert recipients(folder / "node1") == [new, other]


@pytest.mark.long
def test_a_colleagues_key_file_retires_no_key(tmp_path: Path) -> None:
    """The first admin can still read later backups."""
    init(folder := tmp_path / "c", "--hosts", "kv1", "--backup", "/mnt/backups")
    [first], (private_key, other) = recipients(folder / "node1"), api.make_key()
    (folder / "raftkv.toml").write_text(f"[service.backup]\nrecipients = {[first, other]}\n")
    (folder / "backup.key").write_text(private_key)
    init(folder, "--backup", "/mnt/backups")
    assert recipients(folder / "node1") == [first, other]
    assert "hosts/retired-backup-keys" not in contents(folder)


@pytest.mark.long
def test_a_restore_with_a_new_key_keeps_its_other_options(tmp_path: Path) -> None:
    """Both the key and `--storage` change the shared file."""
    init(folder := tmp_path / "c", "--hosts", "kv1", "--backup", "/mnt/backups")
    [lost], (private_key, new) = recipients(folder / "node1"), api.make_key()
    (folder / "raftkv.toml").write_text(f"[service.backup]\nrecipients = {[lost]}\n")
    (folder / "backup.key").write_text(private_key)
    init(folder, "--restore", BACKUP, "--hosts", "kv2", "--backup", "/mnt/backups", "--storage", "memory")
    assert recipients(folder / "node2") == [new]
    assert 'use = "memory"' in (folder / "node2/raftkv.toml").read_text()
