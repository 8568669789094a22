"""Leases age while a `file:` store is closed or suspended, and a small store needs little disk."""

from __future__ import annotations

import subprocess
import tempfile
from unittest import mock

import pytest

from raftkv_client import Client, NoSpace
from raftkv_client.connections import local, retry_loop
from raftkv_core import system
from raftkv_server._util import pause_detector
from raftkv_server.node import offline_lease_clock
from raftkv_server.node.engine_dependencies import SystemClock
from raftkv_testing.waiting import wait_for

HOUR_S, DAY_S = 3_600, 86_400


@pytest.fixture
def db(tmp_path):
    with Client(f"file:{tmp_path}/store") as db:
        yield db


@pytest.fixture
def pass_time(db, monkeypatch):
    """`pass_time(seconds)` closes the store, and moves the boot clock of the next node."""
    passed = [0]
    monkeypatch.setattr(SystemClock, "boottime", staticmethod(lambda: system.boottime() + sum(passed)))

    def close_for(seconds):
        db.close()
        passed.append(seconds)

    return close_for


@pytest.fixture
def suspend(monkeypatch):
    """`suspend(seconds)` moves the boot clock of the running node, as if its program had been stopped that long."""
    passed = [0]
    monkeypatch.setattr(SystemClock, "boottime", staticmethod(lambda: system.boottime() + sum(passed)))
    # The node would refuse writes for a second, in which the lease clock catches up whether they wait or not.
    monkeypatch.setattr(pause_detector, "DISTRUST_S", 0.0)
    return passed.append


def change_note(tmp_path, **changes):
    [file] = tmp_path.rglob("clock")
    names = ("history_id", "index", "term", *offline_lease_clock._ClockReading._fields)
    note = dict(zip(names, offline_lease_clock._CHECKPOINT.unpack(file.read_bytes()), strict=True))
    file.write_bytes(
        offline_lease_clock._CHECKPOINT.pack(*(changes.get(name, lambda old: old)(note[name]) for name in names))
    )


def hours_left(db, key):
    return int(db.ttl(key) / HOUR_S)


def test_lease_ttls_keep_running_while_the_store_is_closed(db, pass_time):
    """Expired leases are gone at once, the others have less time left, and the settings are unchanged."""
    db.put("long", "1", ttl=3 * DAY_S)
    with db.lock("job", ttl=HOUR_S) as lock:
        lock.keep_taken()
    pass_time(DAY_S)
    assert not db.lock("job").locked()
    for _ in range(2):
        assert hours_left(db, "long") == 48
        pass_time(0)
    db.put("short", "1", ttl=HOUR_S)
    pass_time(1.01 * HOUR_S + 2)  # if `tick_ms` had stayed raised, the key would get a minute more
    assert (db.get("short"), hours_left(db, "long")) == (None, 47)


def test_lease_ttls_keep_running_while_the_program_is_suspended(suspend, db):
    """An expired key goes without any write, a lock with time left is kept, and the pause is counted once."""
    db.put("short", "1", ttl=HOUR_S)
    db.put("long", "1", ttl=DAY_S + HOUR_S / 2)
    with db.lock("job", ttl=DAY_S) as lock:
        suspend(10 * HOUR_S)
        wait_for(lambda: db.get("short") is None, "the key has expired")
        assert db.txn([lock.fence])
        db.put("other", "1")
        assert hours_left(db, "long") == 14


def test_pause_does_not_shorten_a_lease_that_is_granted_right_after_it(suspend, db):
    """The write waits until the lease clock has caught up."""
    db.put("before", "1", ttl=2 * DAY_S + HOUR_S / 2)
    suspend(DAY_S)
    db.put("after", "1", ttl=1.5 * HOUR_S)
    wait_for(lambda: hours_left(db, "before") == 24, "the pause is counted")
    assert hours_left(db, "after") == 1


@pytest.mark.long
def test_new_lease_is_not_shortened_by_downtime_before_it_was_granted(db, pass_time):
    """An earlier lease has left its note's file."""
    db.put("a", "1", ttl=HOUR_S)
    db.delete("a")
    pass_time(DAY_S)
    db.put("a", "1", ttl=2 * HOUR_S)
    pass_time(HOUR_S)
    assert hours_left(db, "a") == 1


@pytest.mark.long
def test_outdated_clock_file_does_not_expire_a_newer_lease(db, pass_time, tmp_path):
    """The store was open without leases since that note, so none of that time may age the new lease."""
    db.put("a", "1", ttl=HOUR_S)
    db.delete("a")
    [file] = tmp_path.rglob("clock")
    old_note = file.read_bytes()
    db.put("a", "1", ttl=2 * HOUR_S)
    pass_time(DAY_S)
    file.write_bytes(old_note)
    assert db.get("a")


def other_boot(_old):
    return b"another"


@pytest.mark.long
@pytest.mark.parametrize(
    ("changes", "hours"),
    [
        pytest.param({"now_s": lambda old: old - DAY_S}, 47, id="the wall clock was set forward"),
        pytest.param({"index": lambda old: old - 1}, 47, id="killed before an answer"),
        pytest.param({"boot_id": other_boot, "now_s": lambda old: old - DAY_S}, 24, id="reboot"),
        pytest.param({"boot_id": other_boot, "now_s": lambda old: old + DAY_S}, 48, id="reboot into the past"),
        pytest.param({"boot_id": other_boot, "now_s": lambda _old: 0, "index": lambda _old: 1}, 48, id="power loss"),
        pytest.param({"term": lambda old: old - 1}, 48, id="a server has used the folder"),
    ],
)
def test_downtime_is_deducted_from_ttls_only_if_the_clock_file_is_reliable(db, pass_time, tmp_path, changes, hours):
    """The wall clock counts only across a reboot, and an outdated note never ends a lease early."""
    db.put("a", "1", ttl=2 * DAY_S)
    pass_time(HOUR_S)
    change_note(tmp_path, **changes)
    assert hours_left(db, "a") == hours


@pytest.mark.long
@pytest.mark.needs("root", "mount")
@pytest.mark.parametrize("address", ["file:{}/store", "memory:small disk"])
def test_a_small_disk_takes_writes_until_it_is_nearly_full(tmp_path, monkeypatch, address):
    """It then refuses them, and still deletes."""
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=20m", "tmpfs", tmp_path], check=True)
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    try:
        with Client(address.format(tmp_path)) as db:
            db.put("a", "1")
            # The last retry could time out.
            no_retries = mock.patch.object(retry_loop, "_backoff_s", return_value=3_600)
            with no_retries, pytest.raises(NoSpace):
                db.put_many((str(number), bytes(1_000)) for number in range(20_000))
            assert db.delete("a")
    finally:
        if shared := local._STORES.pop(address, None):  # `memory:` would fail during a later test
            shared.store._node.stop()
            shared.store.at_exit()
        subprocess.run(["umount", "--lazy", tmp_path], check=True)
