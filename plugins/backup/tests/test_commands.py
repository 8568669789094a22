"""`raftkv backups` on a folder: moments, damage, several epochs and mistakes."""

from __future__ import annotations

import asyncio
import re
import subprocess
import sys
import time
from collections.abc import Callable
from datetime import datetime, timedelta, timezone
from pathlib import Path
from typing import Any

import msgspec
import pytest
from raftkv_backup import cli_operations, encryption
from raftkv_backup.manifest import Cut, Manifest, Part
from raftkv_backup.series_listing import read_epochs, time_of
from raftkv_backup.target import Target

from plugins.backup.tests.rig import EPOCH, RECENT, Rig
from raftkv_testing import in_memory_store
from tests.support.commands import run_here
from tests.support.waiting import until


@pytest.fixture
def rig(play: Any) -> Rig:
    """An empty full backup, and an increment for each of the keys a, b and c."""

    async def scenario(rig: Rig) -> None:
        async with rig.service():
            await rig.saved()
            for key in "abc":
                await rig.put(key)

    return play(scenario)


def at(cut: Cut) -> str:
    return time_of(cut).isoformat(timespec="milliseconds")


def flip(path: Path) -> None:
    data = path.read_bytes()
    path.write_bytes(data[:-9] + bytes([data[-9] ^ 1]) + data[-8:])


def test_each_recipient_can_restore_alone(play: Any) -> None:
    """A spare key decrypts the full backup and the increments when all other keys are lost."""
    keys = [cli_operations.make_key() for _ in range(3)]

    async def scenario(rig: Rig) -> None:
        async with rig.service(recipients=tuple(public_key for _private_key, public_key in keys)):
            await rig.saved()
            await rig.put("a")

    rig = play(scenario)
    for private_key, _public_key in keys:
        rig.key_file.write_text(private_key)
        assert rig.verify()["keys"] == 1


@pytest.mark.parametrize("position", range(3))
def test_matching_key_may_be_anywhere_in_the_key_file(rig: Rig, position: int) -> None:
    """After two rotations, the key file has three keys, and any of them may be the one for a backup."""
    private_keys = [cli_operations.make_key()[0] for _ in range(2)]
    private_keys.insert(position, rig.key_file.read_text())
    rig.key_file.write_text("".join(private_keys))
    assert rig.verify()["keys"] == 3


def test_fetch_of_the_newest_backup_gives_no_warning(rig: Rig) -> None:
    """An operator who restores an intact backup is not told to doubt its data."""
    code, output = rig.command("backups", "fetch", str(rig.folder / "file"))
    assert code == 0
    assert "warning" not in output


def test_fetch_saves_any_restore_point_as_a_valid_backup_file(rig: Rig) -> None:
    """The file is an ordinary backup, for its owner only, and `verify` takes it."""
    cuts, file = rig.catalog.cuts, rig.folder / "file"
    assert [rig.answer("fetch", str(file), "--force", "--at", at(cut))["keys"] for cut in cuts] == [0, 1, 2, 3]
    assert rig.answer("verify", str(file))["digest"] == rig.verify()["digest"]
    assert file.stat().st_mode & 0o777 == 0o600
    assert "pass --force" in rig.command("backups", "fetch", str(file))[1]
    flip(file)
    assert rig.command("backups", "verify", str(file))[0] == 1
    [epoch] = rig.answer("list")
    [row] = epoch["backups"]
    assert (row["revision"], row["until_revision"], epoch["faults"]) == (0, 3, [])
    assert datetime.fromisoformat(row["until"].replace("Z", "+00:00")) == time_of(cuts[-1])


@pytest.mark.parametrize("harm", [flip, Path.unlink])
@pytest.mark.parametrize("what", ["part", "manifest"])
def test_corruption_error_reports_the_newest_restorable_time(
    rig: Rig, harm: Callable[[Path], None], what: str
) -> None:
    """No file appears, and the moment in the message can be restored."""
    *_, broken, last = rig.catalog.cuts
    name = broken.name if what == "manifest" else broken.part_names[0]
    harm(rig.target / name)
    code, text = rig.command("backups", "fetch", str(rig.folder / "file"))
    assert code == 1
    assert (last.name if (what, harm) == ("manifest", Path.unlink) else name) in text
    assert sorted(path.name for path in rig.folder.iterdir()) == ["backup.key", "target"]
    assert rig.answer("fetch", str(rig.folder / "file"), "--at", re.findall('--at "(.*)"', text)[0])["keys"] == 1
    if harm is Path.unlink:
        assert "the newest changes cannot be restored" in rig.command("backups", "list")[1]


