"""Events and locks wait for no storage commit, and stale reads through any worker still see them.

Storage commits here only when somebody asks for it, so each test can count what an operation costs.
"""

from __future__ import annotations

import asyncio
import random
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, aclosing, asynccontextmanager
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from raftkv_core import commands
from raftkv_core.commands.typed.migration import MovedKey
from raftkv_core.errors import Unavailable
from raftkv_server.auth.write_checks import NoChecks
from raftkv_server.frontend import worker
from raftkv_server.ipc.acknowledged_index import IndexReader
from raftkv_server.ipc.messages import Call
from raftkv_server.locks import Claims, HolderInfo
from raftkv_server.node.reads import buffered_reads
from raftkv_server.node.reads.buffered_reads import (
    OVERLAYS_BEFORE_COMMIT,
    OVERLAYS_BEFORE_COMMIT_ALONE,
    RANGE_CHANGES_MAX,
)
from raftkv_server.node.storage import committer
from raftkv_server.reads import revision_notifier, scheduler, watch_feed
from tests.support.waiting import until


class Bench:
    """A node, and workers that count their messages to it."""

    def __init__(self, node: Any, layout: Any, stack: AsyncExitStack) -> None:
        self.node, self._layout, self._stack = node, layout, stack
        self._sent: Counter[str] = Counter()
        self._commits = 0

    async def worker(self, kind: str = "shared") -> Any:
        config = worker.resolved_config(self._layout.resolved_file)
        reader: Any = SimpleNamespace(read=self.node.parts.state.storage.read, close=lambda: None)
        store = (
            worker.SocketStore(config, self._layout, NoChecks)
            if kind == "socket"
            else worker.SharedStore(config, self._layout, lambda: reader, NoChecks)
        )
        await store.start()
        self._stack.push_async_callback(store.close)
        return store

    def count_messages(self) -> None:
        def counting(handler: Any) -> Any:
            def counted(message: Any) -> None:
                self._sent[message.method if isinstance(message, Call) else type(message).__name__] += 1
                handler(message)

            return counted

        for connection in self.node.parts.server.connections:
            connection._handlers.update({kind: counting(each) for kind, each in connection._handlers.items()})
        self.cost()

    def cost(self) -> dict[str, int]:
        """Return the workers' messages by kind, and the storage commits, since the last call."""
        before, self._commits = self._commits, self.node.parts.state.committer.metrics()["commits"]
        sent, self._sent = self._sent, Counter()
        return dict(sent + Counter(commits=self._commits - before))


@pytest.fixture
def bench(start_node: Any, layout: Any, monkeypatch: pytest.MonkeyPatch) -> Any:
    """`async with bench() as at`. A wait for the pause between commits would never end."""
    monkeypatch.setattr(committer, "WATCHED_PAUSE_S", 3_600.0)
    monkeypatch.setattr(watch_feed, "LINGER_S", 3_600.0)
    monkeypatch.setattr(scheduler, "COMMIT_WAIT_S", 3_600.0)
    monkeypatch.setattr(revision_notifier, "LINGER_S", 3_600.0)  # its end is a message, which tests would count

    @asynccontextmanager
    async def start() -> AsyncIterator[Bench]:
        async with start_node() as node, AsyncExitStack() as stack:
            node.parts.state.committer._delay_s = 3_600.0
            await node.store.propose(commands.put(b"first", b""))
            await node.store.get_many([])  # waits for a commit
            yield Bench(node, layout, stack)

    return start


async def subscribe(store: Any, start: bytes, end: bytes) -> None:
    """Leave the worker subscribed to a range, as an earlier watch does."""
    async with aclosing(store.watch(1, start=start, end=end, heartbeat_s=0.001)) as pages:
        await anext(pages)
        await store.progress()


async def poll(store: Any, after: int) -> Any:
    async with aclosing(store.watch(after, start=b"a", end=b"b", heartbeat_s=3_600.0)) as pages:
        return await anext(pages)


