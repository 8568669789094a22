"""What the service uploads, and what it reports when something is in its way."""

from __future__ import annotations

import asyncio
import os
import shutil
import threading
import time
from typing import Any

import pytest
from raftkv_backup import backup_loop, encryption, retention, uploads
from raftkv_backup.async_target import Backoff
from raftkv_backup.errors import TargetError
from raftkv_backup.manifest import Manifest, new_upload, part_name
from raftkv_backup.plugin import BACKUP
from raftkv_backup.target import Target

from plugins.backup.tests.rig import EPOCH, Rig, Site
from raftkv_core import commands
from raftkv_server.backups import Follower
from raftkv_testing.service import ServiceContract
from tests.support.waiting import until


class TestContract(ServiceContract):
    plugin = BACKUP

    @pytest.fixture(autouse=True)
    def target(self, tmp_path: Any) -> None:
        site = Site(tmp_path)
        self.settings = {"target": str(site.target), "recipients": [site.recipient], "interval_s": 0.01}

    def arrange(self, store: Any) -> None:
        store.put(b"a", b"1")

    def has_worked(self, store: Any) -> bool:
        return store.metrics.get("backup", {}).get("saved_revision") == store.revision


def kinds(rig: Rig) -> str:
    return "".join("F" if cut.is_full else "c" for cut in rig.catalog.cuts)


def test_service_uploads_incremental_backups_and_uploads_nothing_while_idle(play: Any) -> None:
    """Not even after a restart, when a full backup is due. No object shows a key or a value."""

    async def scenario(rig: Rig) -> None:
        async with rig.service():
            await rig.saved()
            await rig.put("secret-name", b"secret-value")
            await rig.full()
            await until(lambda: kinds(rig).count("c") == 2)
        before = rig.objects()
        async with rig.service(full_interval_s=0.001):
            await rig.saved()
            await rig.rounds(10)
            assert (rig.figure("unsaved_s"), rig.findings) == (0, {})
        assert rig.objects() == before
        assert not any(b"secret" in data for data in before.values())

    assert play(scenario).verify()["keys"] == 1


def test_full_backups_run_at_the_configured_interval(play: Any) -> None:
    """Retention then deletes the older full backup, and nothing of another epoch or program."""

    async def scenario(rig: Rig) -> None:
        foreign = ["notes.txt", f"{EPOCH}/notes.txt", "0123/parts/20000101T000000Z00-00000.zst.age"]
        for name in foreign:
            Target(str(rig.target)).put(name, b"mine")
        async with rig.service(full_interval_s=0.01, keep="monthly for a year"):
            await rig.saved()
            for key in "abc":
                rig.store.put(key.encode(), b"")
                await until(lambda: rig.figure("full_revision") == rig.store.revision)
            await until(lambda: kinds(rig).count("F") == 2)
        assert {*foreign} <= {*rig.objects()}

    [epoch] = play(scenario).answer("list")
    assert [each["keys"] for each in epoch["backups"]] == [0, 3]


def test_new_leader_continues_the_backup_chain(play: Any) -> None:
    """A follower uploads nothing, and shows no age."""

    async def scenario(rig: Rig) -> None:
        async with rig.service():
            await rig.saved()
            await rig.put("a")
            rig.store.facts["role"] = "follower"
            await until(lambda: rig.figure("unsaved_s") == -1)
            rig.store.put(b"b", b"")
            await rig.rounds(5)
            assert kinds(rig) == "Fc"
            rig.store.facts["role"] = "leader"
            await rig.saved()
        assert kinds(rig) == "Fcc"

    assert play(scenario).verify()["keys"] == 2


def test_concurrent_leaders_overwrite_no_backup_object(play: Any, monkeypatch: Any) -> None:
    """Each name is written once, and the newest moment can be restored."""
    names, put = [], Target.put
    monkeypatch.setattr(Target, "put", lambda self, name, data: (names.append(name), put(self, name, data)))

    async def scenario(rig: Rig) -> None:
        async with rig.service():
            await rig.saved()
            async with rig.service():
                for key in "abc":
                    await rig.put(key)
                await rig.full()
                await rig.put("d")

    assert play(scenario).verify()["keys"] == 4
    assert len(set(names)) == len(names)


