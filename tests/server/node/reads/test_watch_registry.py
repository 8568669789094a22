"""Watches of a node and of its workers: each gets all changes of its range, and no others."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Coroutine
from random import Random
from types import SimpleNamespace
from typing import Any

import pytest

from raftkv_core import commands
from raftkv_core.errors import Unavailable
from raftkv_core.interfaces.transport import Change, Store
from raftkv_server.auth.write_checks import NoChecks
from raftkv_server.frontend import worker
from raftkv_server.node.reads import watch_fast_path as early
from raftkv_server.process.datadir import Layout
from raftkv_server.reads import watch_feed
from raftkv_server.reads.watch_range_index import KeyRange
from tests.support.waiting import until

Run = Callable[[Coroutine[Any, Any, Any]], Any]
KEYS = [b"%c/%d" % (letter, number) for letter in b"abc" for number in range(4)]
LAST = b"a/0", b"b/0", b"c/0"
"""Each watched range contains one of these keys."""


def a_range(random: Random) -> KeyRange:
    letter = random.choice(b"abc")
    return random.choice(
        [(b"%c/0" % letter, b"%c/0\0" % letter), (b"%c/" % letter, b"%c0" % letter), (b"", None), (b"a/0", b"b/2")]
    )


async def followed(
    store: Store, wanted: KeyRange, after: int, last_revision: list[int], random: Random
) -> list[Change]:
    """Collect a watch's changes up to the last revision. The reader is slow at times, and resumes after errors."""
    changes: list[Change] = []
    while True:
        with contextlib.suppress(Unavailable):  # the node went away while it was asked
            async for page in store.watch(after, start=wanted[0], end=wanted[1]):
                changes += page.changes
                after = page.revision
                if last_revision and changes and changes[-1].revision == last_revision[0]:
                    return changes
                if random.random() < 0.2:
                    await asyncio.sleep(random.random() / 20)
        await asyncio.sleep(0.01)


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.long) for seed in (1, 2, 3))])
def test_every_watch_gets_all_changes_of_its_range_once(
    run: Run, start_node: Any, layout: Layout, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    """In order, wherever it begins, however slow it is, and though its worker loses the node."""
    monkeypatch.setattr(watch_feed, "HELD_BYTES", 2_000)
    monkeypatch.setattr(watch_feed, "LINGER_S", 0.01)
    random = Random(seed)

    async def work() -> None:
        async with start_node() as node:
            config = worker.resolved_config(layout.resolved_file)
            reader = SimpleNamespace(read=node.parts.state.storage.read, close=lambda: None)
            store: Any = (
                worker.SharedStore(config, layout, lambda: reader, NoChecks)
                if seed % 2
                else worker.SocketStore(config, layout, NoChecks)
            )
            await store.start()
            last_revision: list[int] = []
            watches = []
            for number in range(400):
                some = random.sample(KEYS, random.choice((1, 1, 1, 3)))
                operations = [
                    random.choice((commands.op_put(key, b"%d" % number), commands.op_delete(key))) for key in some
                ]
                await node.store.propose(commands.txn([], operations))
                if number % 10 == 0:
                    wanted, after = a_range(random), random.randrange(node.parts.machine.revision + 1)
                    at = random.choice((store, store, node.store))
                    watches.append(
                        (wanted, after, asyncio.ensure_future(followed(at, wanted, after, last_revision, random)))
                    )
                if number % 100 == 99:
                    for connection in list(node.parts.server.connections):
                        connection.abort()
            puts = [commands.op_put(key, b"last") for key in LAST]
            last_revision.append((await node.store.propose(commands.txn([], puts))).revision)
            for (start, end), after, watch in watches:
                seen = await watch
                all_changes = (await node.store.changes(after, limit=10_000)).changes
                assert seen == [c for c in all_changes if start <= c.key and (end is None or c.key < end)]
            await store.close()

    run(work())


def test_a_change_is_read_once_and_wakes_only_its_watches(run: Run, connected: Any) -> None:
    """Watches of other keys cost a write nothing, and many of the same large value little more than one."""

    async def work() -> None:
        async with connected() as (node, store):
            read: list[int] = []
            changes = store._client.feed.changes

            async def counted(after: int, **options: Any) -> Any:
                read.append(after)
                return await changes(after, **options)

            folders = [b"%d" % (n % 100) for n in range(300)]
            watches = [store.watch(0, start=each + b"/", end=each + b"0", heartbeat_s=3_600.0) for each in folders]
            pages = [asyncio.ensure_future(anext(watch)) for watch in watches]
            await until(lambda: len([*node.parts.state.watched.ranges]) == 100)
            await until(lambda: all(watch.live_after is not None for watch in store._client.feed._all_watches()))
            store._client.feed.changes = counted
            for number in range(20):
                await node.store.propose(commands.put(b"elsewhere", b"%d" % number))
            await node.store.get_many([])  # waits for a commit
            assert read == []
            await node.store.propose(commands.put(b"7/a", bytes(early.BYTES_MAX)))
            done, waiting = await asyncio.wait(pages, return_when=asyncio.FIRST_COMPLETED)
            while len(done) < 3:
                more, waiting = await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)
                done |= more
            assert [[change.key for change in page.result().changes] for page in done] == [[b"7/a"]] * 3
            assert len(read) == 1
            for page in waiting:
                page.cancel()
            await asyncio.gather(*waiting, return_exceptions=True)

    run(work())