@pytest.mark.parametrize("kind", ["shared", "socket", "node", "unmapped"])
def test_stale_read_sees_a_change_delivered_to_another_workers_watch(
    run: Any, bench: Any, monkeypatch: Any, kind: str
) -> None:
    """This includes reads of ranges and of other keys, and a worker that cannot map the node's memory."""

    def refuse(*_place: Any) -> None:
        raise PermissionError

    async def work() -> None:
        async with bench() as at:
            watching = await at.worker()
            if kind == "unmapped":
                monkeypatch.setattr(IndexReader, "begin", refuse)
            reading = at.node.store if kind == "node" else await at.worker(kind)
            await subscribe(watching, b"a", b"b")
            for read in (
                lambda: reading.get(b"a", level="stale"),
                lambda: reading.get(b"other", level="stale", max_lag_s=3_600.0),
                lambda: reading.get_many([b"a"], level="stale"),
                lambda: reading.range(b"", None, level="stale", limit=1_000),
            ):
                await reading.get(b"a")
                revision = (await watching.propose(commands.put(b"a", b""))).revision
                assert (await poll(watching, revision - 1)).revision == revision
                assert at.node.parts.machine.visible_revision < revision
                assert (await read())[-1].revision == revision

    run(work())


def test_stale_read_fails_rather_than_return_data_older_than_a_delivered_watch_event(run: Any, bench: Any) -> None:
    """The read proceeds if storage has all delivered events, or the requested revision."""

    async def work() -> None:
        async with bench() as at:
            store = await at.worker()
            await subscribe(store, b"a", b"b")
            await store.propose(commands.put(b"a", b"1"))
            await poll(store, 1)
            await at.node.parts.server.close()
            await until(lambda: not store._client.connected)
            with pytest.raises(Unavailable, match="not connected"):
                await store.get(b"a", level="stale")
            with pytest.raises(Unavailable, match="not connected"):
                await store.get(b"a", level="stale", revision=2)
            assert (await store.get(b"a", level="stale", revision=1))[0] is None
            assert [key for key, _record in (await store.range(b"", None, level="stale", revision=1)).rows] == [
                b"first"
            ]
            await at.node.store.get_many([])
            assert (await store.get(b"a", level="stale"))[0].value == b"1"

    run(work())


def test_watch_event_causes_no_extra_commit(run: Any, bench: Any) -> None:
    """It may come during a long poll or between two. Writes that nobody watches cost stale reads nothing."""

    async def work() -> None:
        async with bench() as at:
            store = await at.worker()
            await subscribe(store, b"a", b"b")
            at.count_messages()
            waiting = asyncio.ensure_future(poll(store, 1))
            await store.propose(commands.put(b"a", b"1"))
            assert (await waiting).revision == await store.raise_floor(2) == 2
            for value in b"2", b"3":
                await store.propose(commands.put(b"a", value))
            await store.status()  # its answer follows the last event
            assert [change.record.value for change in (await poll(store, 2)).changes] == [b"2", b"3"]
            assert at.cost() == {"Propose": 3, "status": 1}
            await store.get(b"a", level="stale")
            assert at.cost() == {"Awaited": 1, "commits": 1}
            await store.propose(commands.put(b"unwatched", b""))
            assert (await store.get(b"unwatched", level="stale"))[0] is None
            assert at.cost() == {"Propose": 1}

    run(work())


def test_a_stale_get_of_an_unchanged_key_needs_no_commit(run: Any, bench: Any) -> None:
    """It names the event's revision. A key that changed before the event waits, although nobody watches it."""

    async def work() -> None:
        async with bench() as at:
            store = await at.worker()
            await store.get(b"first", level="stale")  # a worker's first one checks that the node has data
            await subscribe(store, b"a", b"b")
            await store.propose(commands.put(b"unwatched", b"1"))
            revision = (await store.propose(commands.put(b"a", b"1"))).revision
            at.count_messages()
            for min_revision in (None, revision):
                record, info = await store.get(b"first", level="stale", min_revision=min_revision)
                assert (record.value, info.revision) == (b"", revision)
            assert at.cost() == {}
            assert (await store.get(b"unwatched", level="stale"))[0].value == b"1"
            await store.propose(commands.put(b"a", b"2"))
            later = (await store.propose(commands.put(b"unwatched", b"2"))).revision
            assert (await store.get(b"first", level="stale", min_revision=later))[1].revision == later

    run(work())


def test_many_watches_wake_once_for_a_batch_of_changes(run: Any, bench: Any) -> None:
    """They share the page of one storage commit."""

    async def work() -> None:
        async with bench() as at:
            store = await at.worker()
            await subscribe(store, b"a", b"b")
            crowd = asyncio.gather(*(poll(store, 1) for _ in range(watch_feed.EARLY_WATCHES_MAX + 1)))
            await store.propose(commands.put(b"a", b""))
            await until(lambda: at.node.parts.state.committer._is_watched)  # the worker asks for a commit
            at.node.parts.state.committer.make_visible(
                2
            )  # if another one was under way, it would wait for the endless pause
            pages = await crowd
            assert [page.revision for page in pages] == [at.node.parts.machine.visible_revision] * len(pages)
            assert len({id(page) for page in pages}) == 1

    run(work())


