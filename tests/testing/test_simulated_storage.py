"""The storage of simulated nodes loses what a real one might, and nothing else."""

from __future__ import annotations

import random

import pytest

from raftkv_core.errors import StorageError
from raftkv_testing.simulation.storage import SimulatedStorage, StoreMedium


def put(storage: SimulatedStorage, *keys: bytes) -> None:
    for key in keys:
        with storage.write() as txn:
            txn.put("kv", key, b"value")
            txn.commit()


def keys(medium: StoreMedium) -> list[bytes]:
    with SimulatedStorage(medium).read() as txn:
        return [key for key, _row in txn.scan("kv")]


def test_a_kill_loses_nothing_that_was_committed() -> None:
    """Only open transactions are lost."""
    medium = StoreMedium()
    storage = SimulatedStorage(medium)
    put(storage, b"a", b"b")
    with storage.write() as txn:
        txn.put("kv", b"c", b"")
    medium.kill()
    assert keys(medium) == [b"a", b"b"]


@pytest.mark.parametrize(("at_risk", "least"), [(None, 1), (1, 3), (0, 4)])
def test_power_loss_keeps_a_prefix_of_the_commits(at_risk: int | None, least: int) -> None:
    """At least the synced commits survive, and those that the engine says are never at risk."""
    left = set()
    for seed in range(30):
        medium = StoreMedium(commits_at_risk=at_risk)
        storage = SimulatedStorage(medium)
        put(storage, b"a")
        storage.sync()
        put(storage, b"b", b"c", b"d")
        medium.power_loss(random.Random(seed))
        found = keys(medium)
        assert found == [b"a", b"b", b"c", b"d"][: len(found)]
        left.add(len(found))
    assert left == set(range(least, 5))


def test_restore_is_atomic_across_a_crash() -> None:
    """After activation the new store survives anything; before, none of it is visible."""
    medium = StoreMedium()
    storage = SimulatedStorage(medium)
    put(storage, b"old")
    restore = storage.begin_restore()
    with restore.write() as txn:
        txn.put("kv", b"new", b"")
        txn.commit()
    assert keys(medium) == [b"old"]
    restore.activate()
    medium.power_loss()
    assert keys(medium) == [b"new"]
    assert SimulatedStorage(medium).generation == 2


def test_dead_process_cannot_write() -> None:
    """A dead process cannot write. A commit also fails on request, and then changes nothing."""
    medium = StoreMedium()
    storage = SimulatedStorage(medium)
    medium.failing = True
    with pytest.raises(StorageError):
        put(storage, b"a")
    assert keys(medium) == []
    medium.kill()
    with pytest.raises(RuntimeError, match="before the simulated crash"):
        put(storage, b"a")
