"""The key of `raftkv lease`, and of the manual's registry recipe, through outages, second instances and deletes."""

from __future__ import annotations

import math
import threading
from contextlib import contextmanager
from unittest.mock import Mock

import pytest

from raftkv_client import Client, OutcomeUnknown
from raftkv_client.cli.locks import registration
from raftkv_client.cli.locks.registration import Registration
from raftkv_client.system import clock
from raftkv_testing.waiting import wait_for
from tools.docs.check import ROOT
from tools.docs.examples import blocks

TTL_S = 600


@pytest.fixture(autouse=True)
def _check_at_every_poll(monkeypatch):
    monkeypatch.setattr(registration, "_CHECK_INTERVAL_MAX_S", 0.0)
    monkeypatch.setattr(registration, "_CHECK_TIMEOUT_S", TTL_S)


@pytest.fixture
def register(db):
    """Registers the key `web` without a thread, so that the test decides when `_maintain` polls."""
    instances = []

    def start(value="first"):
        instance = Registration(db, b"web", value.encode(), TTL_S)
        instances.append(instance)
        instance._register()
        return instance

    yield start
    for instance in instances:
        registration._revoke([lease for lease in instance._leases if lease.lease])


def outlast_ttl(lease):
    """Make a lease count as lost while the store still has it, as after a long outage."""
    lease._hold.until = clock() - 1


def list_leases(served):
    return [row["lease"] for row in served.get("/v1/leases").json()["leases"]]


@contextmanager
def failing_puts(*, is_applied):
    put = Client.put

    def fail(*arguments, **options):
        if is_applied:
            put(*arguments, **options)
        raise OutcomeUnknown("no response")

    with pytest.MonkeyPatch.context() as patch, pytest.raises(OutcomeUnknown):  # noqa: PT012
        patch.setattr(Client, "put", fail)
        yield


@pytest.mark.parametrize("is_applied", [False, True])
def test_key_is_never_absent_after_an_outage(db, served, register, is_applied):
    """The old lease is revoked only once the key has the new one, even if the first put has an unknown outcome."""
    instance = register()
    outlast_ttl(instance._leases[-1])
    with failing_puts(is_applied=is_applied):
        instance._maintain()
    assert len(list_leases(served)) == 2

    instance._maintain()
    wait_for(lambda: list_leases(served) == [db.get("web").lease], "the revocation of the old lease")
    assert {version.value for version in db.history("web")} == {b"first"}


def test_both_leases_are_revoked_at_exit(db, served, register):
    """The key goes, although it never moved to the new lease."""
    instance = register()
    outlast_ttl(instance._leases[-1])
    with failing_puts(is_applied=False):
        instance._maintain()
    instance._unregister()
    wait_for(lambda: not list_leases(served), "the revocations")
    assert db.get("web") is None


@pytest.mark.parametrize("is_seen", [False, True])
def test_delete_survives_an_outage(db, served, register, is_seen):
    """A delete that was seen counts even after its lease and its history are gone."""
    instance = register()
    db.delete("web")
    if is_seen:
        instance._maintain()
        served.request("DELETE", f"/v1/leases/{instance._leases[-1].lease}")
        served.store.compact(db.put("other", ""))
    outlast_ttl(instance._leases[-1])
    for _poll in range(2):
        instance._maintain()
    assert db.get("web") is None


def test_key_that_ended_with_its_own_lease_is_written_again(db, served, register):
    """A check that comes before the loss is noticed does not mistake the removal for a delete."""
    instance = register()
    served.request("DELETE", f"/v1/leases/{instance._leases[-1].lease}")
    assert instance._check_key() is registration._KeyState.EXPIRED
    instance._leases[-1]._hold.until = -math.inf
    instance._maintain()
    assert db.get("web").text == "first"


def test_key_is_written_again_after_a_second_instance_exits(db, served, register):
    """The key is left to the second instance while that runs."""
    first, second = register(), register("second")
    served.store.compact(db.put("other", ""))
    first._maintain()
    assert db.get("web").text == "second"

    second._unregister()
    first._maintain()
    assert db.get("web").text == "first"


def test_restored_key_is_not_written_again_without_a_new_removal(db, served, register):
    """A delete stays, although a compaction hides how the key was removed."""
    first, second = register(), register("second")
    second._unregister()
    first._maintain()
    db.delete("web")
    served.store.compact(db.put("other", ""))
    first._maintain()
    assert db.get("web") is None


@pytest.mark.parametrize("exits_first", [False, True])
def test_delete_is_not_undone_by_another_instance(db, register, exits_first):
    """The key stays deleted, even if the instance that had it exits before the other one checks."""
    first, second = register(), register("second")
    db.delete("web")
    if not exits_first:
        first._maintain()
    second._unregister()
    first._maintain()
    assert db.get("web") is None


def test_key_that_was_taken_over_is_checked_more_often(db, register, monkeypatch):
    """The delete is seen while the second instance's lease cannot have expired."""
    first, _second = register(), register("second")
    first._maintain()
    db.delete("web")
    monkeypatch.setattr(registration, "_CHECK_INTERVAL_MAX_S", TTL_S)
    monkeypatch.setattr(registration, "clock", lambda: clock() + TTL_S / 2)
    first._maintain()
    assert first._state is registration._KeyState.DELETED


@pytest.mark.parametrize("keeps_lease", [False, True])
def test_key_that_a_user_edited_and_deleted_stays_deleted(db, register, keeps_lease):
    """An operator who drains a service and then deletes its key is not mistaken for a second instance."""
    instance = register()
    db.put("web", "draining", lease=instance._leases[-1] if keeps_lease else None)
    db.delete("web")
    instance._maintain()
    assert db.get("web") is None


def test_ctrl_c_while_the_thread_starts_registers_nothing(db, served, monkeypatch):
    """`end` cannot wait for a thread that has not started, and that thread may still start afterwards."""
    instance = Registration(db, b"web", b"first", TTL_S)
    start = instance._thread.start
    monkeypatch.setattr(instance._thread, "start", Mock(side_effect=KeyboardInterrupt))
    with pytest.raises(KeyboardInterrupt):
        instance.begin()
    instance.end()

    start()
    instance._thread.join()
    assert (db.history("web"), list_leases(served)) == ([], [])


def test_registry_recipe_keeps_its_address_through_an_outage(db, served, monkeypatch):
    """The new key is written before the old one is removed, and nothing is left at exit."""
    (source,) = [each.body for each in blocks(ROOT / "docs/use/recipes.md") if "def register(" in each.body]
    recipe, leases, stop = {"db": db}, [], threading.Event()
    exec(source, recipe)
    put = db.put

    def record_lease(*arguments, lease):
        if leases:
            assert leases[0].lease, "the old lease was released"
            stop.set()
        leases.append(lease)
        put(*arguments, lease=lease)
        if len(leases) == 1:
            outlast_ttl(lease)

    monkeypatch.setattr(db, "put", record_lease)
    with db.watch("services/") as changes:
        recipe["register"]("web", "10.0.0.5:443", stop)
        assert [next(changes).type for _ in range(4)] == ["put", "put", "delete", "delete"]
    assert not list_leases(served)