def test_fetch_falls_back_to_an_older_full_backup_if_the_newest_is_corrupt(play: Any) -> None:
    """`fetch` warns and succeeds; `verify` fails. Without any full backup, both say so."""

    async def scenario(rig: Rig) -> None:
        async with rig.service():
            await rig.saved()
            await rig.full()
            await rig.put("a")

    rig = play(scenario)
    older, newer = (cut.part_names[0] for cut in rig.catalog.cuts if cut.is_full)
    flip(rig.target / newer)
    assert rig.answer("fetch", str(rig.folder / "file"))["faults"] == [f"{newer} is damaged"]
    assert rig.command("backups", "verify", *RECENT)[0] == 1
    flip(rig.target / older)
    assert "no backup at or before the requested time can be restored" in rig.command("backups", "verify", *RECENT)[1]


@pytest.mark.parametrize("is_compacted", [False, True])
def test_fetch_warns_if_the_requested_time_is_in_a_backup_gap(
    play: Any, monkeypatch: Any, is_compacted: bool
) -> None:
    """The state before an outage comes with a warning. A time at which the store was seen idle needs none."""
    now_s, hours_ago = time.time, [6]
    monkeypatch.setattr(time, "time", lambda: now_s() - hours_ago[0] * 3_600)

    async def scenario(rig: Rig) -> None:
        async with rig.service(full_interval_s=86_400):
            await rig.saved()
            hours_ago[0] = 4
            await rig.rounds(10)
            await rig.put("a")
        hours_ago[0] = 2
        rig.store.set_up(b=b"", c=b"", d=b"")
        if is_compacted:
            rig.store.compact(rig.store.revision)
        async with rig.service(full_interval_s=86_400):
            await rig.saved()
            await rig.put("after the gap")

    rig = play(scenario)
    idle, lost, late = (
        rig.command("backups", "fetch", str(rig.folder / hours), "--at", f"{hours} h ago") for hours in "531"
    )
    assert (idle[0], "warning" in idle[1]) == (0, False)
    assert (lost[0], "1 keys" in lost[1], "warning: the backups have no restore point between" in lost[1]) == (
        0,
        True,
        True,
    )
    assert "warning: the backups end at" in late[1]

    # The usual lag of an upload needs no warning, but even a few seconds in which changes were lost do.
    soon = time_of(rig.catalog.cuts[1]) + timedelta(seconds=2)
    _code, output = rig.command("backups", "fetch", str(rig.folder / "soon"), "--at", soon.isoformat())
    assert ("no restore point between" in output) == is_compacted
    hours_ago[0] = 0
    assert [rig.command("backups", "verify", "--max-age", age)[0] for age in ("1h", "3h", "soon")] == [1, 0, 2]
    hours_ago[0] = 24
    code, output = rig.command("backups", "verify", "--max-age", "1h")
    assert (code, "is dated in the future" in output) == (1, True), output


@pytest.mark.parametrize("later_keys", ["", "b"])
def test_full_backup_with_wrong_content_is_skipped(play: Any, later_keys: str) -> None:
    """Its parts match their manifest. It may be the newest cut, some log entries after the last increment."""

    async def scenario(rig: Rig) -> None:
        async with rig.service():
            await rig.saved()
            await rig.put("a")
        rig.store.compact(0)
        async with rig.service(full_interval_s=0.001):
            await until(lambda: rig.figure("full_revision") == 1)
        async with rig.service():
            for key in later_keys:
                await rig.put(key)

    rig = play(scenario)
    full = [cut for cut in rig.catalog.cuts if cut.is_full][-1]
    manifest = Manifest.decode(full, (rig.target / full.name).read_bytes())
    (rig.target / full.name).unlink()
    part = encryption.encrypt(b"rubbish", encryption.parse_recipients([rig.recipient]))
    cut, data = msgspec.structs.replace(manifest, parts=[Part.of(part)]).encode(EPOCH)
    (rig.target / cut.name).write_bytes(data)
    (rig.target / cut.part_names[0]).write_bytes(part)
    fetched = rig.answer("fetch", str(rig.folder / "file"))
    assert (fetched["keys"], cut.name in fetched["faults"][0]) == (1 + len(later_keys), True)


def test_deletion_during_listing_is_not_reported_as_corruption(rig: Rig, monkeypatch: Any) -> None:
    """Retention may run at any time. Folders of others, which may be unreadable, are not listed."""
    last, sizes = rig.catalog.cuts[-1], Target.sizes
    (rig.target / "lost+found").mkdir()

    def racing(self: Target, folder: str) -> dict[str, int]:
        assert folder.startswith(EPOCH)
        if folder.endswith("parts"):
            self.delete([last.name, *last.part_names])
        return sizes(self, folder)

    monkeypatch.setattr(Target, "sizes", racing)
    assert rig.answer("list")[0]["faults"] == []


def test_verify_fails_if_the_data_differs_from_the_recorded_digest(rig: Rig) -> None:
    """The mismatch is detected although all checksums are correct."""
    last = rig.catalog.cuts[-1]
    manifest = Manifest.decode(last, (rig.target / last.name).read_bytes())
    (rig.target / last.name).unlink()
    position = msgspec.structs.replace(manifest.position, keys_digest="0" * 16)
    cut, data = msgspec.structs.replace(manifest, position=position).encode(EPOCH)
    (rig.target / cut.name).write_bytes(data)
    code, text = rig.command("backups", "verify", *RECENT)
    assert (code, f"but the cluster had 3 keys with the digest {'0' * 16}" in text) == (1, True)