def test_a_former_leaders_full_backup_does_not_break_the_chain(play: Any) -> None:
    """The leader knows nothing of it, so its next increment lacks the names and leases that would continue it."""

    async def scenario(rig: Rig) -> None:
        target, upload = Target(str(rig.target)), new_upload()

        async def put(number: int, data: bytes) -> None:
            target.put(part_name(EPOCH, upload, number), data)

        async with rig.service():
            await rig.saved()
            await rig.put("a")
            async with Follower(rig.store).open_backup() as full:
                parts = await uploads.write_parts(full.chunks(), encryption.parse_recipients([rig.recipient]), put)
            cut, data = Manifest(kind="full", cluster="", position=full.position, upload=upload, parts=parts).encode(
                EPOCH
            )
            target.put(cut.name, data)
            await rig.put("b")

    assert play(scenario).verify()["keys"] == 2


def test_retention_keeps_an_increment_that_is_still_uploading(play: Any, monkeypatch: Any) -> None:
    """After a long outage, the parts of waiting increments are old, and yet their manifests will come."""
    release, held, put, now_s = threading.Event(), [], Target.put, time.time

    def slow_put(self: Target, name: str, data: bytes) -> None:
        if "/changes/" in name:
            held.append(name)
            release.wait(60)
        put(self, name, data)

    monkeypatch.setattr(Target, "put", slow_put)
    inspections, delete = [], retention.Retention.delete_expired

    async def counted(self: Any, catalog: Any, *given: Any) -> None:
        await delete(self, catalog, *given)
        inspections.append(sum(cut.is_full for cut in catalog.cuts))

    monkeypatch.setattr(retention.Retention, "delete_expired", counted)

    async def scenario(rig: Rig) -> None:
        async with rig.service():
            await rig.saved()
            await until(lambda: 1 in inspections)
            rig.store.put(b"a", b"")
            await until(lambda: held)
            monkeypatch.setattr(time, "time", lambda: now_s() + 2 * backup_loop.ABANDONED_S)
            await until(lambda: 2 in inspections)
            release.set()
            await until(lambda: kinds(rig).count("c") == 1)
        assert (kinds(rig), rig.catalog.missing()) == ("FcF", {})

    play(scenario)


def test_retention_keeps_a_full_backup_that_is_still_uploading(play: Any, monkeypatch: Any) -> None:
    """The parts of a slow full backup stay, even if increments that began much later have been uploaded."""
    release, held, put, now_s = threading.Event(), [], Target.put, time.time
    loops, inspect = [], backup_loop.BackupLoop._inspect

    def slow_put(self: Target, name: str, data: bytes) -> None:
        if "/full/" in name:
            held.append(name)
            release.wait(60)
        put(self, name, data)

    async def recorded_inspect(self: backup_loop.BackupLoop) -> None:
        await inspect(self)
        loops.append(self)

    monkeypatch.setattr(backup_loop.BackupLoop, "_inspect", recorded_inspect)

    async def scenario(rig: Rig) -> None:
        async with rig.service():
            await rig.put("a")
            await until(lambda: loops)
            monkeypatch.setattr(Target, "put", slow_put)
            full = asyncio.ensure_future(rig.full())
            await until(lambda: held)
            monkeypatch.setattr(time, "time", lambda: now_s() + 2 * backup_loop.ABANDONED_S)
            await rig.put("b")
            parts = rig.catalog.parts.keys()
            await inspect(loops[0])
            remaining_parts = rig.catalog.parts.keys()
            release.set()
            full.cancel()
            assert parts <= remaining_parts

    play(scenario)