def test_lock_acquisition_and_release_need_no_storage_commit(run: Any, bench: Any) -> None:
    """The winner's stale reads see what the last holder wrote, through another worker too."""

    async def take(claims: Claims) -> Any:
        return await claims.claim("a", HolderInfo(), ttl_ms=3_600_000, wait_s=3_600.0)

    async def work() -> None:
        async with bench() as at:
            one, other, reader = await at.worker(), await at.worker(), await at.worker()
            first, second = Claims(one, b"locks"), Claims(other, b"locks")
            await first.release("a", (await take(first)).lease)  # the first lease raises the store's format
            await one.propose(commands.put(b"work", b"1"))
            at.count_messages()
            held = await take(first)
            assert at.cost() == {"Propose": 1, "raise_floor": 1}
            assert (await reader.get(b"work", level="stale"))[0].value == b"1"
            await subscribe(other, b"locks/a/", b"locks/a0")
            at.cost()
            waiting = asyncio.ensure_future(take(second))
            await until(lambda: at.node.parts.machine.revision > held.token)
            await one.propose(commands.put(b"work", b"2"))
            await first.release("a", held.lease)
            await waiting
            assert at.cost() == {"Propose": 4}  # the claim, the work, the release, and the new holder's record
            assert (await reader.get(b"work", level="stale"))[0].value == b"2"

    run(work())


@pytest.fixture
def member(bench):
    """`async with member() as (at, store)`: a node that needs barriers. It has put `a` and deleted `first`, but not
    committed that."""

    @asynccontextmanager
    async def start():
        async with bench() as at:
            store = await at.worker()
            await store.propose(commands.put(b"old", b"0"))
            await store.get_many([])  # waits for a commit
            await store.get(b"old", level="stale")
            at.node.parts.node_machine.on_alone(False)
            await store.propose(commands.put(b"a", b"1"))
            await store.propose(commands.delete(b"first"))
            at.count_messages()
            yield at, store

    return start


def test_gets_and_reads_of_unchanged_ranges_trigger_no_storage_commit(run, member):
    """Each shows the newest revision, in a worker and in the node. Stale reads do not go back behind it."""

    async def work():
        async with member() as (at, worker_store):
            for store in (worker_store, at.node.store):
                record, info = await store.get(b"a")
                assert (record.value, info.revision) == (b"1", 4)
                records, _info = await store.get_many([b"first", b"old", b"x" * 4_000])
                assert [each and each.value for each in records] == [None, b"0", None]
                is_new = commands.compare(b"a", commands.Target.MOD, commands.Operator.EQUAL, 3)
                outcome = await store.query(commands.txn([is_new], [commands.op_get(b"first")], []))
                assert (outcome.revision, outcome.payload) == (4, [True, [[]]])
                for options in ({}, {"count": True}, {"keys_only": True}):
                    page = await store.range(b"g", None, **options)
                    assert ([key for key, _record in page.rows], page.info.revision) == ([b"old"], 4)
            assert (await worker_store.get(b"old", level="stale"))[1].revision == 4
            assert at.cost() == {"BarrierRequest": 6}
            assert (await worker_store.get(b"a", level="stale"))[0].value == b"1"

    run(work())


@pytest.mark.parametrize(("start", "end", "keys"), [(b"a", b"b", [b"a"]), (b"b", None, [b"old"])])
def test_range_read_triggers_a_storage_commit_only_if_many_of_its_keys_changed(run, member, start, end, keys):
    """A new key and a deleted one come from the write buffer."""

    async def work():
        async with member() as (at, store):
            assert [key for key, _record in (await store.range(start, end)).rows] == keys
            assert at.cost() == {"BarrierRequest": 1}
            puts = [commands.op_put(b"%s%d" % (start, number), b"") for number in range(RANGE_CHANGES_MAX)]
            await at.node.store.propose(commands.txn([], puts, []))
            assert len((await store.range(start, end)).rows) == RANGE_CHANGES_MAX + 1
            assert at.cost() == {"BarrierRequest": 1, "commits": 1}

    run(work())