def test_verify_requires_the_epoch_option_if_the_target_has_several_epochs(
    rig: Rig, monkeypatch: Any, tmp_path: Path
) -> None:
    """A second cluster that uses the same target changes no backup of the first."""
    before = rig.objects()
    monkeypatch.setattr(in_memory_store, "_EPOCH", b"i" * 16)

    async def other() -> None:
        rig.store = in_memory_store.MachineStore()
        async with rig.service():
            await rig.put("z")

    asyncio.run(other())
    assert before.items() <= rig.objects().items()
    code, text = rig.command("backups", "verify", *RECENT)
    assert (code, re.findall(r"epoch (\w{8}) of", text), "--epoch" in text) == (2, ["69696969", EPOCH[:8]], True)
    assert rig.answer("fetch", str(tmp_path / "file"), "--epoch", "68")["keys"] == 3
    answers = iter(["3", "2"])
    monkeypatch.setattr("typer.prompt", lambda *_given, **_options: next(answers))
    monkeypatch.setattr("sys.stdin.isatty", lambda: True)
    assert cli_operations.ask_epoch(read_epochs(Target(str(rig.target)))).id == EPOCH


def test_usage_errors_suggest_a_fix(rig: Rig) -> None:
    """No error message quotes a secret."""
    (other := rig.folder / "other.key").write_text(cli_operations.make_key()[0])
    (junk := rig.folder / "junk.key").write_text("hunter2")
    for words, code, remedy in (
        (("--key-file", other), 2, "encrypted for another key"),
        (("--key-file", junk), 2, "AGE-SECRET-KEY-1"),
        (("--key-file", rig.folder / "none"), 2, "cannot read the key file"),
        (("--at", "teatime"), 2, "yesterday 18:00"),
        (("--at", "2 days ago"), 1, "the oldest backup is from"),
        (("--epoch", "ff"), 1, "raftkv backups list"),
        (("--target", rig.target / EPOCH), 1, "has no backups"),
        (("--target", rig.folder / "none"), 1, "create or mount it"),
        (("--target", "ftp://me:hunter2@host/path"), 2, "belong in the credentials file"),
    ):
        ended, text = rig.command("backups", "verify", *map(str, words))
        assert (ended, remedy in text, "hunter2" in text) == (code, True, False), text
    assert b"--target is missing" in run_here("backups", "list", environ={}).stderr


@pytest.mark.long
def test_missing_optional_dependency_error_shows_the_pip_install_command(tmp_path: Path) -> None:
    """The plugin and its commands still import."""
    program = (
        "import sys; sys.modules.update(obstore=None, pyrage=None, zstandard=None)\n"
        "from raftkv_server.cli import main; sys.exit(main(sys.argv[1:]))"
    )
    for words in (["list"], ["verify", "--key-file", "key"]):
        command = [sys.executable, "-c", program, "backups", *words, "--target", tmp_path]
        ended = subprocess.run(command, capture_output=True, text=True, check=False)
        assert (ended.returncode, " 'obstore" in ended.stderr.partition("pip install")[2]) == (2, True), ended.stderr


@pytest.mark.long
@pytest.mark.needs("age")
def test_full_backup_is_readable_with_standard_tools(play: Any, monkeypatch: Any) -> None:
    """With the line in the README."""
    monkeypatch.setattr(encryption, "PART_BYTES", 1_000)

    async def scenario(rig: Rig) -> None:
        rig.store.put(b"a", bytes(3_000))
        async with rig.service():
            await rig.saved()

    rig = play(scenario)
    [line] = re.findall(r"^for part in .*", (Path(__file__).parents[1] / "README.md").read_text(), re.MULTILINE)
    line = line.replace("UPLOAD", rig.catalog.cuts[0].upload).replace("EPOCH", f"target/{EPOCH}")
    subprocess.run(["sh", "-ec", line], cwd=rig.folder, check=True)
    assert rig.answer("verify", str(rig.folder / "full.backup"))["keys"] == 1


def test_verify_without_a_cluster_fails_unless_the_caller_chooses_an_age_or_a_backup(play: Any) -> None:
    """Otherwise a nightly job would pass although the backups have stopped. The error names each choice."""

    async def scenario(rig: Rig) -> None:
        async with rig.service():
            await rig.put("a")

    rig = play(scenario)
    code, output = rig.command("backups", "verify")
    assert (code, "verified" in output) == (1, False)
    assert all(word in output for word in ("RAFTKV_URL", "--max-age", "--at", "--epoch", "file")), output
    now = datetime.now(timezone.utc).isoformat()
    for choice in (RECENT, ("--at", now), ("--epoch", EPOCH)):
        assert rig.command("backups", "verify", *choice)[0] == 0, choice
