"""Events that must not spoil backups: a rollback, other rules, a wrong clock, a new key and a restart."""

from __future__ import annotations

import logging
import random
import threading
import time
from types import SimpleNamespace
from typing import Any

import pytest
from raftkv_backup import cli_operations, outage_marker, retention
from raftkv_backup.manifest import chain_id, newest_chain, part_name
from raftkv_backup.target import Target

from plugins.backup.tests.rig import EPOCH, Rig
from raftkv_core import commands
from raftkv_server.backups import Follower
from raftkv_testing.in_memory_store import MachineStore
from tests.support.waiting import until

DAY_S = 86_400


@pytest.mark.parametrize("keys", ["x", "xy", "xyz"])
def test_store_rollback_is_reported_and_starts_a_new_backup_chain(play: Any, keys: str) -> None:
    """Whether it is behind the target, level or past it. The next leader continues there, and both restore."""

    async def scenario(rig: Rig) -> None:
        async with rig.service():
            await rig.put("a")
            await rig.put("b")
        rig.store = MachineStore()
        for key in keys:
            rig.store.put(key.encode(), b"1")
        async with rig.service():
            await rig.saved()
            assert [*rig.findings] == ["backup_diverged"]
        async with rig.service():
            await rig.put("last")
            assert rig.findings == {}

    rig = play(scenario)
    assert [rig.answer("verify", "--epoch", chain_id(EPOCH, each))["keys"] for each in (0, 1)] == [2, len(keys) + 1]


def test_leader_detects_backups_uploaded_by_a_clone(play: Any) -> None:
    """It leaves the chain to the clone."""

    async def scenario(rig: Rig) -> None:
        async with rig.service(full_interval_s=0.01):
            await rig.saved()
            own, rig.store = rig.store, MachineStore()
            async with rig.service():
                await rig.put("a")
            rig.store = own
            await until(lambda: "backup_diverged" in rig.findings)

    play(scenario)


def test_next_chain_id_is_one_above_the_highest_existing_id() -> None:
    """Other epochs and folders do not count."""
    assert newest_chain("f" * 32, ["f" * 32, "00000001" + "f" * 24, EPOCH, "lost+found"]) == chain_id("f" * 32, 2)


def test_store_is_not_reported_as_diverged_from_its_own_older_backups(play: Any) -> None:
    """Whatever happened to the keys since."""

    async def scenario(rig: Rig) -> None:
        follower, positions, choice = Follower(rig.store), [], random.Random(1)
        for number in range(40):
            keys = choice.choices([b"a", b"b", b"c"], k=3)
            changes = [choice.choice([commands.op_put(key, b"%d" % number), commands.op_delete(key)]) for key in keys]
            rig.store.apply(commands.txn([], changes))
            async with follower.open_backup() as full:
                positions.append(full.position)
        rig.store.compact(10)
        assert not any([await follower.has_diverged(each) for each in positions])

    play(scenario)


def test_retention_pauses_while_members_settings_disagree(play: Any, monkeypatch: Any, caplog: Any) -> None:
    """After a day that is a finding. Once they agree, each deletion is logged. An observer has no say."""
    caplog.set_level(logging.INFO, "raftkv.backup")
    keep, now_s = "monthly for a year", time.time

    async def scenario(rig: Rig) -> None:
        rig.store.facts["members"] = [
            {"node_id": "node1"},
            {"node_id": "node2"},
            {"node_id": "far", "role": "observer"},
        ]
        Target(str(rig.target)).put(f"{EPOCH}/members/node2", retention.marker_of("all for a year"))
        async with rig.service(keep=keep, full_interval_s=0.01):
            await rig.saved()
            await rig.full()
            await rig.full()
            assert rig.findings == {}
            monkeypatch.setattr(time, "time", lambda: now_s() + DAY_S + 60)
            await until(lambda: "not confirmed by node2" in rig.findings.get("backup_retention", ""))
            _first, second, _third = (cut for cut in rig.catalog.cuts if cut.is_full)
            Target(str(rig.target)).put(f"{EPOCH}/members/node2", retention.marker_of("monthly for 1 year"))
            await until(lambda: not (rig.findings or (rig.target / second.name).exists()))
        assert second.name in caplog.text

    play(scenario)


def test_a_full_backup_does_not_wait_for_retention(play: Any, monkeypatch: Any) -> None:
    """Here a delete hangs."""
    release, held = threading.Event(), []
    monkeypatch.setattr(Target, "delete", lambda _self, names: (held.append(names), release.wait(120)))

    async def scenario(rig: Rig) -> None:
        Target(str(rig.target)).put(part_name(EPOCH, "20000101T000000Z00", 0), b"")
        async with rig.service():
            await until(lambda: held)
            await rig.full()
            release.set()

    play(scenario)


def test_key_rotation_triggers_a_full_backup_that_the_new_key_alone_can_restore(play: Any) -> None:
    """Even of an idle store, so that this key alone restores it."""

    async def scenario(rig: Rig) -> None:
        async with rig.service():
            await rig.saved()
            for seed in range(50):
                rig.store.put(b"busy", random.Random(seed).randbytes(4_000))
            await rig.saved()
        key, rig.recipient = cli_operations.make_key()
        rig.key_file.write_text(key)
        async with rig.service():
            await until(lambda: rig.figure("full_revision") == 50)

    rig = play(scenario)
    assert rig.verify()["keys"] == 1
    assert rig.answer("list")[0]["backups"][-1]["stored_bytes"] < 6_000


@pytest.mark.parametrize("role", ["leader", "follower"])
def test_backup_lag_is_not_reset_by_a_restart(play: Any, monkeypatch: Any, tmp_path: Any, role: str) -> None:
    """The age also survives a leader change while the target is unreachable."""
    now_s, file = time.time, tmp_path / "backups-behind"
    monkeypatch.setattr(
        outage_marker, "resolved_config", lambda: SimpleNamespace(node=SimpleNamespace(data_dir=tmp_path))
    )

    async def scenario(rig: Rig) -> None:
        rig.target.rmdir()
        rig.store.facts["role"] = role
        async with rig.service():
            await until(file.exists)
        monkeypatch.setattr(time, "time", lambda: now_s() + 3_600)
        rig.store.facts["role"] = "leader"
        async with rig.service():
            await until(lambda: "backup_late" in rig.findings)
            assert rig.figure("unsaved_s") > 3_599
            rig.target.mkdir()
            await until(lambda: not (rig.findings or file.exists()))

    play(scenario)