def test_leader_with_a_slow_clock_reports_unsaved_changes(play: Any, monkeypatch: Any) -> None:
    """The last leader's cuts seem to be in the future."""
    now_s = time.time

    async def scenario(rig: Rig) -> None:
        with monkeypatch.context() as ahead:
            ahead.setattr(time, "time", lambda: now_s() + 600)
            async with rig.service():
                await rig.saved()
        async with rig.service(late_after_s=0.02):
            await rig.put("a")
            rig.target.rename(rig.folder / "away")
            rig.store.put(b"b", b"")
            await until(lambda: "backup_late" in rig.findings)

    play(scenario)


def test_changes_are_uploaded_during_a_full_backup(play: Any, monkeypatch: Any) -> None:
    """They count as saved only once a full backup leads to them."""
    release, held, put = threading.Event(), [], Target.put

    def slow_put(self: Target, name: str, data: bytes) -> None:
        if "/full/" in name:
            held.append(name)
            release.wait(60)
        put(self, name, data)

    monkeypatch.setattr(Target, "put", slow_put)

    async def scenario(rig: Rig) -> None:
        async with rig.service(late_after_s=0.02):
            await until(lambda: held)
            rig.store.put(b"a", b"")
            await until(lambda: kinds(rig) == "c" and "backup_late" in rig.findings)
            assert (rig.figure("saved_revision"), rig.figure("full_running")) == (-1, 1)
            release.set()
            await rig.saved()
            await until(lambda: not rig.findings)

    assert play(scenario).verify()["keys"] == 1


def test_backup_gap_is_reported_and_followed_by_a_full_backup(play: Any, caplog: Any) -> None:
    """The list marks the full backup that follows it."""

    async def scenario(rig: Rig) -> None:
        async with rig.service():
            await rig.saved()
            rig.store.set_up(a=b"", b=b"", c=b"")
            rig.store.compact(rig.store.revision)
            await rig.saved()
            assert rig.figure("gaps_total") == 1
            await rig.put("d")
            assert (kinds(rig), rig.findings) == ("FFc", {})

    rig = play(scenario)
    assert "were compacted" in caplog.text
    assert rig.command("backups", "list")[1].count("after a gap") == 1
    assert rig.verify()["keys"] == 4


def test_backup_failed_warning_clears_soon_after_retention_works_again(play: Any, monkeypatch: Any) -> None:
    """A failed retention pass is retried soon, and not ten minutes later."""

    def refuse(*_arguments: object) -> None:
        raise TargetError("refused")

    async def scenario(rig: Rig) -> None:
        async with rig.service():
            with monkeypatch.context() as patch:
                patch.setattr(retention, "expired", refuse)
                await until(lambda: "backup_failed" in rig.findings)
            await until(lambda: not rig.findings)

    play(scenario)


def test_unavailable_target_is_reported_and_catches_up(play: Any, monkeypatch: Any) -> None:
    """The service does not create a missing folder, and loses no change that it had read."""
    is_listed = threading.Event()
    monkeypatch.setattr(retention, "expired", lambda *_arguments: is_listed.set() or [])

    async def scenario(rig: Rig) -> None:
        async with rig.service(late_after_s=0.05):
            await rig.saved()
            await until(is_listed.is_set)  # a folder that moves during the listing may look emptied
            rig.target.rename(rig.folder / "away")
            rig.store.put(b"a", b"")
            await until(lambda: {"backup_failed", "backup_late"} == {*rig.findings})
            assert "does not exist; create or mount it" in rig.findings["backup_failed"]
            assert not rig.target.exists()
            (rig.folder / "away").rename(rig.target)
            await rig.saved()
            await until(lambda: not rig.findings and rig.figure("unsaved_s") == 0)
        assert kinds(rig) == "Fc"

    play(scenario)


