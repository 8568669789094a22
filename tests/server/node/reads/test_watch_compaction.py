"""Watches on a real node, when changes and a compaction are applied together or reach storage together."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import aclosing
from typing import Any
from unittest.mock import Mock

import pytest

from raftkv_core import commands
from raftkv_core.commands import Status
from raftkv_core.errors import Compacted
from raftkv_core.values import ChangesPage
from raftkv_server.node.reads import watch_fast_path, watch_registry
from raftkv_server.node.writes.batches import Batch
from tests.server.node.writes.proposer_bench import Sink
from tests.support.waiting import until


class Collected:
    """Runs a watch from revision 0, and collects its changes as revision and value."""

    def __init__(self, store: Any, key: bytes) -> None:
        self.changes: list[tuple[int, bytes | None]] = []
        pages = store.watch(0, start=key, end=key + b"z", heartbeat_s=3_600.0)
        self.task = asyncio.ensure_future(self._collect(pages))

    async def _collect(self, pages: AsyncIterator[ChangesPage]) -> None:
        async with aclosing(pages):
            async for page in pages:
                self.changes += [(each.revision, each.record and each.record.value) for each in page.changes]


async def subscribed(store: Any, *keys: bytes) -> list[Collected]:
    watches = [Collected(store, key) for key in keys]
    await asyncio.sleep(0)
    await store.progress()
    return watches


async def in_one_entry(node: Any, *batch: bytes) -> None:
    """Apply the commands together. They bypass the worker, which may send a large one ahead of the others."""
    sink = Sink()
    node.parts.proposer.add(Batch(sink, 0, batch, deadline=node.parts.env.clock.boottime() + 3_600.0))
    await until(lambda: sink.ends)
    assert [outcome.status for outcome in sink.ends.values()] == [Status.OK] * len(batch)


@pytest.mark.parametrize("forgetting", [commands.compact(1), commands.settings({"history_revisions": 1})])
@pytest.mark.parametrize("last", [b"3", None], ids=["put", "delete"])
def test_watch_receives_changes_that_are_compacted_in_the_same_entry(
    run: Any, connected: Any, *, forgetting: bytes, last: bytes | None
) -> None:
    """Each change arrives once, with the value that it wrote, and the watch continues."""

    async def work() -> None:
        async with connected() as (node, store):
            [watch] = await subscribed(store, b"k")
            change = commands.put(b"k", last) if last else commands.delete(b"k")
            await in_one_entry(node, commands.put(b"k", b"1"), forgetting, commands.put(b"other", b""), change)
            await store.progress()
            await store.propose(commands.put(b"k", b"4"))
            await until(lambda: len(watch.changes) >= 3)
            assert watch.changes == [(1, b"1"), (3, last), (4, b"4")]
            assert watch.task.cancel()

    run(work())


def test_new_watch_receives_a_recent_change_without_requesting_a_commit(run: Any, connected: Any) -> None:
    """The node sends the change from its write buffer."""

    async def work() -> None:
        async with connected() as (node, store):
            # A commit that is running takes its changes out of the buffer, so none may start by itself.
            node.parts.state.committer._delay_s = 3_600
            await store.get_many([])  # waits for a commit
            await store.propose(commands.put(b"k", b"1"))
            node.parts.state.watched._commit_soon = commit_soon = Mock()
            watch = Collected(store, b"k")
            await until(lambda: watch.changes)
            assert (watch.changes, commit_soon.called) == ([(1, b"1")], False)
            assert watch.task.cancel()

    run(work())


@pytest.mark.parametrize("part", ["change", "changed_since", "report"])
def test_exception_in_event_delivery_is_logged_and_loses_no_events(
    run: Any, connected: Any, *, monkeypatch: Any, caplog: Any, part: str
) -> None:
    """The node goes on, and the watch gets the change from storage."""
    monkeypatch.setattr(watch_registry, "QUIET_S", 0.01)
    if part == "report":
        monkeypatch.setattr(watch_fast_path, "CHANGES_MAX", 0)

    async def work() -> None:
        async with connected() as (node, store):
            [watch] = await subscribed(store, b"k")
            [connection] = node.parts.server.connections
            owner, name = (connection, "changed") if part == "report" else (node.parts.machine, part)

            def fail_once(*_arguments: Any) -> None:
                delattr(owner, name)
                raise RuntimeError("planted")

            setattr(owner, name, fail_once)
            for count, value in enumerate([b"1", b"2"], 1):
                await store.propose(commands.put(b"k", value))
                await until(lambda count=count: len(watch.changes) >= count)
            assert watch.changes == [(1, b"1"), (2, b"2")]
            assert watch.task.cancel()

    run(work())
    assert [str(each.exc_info[1]) for each in caplog.records if each.name == "raftkv.node"] == ["planted"]


@pytest.mark.parametrize("width", [1, 1_500], ids=["few", "many"])
def test_compaction_cancels_only_watches_that_miss_a_change(
    run: Any, connected: Any, monkeypatch: Any, width: int
) -> None:
    """Ranges beside and between the changed keys go on, and so does one that changes only after the compaction."""
    monkeypatch.setattr(watch_fast_path, "CHANGES_MAX", 0)

    async def work() -> None:
        async with connected() as (node, store):
            first, between, last, later = await subscribed(store, b"a", b"b", b"c", b"d")
            keys = [b"a", *(b"c%d" % number for number in range(width))]
            parts = [keys[first : first + 1_000] for first in range(0, len(keys), 1_000)]
            puts = [commands.txn([], commands.op_puts(part, part)) for part in parts]
            await in_one_entry(node, *puts, commands.compact(len(puts)), commands.put(b"d", b"2"))
            for ended in first, last:
                with pytest.raises(Compacted):
                    await ended.task
            await store.propose(commands.put(b"b", b"3"))
            await until(lambda: between.changes and later.changes)
            assert (between.changes, later.changes) == ([(len(puts) + 2, b"3")], [(len(puts) + 1, b"2")])
            assert [between.task.cancel(), later.task.cancel()] == [True, True]

    run(work())