@pytest.mark.parametrize("kind", ["shared", "socket"])
@pytest.mark.parametrize("read", ["count", "long list", "next page"])
def test_expensive_read_of_a_changed_range_triggers_exactly_one_storage_commit(run, member, kind, read):
    """The read does not subscribe to revisions, which would make the node commit later writes eagerly too."""

    async def work():
        async with member() as (at, _store):
            store = await at.worker(kind)
            options = {"count": True} if read == "count" else {"limit": 1_000}
            if read == "next page":
                options = {"level": "stale", "revision": (await store.range(b"a", b"z", limit=1)).info.revision}
            page = await store.range(b"a", b"z", **options)
            assert ([key for key, _record in page.rows], page.info.revision) == ([b"a", b"old"], 4)
            assert at.cost()["commits"] == 1
            assert not at.node.parts.state.notifier.watched

    run(work())


def test_deleted_keys_count_towards_the_buffered_read_size_limit(run, member, monkeypatch):
    """Many ranges of long deleted keys would otherwise make a message of megabytes."""
    monkeypatch.setattr(buffered_reads, "OVERLAY_BYTES_MAX", len(b"first") - 1)

    async def work():
        async with member() as (at, store):
            assert (await store.range(b"f", b"g")).rows == []
            assert at.cost() == {"BarrierRequest": 1, "commits": 1}

    run(work())


def test_a_large_buffered_value_is_read_from_storage(run, member):
    """The node does not send it through its socket."""

    async def work():
        async with member() as (at, store):
            await store.propose(commands.put(b"large", bytes(300_000)))
            assert len((await store.get(b"large"))[0].value) == 300_000
            assert at.cost()["commits"] == 1

    run(work())


@pytest.mark.parametrize(
    ("is_alone", "gets"), [(False, OVERLAYS_BEFORE_COMMIT), (True, OVERLAYS_BEFORE_COMMIT_ALONE)]
)
def test_repeated_gets_trigger_a_storage_commit_only_after_writes_stop(run, member, is_alone, gets):
    """Later gets then need no overlay. A get after a put waits for no commit, on a node without peers either."""

    async def work():
        async with member() as (at, store):
            at.node.parts.node_machine.on_alone(is_alone)
            for value in (b"2", b"3"):
                revision = (await store.propose(commands.put(b"a", value))).revision
                for _ in range(gets - 1):
                    assert (await store.get(b"a"))[0].value == value
            assert "commits" not in at.cost()
            for _ in range(5 * gets):  # an entry of the node's own begins the count anew
                assert (await store.get(b"a"))[0].value == b"3"
            await until(lambda: at.node.parts.machine.visible_revision == revision)

    run(work())


def test_read_ignores_buffered_values_if_storage_has_a_newer_revision(run, member):
    """Otherwise one read would mix the overlay's records with later ones."""

    async def work():
        async with member() as (at, store):
            ask = store._reading._overlay_barrier

            async def overtaken(*arguments):
                overlay = await ask(*arguments)
                await store.propose(commands.txn([], [commands.op_put(key, b"2") for key in (b"a", b"old")], []))
                await at.node.store.get_many([])
                return overlay

            store._reading._overlay_barrier = lambda *arguments: asyncio.ensure_future(overtaken(*arguments))
            records, info = await store.get_many([b"a", b"old"])
            assert ([each.value for each in records], info.revision) == ([b"2", b"2"], 5)

    run(work())


def test_get_through_the_node_socket_needs_no_storage_commit(run, member):
    """A later stale get through the same worker does not return an older value."""

    async def work():
        async with member() as (at, _store):
            store = await at.worker("socket")
            assert (await store.get(b"a"))[0].value == b"1"
            assert (await store.get(b"first"))[0] is None
            assert "commits" not in at.cost()
            assert (await store.get(b"a", level="stale"))[0].value == b"1"

    run(work())


def test_stale_get_sees_a_migrated_key_after_a_linearizable_get(run, bench):
    """A move copies older keys without a new revision, so the read floor cannot stand for them."""

    async def work():
        async with bench() as at:
            store = await at.worker()
            await store.propose(commands.delete(b"first"))
            at.node.parts.node_machine.on_alone(False)
            for key, revision in (b"newer", 9), (b"older", 5):
                moved = MovedKey(key, b"1", create_revision=revision, mod_revision=revision, version=1)
                await store.propose(commands.move_copy("etcd", 10, [moved], is_last=False))
                record, _info = await store.get(key)
                assert record.value == b"1"
                assert (await store.get(key, level="stale"))[0] == record

    run(work())