def test_memory_is_bounded_while_uploads_fail(play: Any, monkeypatch: Any) -> None:
    """The service stops reading. If the history is gone by then, a full backup follows."""
    monkeypatch.setattr(uploads, "QUEUE_BYTES_MAX", 20_000)
    monkeypatch.setattr(encryption, "PART_BYTES", 10_000)
    packed, encrypt = [], encryption.encrypt
    monkeypatch.setattr(encryption, "encrypt", lambda *given: (packed.append(1), encrypt(*given))[1])

    async def scenario(rig: Rig) -> None:
        async with rig.service():
            await rig.saved()
            rig.store.facts["space"] = {"low_bytes": 1 << 64}  # gVisor reports 2^63 free bytes
            await rig.rounds(2)
            packed.clear()
            rig.store.put(b"large", os.urandom(100_000))
            await until(
                lambda: len(packed) >= 3 and "too little for backups" in rig.findings.get("backup_failed", "")
            )
            await rig.rounds(5)
            assert len(packed) == 3
            rig.store.set_up(a=b"", b=b"", c=b"")
            rig.store.compact(rig.store.revision)
            rig.store.facts["space"] = {"low_bytes": 0}
            await rig.saved()
            assert rig.figure("gaps_total") == 1

    assert play(scenario).verify()["keys"] == 4


def test_failed_full_backup_leaves_no_orphaned_parts(play: Any, monkeypatch: Any) -> None:
    """Orphaned parts would keep a full target full."""
    monkeypatch.setattr(encryption, "PART_BYTES", 1_000)
    failures, put = [TargetError("it is full")], Target.put

    def failing_put(self: Target, name: str, data: bytes) -> None:
        if name.endswith("00002.zst.age") and failures:
            raise failures.pop()
        put(self, name, data)

    monkeypatch.setattr(Target, "put", failing_put)

    async def scenario(rig: Rig) -> None:
        rig.store.put(b"a", bytes(2_000))
        async with rig.service():
            await rig.saved()
            assert (rig.figure("failures_total"), rig.findings) == (1, {})
        assert [*rig.catalog.cuts[0].part_names] == sorted(rig.catalog.parts)

    play(scenario)


def test_backup_request_skips_the_retry_backoff(play: Any, monkeypatch: Any) -> None:
    """Whoever has repaired the target need not wait for the next attempt."""
    monkeypatch.setattr(Backoff, "next_s", lambda _self: 3_600)

    async def scenario(rig: Rig) -> None:
        async with rig.service():
            await rig.saved()
            (rig.target / EPOCH / "full").rename(rig.folder / "full")
            (rig.target / EPOCH / "full").touch()
            request = asyncio.ensure_future(rig.full())
            await until(lambda: "backup_failed" in rig.findings)
            (rig.target / EPOCH / "full").unlink()
            await rig.full()
            await request

    play(scenario)


def test_missing_backup_parts_trigger_a_new_full_backup(play: Any) -> None:
    """The loss is detected even if the store is idle."""

    async def scenario(rig: Rig) -> None:
        rig.store.put(b"a", b"")
        async with rig.service(full_interval_s=0.01):
            await rig.saved()
            shutil.move(rig.target / EPOCH / "parts", rig.folder)
            await until(lambda: rig.figure("gaps_total") == 1 and not rig.findings)

    [epoch] = play(scenario).answer("list")
    assert [(each["keys"], "vanished" in each["gap"]) for each in epoch["backups"]] == [(1, True)]


def test_follower_warns_if_its_backup_directory_is_not_shared_with_the_leader(play: Any) -> None:
    """Until the leader's marker appears there."""

    async def scenario(rig: Rig) -> None:
        rig.store.facts.update(role="follower", leader="node2")
        async with rig.service():
            await until(lambda: "not where the leader node2" in rig.findings.get("backup_target", ""))
            await asyncio.to_thread(Target(str(rig.target)).put, f"{EPOCH}/members/node2", b"")
            await until(lambda: not rig.findings)

    play(scenario)


def test_lease_grant_without_key_changes_triggers_an_incremental_backup(play: Any) -> None:
    """Leases, names and settings are not keys."""

    async def scenario(rig: Rig) -> None:
        async with rig.service():
            await rig.saved()
            rig.store.apply(commands.lease_grant(7, 60_000))
            await until(lambda: kinds(rig) == "Fc")

    play(scenario)