def test_writes_to_unwatched_keys_trigger_no_early_storage_commit(run: Run, start_node: Any) -> None:
    """A watch of other keys does not make each write wait for the disk twice."""

    async def work() -> None:
        async with start_node() as node:
            committer = node.parts.state.committer
            watch = node.store.watch(0, start=b"a", end=b"b", heartbeat_s=0.05)
            await anext(watch)
            committer._delay_s = 3_600.0
            await node.store.get_many([])  # commits the pending entries
            before = committer.metrics()["commits"]
            for number in range(20):
                await node.store.propose(commands.put(b"elsewhere", b"%d" % number))
            assert (await anext(watch)).changes == []
            assert committer.metrics()["commits"] == before
            await node.store.propose(commands.put(b"a", bytes(early.BYTES_MAX)))
            while not (await anext(watch)).changes:
                pass
            await watch.aclose()

    run(work())


def test_watch_receives_events_before_the_storage_commit(run: Run, connected: Any) -> None:
    """Watches, even later ones, get whole records from the write buffer. A large value needs a commit."""

    async def work() -> None:
        async with connected() as (node, store):
            committer = node.parts.state.committer
            watch = store.watch(0, start=b"a", end=b"b")
            first = asyncio.ensure_future(anext(watch))
            await until(lambda: [each for each in store._client.feed._all_watches() if each.live_after is not None])
            committer._delay_s = 3_600.0
            await node.store.get_many([])  # commits the pending entries
            keys = b"elsewhere", b"a", b"a2"
            await node.store.propose(commands.txn([], [commands.op_put(key, b"1") for key in keys]))
            await node.store.propose(commands.put(b"a", b"2"))
            await node.store.propose(commands.delete(b"a"))
            changes = [*(await first).changes]
            while len(changes) < 4:
                changes += (await anext(watch)).changes
            assert node.parts.machine.visible_revision == 0
            async with contextlib.aclosing(store.watch(0, start=b"a", end=b"b", heartbeat_s=3_600.0)) as later:
                assert (await anext(later)).changes == changes
            assert node.parts.machine.visible_revision == 0
            await node.store.propose(commands.put(b"a", bytes(early.BYTES_MAX)))
            assert (await anext(watch)).revision == node.parts.machine.visible_revision == 4
            await watch.aclose()

    run(work())


def test_subscription_ack_does_not_overtake_queued_events(run: Run, connected: Any) -> None:
    """A worker that was slow to read its socket must not take the confirmation for "nothing has changed"."""

    async def work() -> None:
        async with connected() as (node, store):
            first = store.watch(0, start=b"a", end=b"b", heartbeat_s=0.01)
            await anext(first)
            await until(lambda: node.parts.state.watched.ranges)
            [connection] = node.parts.server.connections
            connection.writable = False
            await node.store.propose(commands.put(b"a", b"1"))
            await node.store.get_many([])  # waits for a commit
            second = store.watch(0, start=b"b", end=b"c", heartbeat_s=0.01)
            await anext(second)
            while not (page := await anext(first)).revision:
                await anext(second)
            assert [change.key for change in page.changes] == [b"a"]
            await first.aclose()
            await second.aclose()

    run(work())