@pytest.mark.parametrize("seed", range(3))
def test_range_reads_over_the_write_buffer_match_a_reference_model(run, member, seed):
    """Random lists with limits, counts and both directions follow random puts and deletes; most need no commit."""
    draw, keys = random.Random(seed), [bytes([letter]) for letter in b"abcdefghijklmnop"]
    model = {b"a": b"1", b"old": b"0"}

    async def work():
        async with member() as (at, store):
            for step in range(200):
                if (key := draw.choice(keys)) in model and draw.random() < 0.6:
                    del model[key]
                    await store.propose(commands.delete(key))
                else:
                    model[key] = b"%d" % step
                    await store.propose(commands.put(key, model[key]))
                start, end = draw.choice([sorted(draw.sample(keys, 2)), (key, None), (b"", None)])
                limit = draw.choice([0, 1, 2, 3, 5, 8, 100, 1_000])
                flags = {name: draw.random() < 0.25 for name in ("count", "reverse", "keys_only")}
                page = await store.range(start, end, limit=limit, **flags)
                found = sorted((key for key in model if start <= key < (end or b"z")), reverse=flags["reverse"])
                expected = [(key, b"" if flags["keys_only"] else model[key]) for key in found[:limit]]
                assert [(key, record.value) for key, record in page.rows] == expected
                assert page[1:3] == (len(found) > limit, len(found) if flags["count"] else None)
                outcome = await store.query(commands.txn([], [commands.op_get(b"a", b"z", limit=3)], []))
                assert [row[0] for row in outcome.payload[1][0]] == sorted(model)[:3]
            assert at.cost()["commits"] < 100

    run(work())


def test_stale_reads_continue_on_stalled_storage(run, member, monkeypatch):
    """After a get has raised the read floor, stale reads neither fail nor go back behind it."""
    monkeypatch.setattr(scheduler, "COMMIT_WAIT_S", 0.001)

    async def work():
        async with member() as (at, worker_store), AsyncExitStack() as stalled:
            await at.node.parts.state.committer.pause()
            stalled.callback(at.node.parts.state.committer.resume)
            revision = (await worker_store.get(b"a"))[1].revision
            for store in (worker_store, at.node.store, await at.worker("socket")):
                for limit in (10, 1_000):
                    page = await store.range(b"g", None, level="stale", limit=limit)
                    assert ([key for key, _record in page.rows], page.info.revision) == ([b"old"], revision)
                assert (await store.get(b"a", level="stale"))[0].value == b"1"
            assert "commits" not in at.cost()

    run(work())


def test_worker_serves_a_stale_get_of_an_unchanged_key_while_the_node_is_down(run, member):
    """A worker that has served no stale read yet does not wait for a commit of other keys."""

    async def work():
        async with member() as (at, _store):
            store = await at.worker()
            await store.get(b"a")
            await at.node.parts.server.close()
            await until(lambda: not store._client.connected)
            assert (await store.get(b"old", level="stale"))[0].value == b"0"

    run(work())


@pytest.mark.parametrize("kind", ["shared", "socket"])
def test_concurrent_stale_reads_of_buffered_changes_share_one_storage_commit(run, member, kind):
    """Stale reads share one commit request, and do not make the node commit the following writes eagerly."""

    async def work():
        async with member() as (at, _store):
            store = await at.worker(kind)
            await store.get(b"a")
            at.count_messages()
            lists = [store.range(b"a", b"z", level="stale", limit=limit) for limit in (10, 1_000)]
            changes, *results = await asyncio.gather(store.changes(2), store.get(b"a", level="stale"), *lists)
            assert changes.revision == 4
            assert [result[-1].revision for result in results] == [4, 4, 4]
            assert not at.node.parts.state.notifier.watched
            cost = at.cost()
            assert cost["commits"] == 1
            assert cost.get("Awaited", 0) <= 1
            assert "BarrierRequest" not in cost

    run(work())


