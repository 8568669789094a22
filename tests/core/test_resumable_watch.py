"""A service follows a prefix from a position in the store."""

import asyncio
from contextlib import asynccontextmanager

import pytest

from raftkv_core import Compacted, commands, follow, resumable_watch
from raftkv_testing.in_memory_store import MachineStore
from tests.support.loops import on_a_loop
from tests.support.waiting import until

POSITION = b"raftkv/positions/hook"


@pytest.fixture(autouse=True)
def _quick(monkeypatch):
    monkeypatch.setattr(resumable_watch, "SAVE_INTERVAL_S", 0.002)


@asynccontextmanager
async def following_in_a_task(store, prefix=b"app/", **options):
    keys = asyncio.Queue()

    async def run():
        async for changes in follow(store, "hook", prefix, **options):
            for change in changes:
                keys.put_nowait(change.key)

    task = asyncio.ensure_future(run())
    await until(lambda: store.value(POSITION))
    yield keys
    assert task.cancel()


@on_a_loop
async def test_unhandled_changes_are_redelivered():
    """The first run begins now, and never sees its own position."""
    store = MachineStore()
    store.put(b"old", b"")
    async with following_in_a_task(store, b"") as keys:
        store.put(b"a", b"")
        revision = store.revision
        assert await keys.get() == b"a"
        await until(lambda: int(store.value(POSITION)) >= revision)
    store.put(b"b", b"")
    for _crash in range(2):
        changes = follow(store, "hook", b"")
        assert [each.key for each in await anext(changes)] == [b"b"]
        await changes.aclose()


@on_a_loop
async def test_watch_position_is_saved_at_most_once_per_interval(monkeypatch):
    """Only the start and the first change are saved within the interval."""
    monkeypatch.setattr(resumable_watch, "SAVE_INTERVAL_S", 3_600)
    store = MachineStore()
    async with following_in_a_task(store) as keys:
        for _each in range(20):
            store.put(b"app/a", b"")
            await keys.get()
    assert store.record(POSITION).version == 2


@on_a_loop
async def test_watch_on_an_idle_prefix_resumes_without_a_gap_after_compaction():
    """Its position moves on, even past a compaction of the newest revision."""
    store = MachineStore()
    async with following_in_a_task(store):
        for _each in range(20):
            store.put(b"other", b"")
        await until(lambda: int(store.value(POSITION)) >= 21)
    store.apply(commands.compact(store.revision))
    async with following_in_a_task(store) as keys:
        store.put(b"app/a", b"")
        assert await keys.get() == b"app/a"


@on_a_loop
async def test_compaction_gap_is_reported_without_losing_concurrent_changes():
    """With `on_gap`, a change during that call is not lost."""
    store = MachineStore()
    for key in (POSITION, b"app/missed", b"other"):
        store.put(key, b"0")
    store.apply(commands.compact(store.revision))
    with pytest.raises(Compacted, match=r"may have missed changes.* delete the key 'raftkv/positions/hook'"):
        await anext(follow(store, "hook", b"app/"))

    async def read_anew():
        store.put(b"app/meanwhile", b"")

    async with following_in_a_task(store, on_gap=read_anew) as keys:
        assert await keys.get() == b"app/meanwhile"
