"""Planning a revert page by page."""

from __future__ import annotations

import random
from typing import Any

import pytest

from raftkv_core import commands
from raftkv_server.frontend import revert
from raftkv_testing.in_memory_store import MachineStore
from raftkv_testing.simulation.virtual import run_virtual

KEYS = [b"%02d" % number for number in range(60)]


@pytest.fixture(autouse=True)
def _small_pages(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(revert, "_PAGE_ROWS", 4)
    monkeypatch.setattr(revert, "_KEY_COMPARES_MAX", 6)


def write(store: MachineStore, values: dict[bytes, bytes]) -> int:
    """Replace the store's keys with `values`, and return the revision."""
    operations = [commands.op_put(key, values[key]) if key in values else commands.op_delete(key) for key in KEYS]
    return store.apply(commands.txn([], [commands.op_put(b"!", b""), *operations])).revision


@pytest.mark.parametrize("seed", range(8))
def test_parts_together_list_every_difference(seed: int) -> None:
    """The two revisions and the newest one each have few or many of the keys."""
    chance = random.Random(seed)

    async def work() -> None:
        store = MachineStore()
        old, now, newest = (
            {key: chance.choice([b"a", b"b"]) for key in chance.sample(KEYS, chance.choice([0, 5, 30, 60]))}
            for _ in range(3)
        )
        to, revision = write(store, old), write(store, now)
        write(store, newest)

        found: list[Any] = []
        start: bytes | None = b"0"
        while start is not None:
            part = await revert.plan_revert(store, start, None, to=to, revision=revision)
            found += [(key, *(record and record.value for record in records)) for key, *records in part.changes]
            start = part.end if part.more else None
        assert found == [(key, now.get(key), old.get(key)) for key in KEYS if now.get(key) != old.get(key)]

    run_virtual(work())


@pytest.mark.parametrize("were_deleted", [False, True], ids=["created keys", "deleted keys"])
def test_part_does_not_scan_the_rest_of_the_range(were_deleted: bool) -> None:
    """At the revision that lacks the keys, an unbounded read would pass over all of them for each part."""

    async def work() -> None:
        store = MachineStore()
        full = dict.fromkeys(KEYS, b"")
        to, revision = (write(store, values) for values in ((full, {}) if were_deleted else ({}, full)))
        await revert.plan_revert(store, b"0", None, to=to, revision=revision)
        empty_revision = revision if were_deleted else to
        ends = [read["end"] for what, read in store.asked if what == "range" and read["revision"] == empty_revision]
        assert ends
        assert all(end is not None and end < b"10" for end in ends)

    run_virtual(work())