@pytest.mark.parametrize("is_waiting", [False, True])
def test_reads_do_not_wait_for_a_commit_of_hung_storage(run, member, is_waiting):
    """Once storage is reported as hung, new and waiting stale reads use an overlay or fail with `node_away`."""

    async def work():
        async with member() as (at, store), AsyncExitStack() as stalled:
            storage_committer = at.node.parts.state.committer
            await storage_committer.pause()
            stalled.callback(storage_committer.resume)
            await store.get(b"a")
            store._timeout_s = 3_600.0
            reads = asyncio.gather(
                store.get(b"a", level="stale"),
                store.range(b"a", b"z", level="stale", limit=1_000),
                store.changes(2),
                return_exceptions=True,
            )
            if is_waiting:
                await until(lambda: storage_committer._visible_waiters)
            store._client.set_node_stuck(True)
            await until(reads.done)
            (record, _info), *errors = reads.result()
            assert record.value == b"1"
            assert [error.code for error in errors] == ["node_away", "node_away"]

    run(work())


def test_stale_read_stops_waiting_for_a_storage_commit_before_its_deadline(run, member, monkeypatch):
    """The wait for a commit ends before the read's deadline, also if the timeout is below `COMMIT_WAIT_S`."""

    async def work():
        async with member() as (_at, store):
            await store.get(b"a")
            wait_for_commit, request_overlay = AsyncMock(), Mock(wraps=store._reading._local_barrier)
            monkeypatch.setattr(store._reading, "_wait_for", wait_for_commit)
            monkeypatch.setattr(store._reading, "_local_barrier", request_overlay)
            record, _info = await store.get(b"a", level="stale", timeout_s=scheduler.COMMIT_WAIT_S / 2)
            assert record.value == b"1"
            _revision, commit_deadline = wait_for_commit.call_args.args
            read_deadline, _places = request_overlay.call_args.args
            assert commit_deadline < read_deadline

    run(work())


def test_worker_is_notified_once_of_an_awaited_revision(run, bench):
    """The worker learns of that commit, also if it has already happened, and of no later one."""

    async def work():
        async with bench() as at:
            store = await at.worker()
            notifier = store._client.notifier
            await store.propose(commands.put(b"a", b"1"))
            await notifier.reached(2, eager=False)
            await store.propose(commands.put(b"a", b"2"))
            await store.get_many([])  # waits for a commit
            await store.status()
            assert notifier.revision == 2
            await notifier.reached(3, eager=False)
            assert not at.node.parts.state.notifier.watched

    run(work())


def test_slow_stale_read_causes_only_one_commit(run, member, monkeypatch):
    """A long list that outlasts `COMMIT_WAIT_S` still needs only one commit."""
    monkeypatch.setattr(scheduler, "COMMIT_WAIT_S", 0.0)

    async def work():
        async with member() as (at, store), AsyncExitStack() as stalled:
            await at.node.parts.state.committer.pause()
            stalled.callback(at.node.parts.state.committer.resume)
            await store.get(b"a")
            wait = Mock(wraps=store._reading._wait_for)
            monkeypatch.setattr(store._reading, "_wait_for", wait)
            read = asyncio.ensure_future(store.range(b"a", b"z", level="stale", limit=1_000, timeout_s=60.0))
            await until(lambda: wait.called and wait.call_args.args[1] > asyncio.get_running_loop().time())
            await stalled.aclose()
            assert (await read).info.revision == 4
            assert not store._client.notifier.watched

    run(work())


def test_repeated_reads_on_stalled_storage_do_not_accumulate_commit_waiters(run, member, monkeypatch):
    monkeypatch.setattr(scheduler, "COMMIT_WAIT_S", 0.0)

    async def work():
        async with member() as (at, store), AsyncExitStack() as stalled:
            storage_committer = at.node.parts.state.committer
            await storage_committer.pause()
            stalled.callback(storage_committer.resume)
            monkeypatch.setattr(buffered_reads.BufferedReads, "_count_overlay", Mock())
            await store.get(b"a")
            for _ in range(3):
                await store.get(b"a", level="stale")
            assert len(storage_committer._visible_waiters) == 1

    run(work())


def test_read_waiting_for_a_storage_commit_fails_when_the_store_is_closed(run, member):
    async def work():
        async with member() as (at, store), AsyncExitStack() as stalled:
            storage_committer = at.node.parts.state.committer
            await storage_committer.pause()
            stalled.callback(storage_committer.resume)
            await store.get(b"a")
            read = asyncio.ensure_future(at.node.store.get(b"a", level="stale"))
            await until(lambda: storage_committer._visible_waiters)
            await at.node.store.close()
            await until(read.done)
            with pytest.raises(Unavailable, match="stopping"):
                await read

    run(work())
