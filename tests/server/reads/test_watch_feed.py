"""The node's `WatchRegistry` and a worker's `Feed` in simulated time, with slow commits and reads, and lost
connections."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import aclosing, suppress
from functools import partial
from itertools import pairwise
from random import Random
from typing import Any
from unittest.mock import Mock, call

import pytest

from raftkv_core.errors import Compacted, Overloaded, Unavailable
from raftkv_core.values import Change, ChangesPage
from raftkv_server.node.reads import watch_fast_path as early
from raftkv_server.node.reads import watch_registry
from raftkv_server.node.reads.watch_registry import WatchRegistry
from raftkv_server.reads import watch_feed
from raftkv_server.reads.changed_revisions import RevisionSpan
from raftkv_server.reads.watch_range_index import KeyRange, Ranges
from raftkv_testing.simulation.virtual import run_virtual

KEYS = [b"a/0", b"a/1", b"b/0", b"b/1", b"c/0"]
RANGES = [(b"a/0", b"a/0\0"), (b"a/", b"a0"), (b"b/", b"b0"), (b"a/1", b"b/1"), (b"", None)]


class Link:
    """One connection between the worker and the node: messages arrive late but in order, until it is cut."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._last_s = 0.0

    def send(self, deliver: Callable[[], None]) -> None:
        loop = asyncio.get_running_loop()
        self._last_s = max(self._last_s + 1e-6, loop.time() + self._world.delay_s() / 10)
        loop.call_at(self._last_s, lambda: self._world.link is self and deliver())

    def watching(self, revision: int, applied: int) -> None:
        self.send(partial(self._world.feed.watching, revision, applied))

    def changed(self, revision: int, stretches: Sequence[RevisionSpan]) -> None:
        self.send(partial(self._world.feed.changed, revision, stretches))

    def applied(self, wanted: KeyRange, after: int, page: ChangesPage) -> None:
        self.send(partial(self._world.feed.applied, wanted, after, page))


class World:
    """A node that applies and commits changes, and one worker that reads them."""

    def __init__(self, seed: int) -> None:
        self.random = Random(seed)
        self.history: list[Change] = []
        self.shown = 0
        self.compacted = 0
        """As far as storage shows it."""
        self.compacting = 0
        self.fast_path_pages = 0
        self.is_commit_due = False
        """Storage commits only on request here, so a watch hangs if nobody asks for the commit that it needs."""
        self.watched = WatchRegistry(0, lambda: len(self.history), self._commit_soon)
        self.watched.read_buffered_page = self._read_buffered_page
        self.link: Link | None = Link(self)
        self.feed = watch_feed.Feed(self._subscribe, self._hurry, self._check)
        self.feed.changes = self._changes

    def delay_s(self) -> float:
        return self.random.choice((0.001, 0.01, 0.1, 1.0)) * self.random.random()

    def _subscribe(self, *subscription: Any) -> None:
        if self.link is not None:
            self.link.send(partial(self.watched.subscribe, self.link, *subscription))

    def _hurry(self) -> None:
        if self.link is not None:
            self.link.send(self._commit_soon)

    def _commit_soon(self) -> None:
        self.is_commit_due = True

    def _read_buffered_page(self, wanted: KeyRange, after: int) -> ChangesPage | None:
        changes = self.between(after, len(self.history), wanted)
        return ChangesPage(changes, len(self.history)) if changes and after >= self.compacting else None

    def _check(self) -> None:
        if self.link is None:
            raise Unavailable("the node is down")

    async def _changes(self, after: int, *, start: bytes, end: bytes | None, limit: int) -> ChangesPage:
        if after < self.compacted:
            error = Compacted("gone")
            error.compacted = self.compacted
            raise error
        revision = max(after, min(self.shown, after + self.random.randint(1, 8)))
        await asyncio.sleep(self.delay_s() / 5)
        self._check()
        return ChangesPage(self.between(after, revision, (start, end)), revision)

    def between(self, after: int, revision: int, wanted: KeyRange) -> list[Change]:
        start, end = wanted
        return [each for each in self.history[after:revision] if start <= each.key and (not end or each.key < end)]

    async def write(self, count: int) -> None:
        """Apply some revisions at a time."""
        keys = self.random.choices(KEYS, k=count)
        while keys:
            after, some = len(self.history), self.random.choice((1, 1, 3))
            self.history += [Change(after + 1 + at, 0, key, None, None) for at, key in enumerate(keys[:some])]
            del keys[:some]
            self.watched.changed(after, self._changed_since, lambda revision, _sub: self.history[revision - 1])
            await asyncio.sleep(self.delay_s())

    def _changed_since(self, after: int) -> list[tuple[int, bytes]]:
        return [(each.revision, each.key) for each in self.history[after:]]

    async def commit(self) -> None:
        """Show what was applied when the commit began; more is applied meanwhile."""
        while True:
            revision, is_due, self.is_commit_due = len(self.history), self.is_commit_due, False
            compacted = self.compacting
            await asyncio.sleep(self.delay_s())
            if is_due:
                self.shown, self.compacted = revision, compacted
                self.watched.notify_visible(revision, compacted)

    async def cut(self, times: int) -> None:
        for _ in range(times):
            await asyncio.sleep(10 * self.delay_s())
            self.watched.leave(self.link)
            self.link = None
            self.feed.fail(Unavailable("the node is down"), also_patient=False)
            await asyncio.sleep(self.delay_s())
            self.link = Link(self)
            self.feed.connected()

    def check_quiet(self, after: int, wanted: KeyRange) -> int:
        revision = self.feed.quiet_until(after, start=wanted[0], end=wanted[1])
        assert after <= revision <= len(self.history)
        assert self.between(after, revision, wanted) == []
        return revision

    async def follow(self, wanted: KeyRange, until: int) -> None:
        """Follow a range as long polls and streams do, and compare each page with the history."""
        random, after = self.random, 0

        def is_whole() -> bool:
            return len(self.history) == until and not self.between(after, until, wanted)

        while not is_whole():
            pages = self.feed.follow(after, *wanted, heartbeat_s=self.delay_s(), is_patient=random.random() < 0.5)
            with suppress(Unavailable):
                async with aclosing(pages):
                    async for page in pages:
                        assert page.changes == self.between(after, page.revision, wanted)
                        is_early = bool(page.changes) and page.revision > self.shown
                        assert not is_early or page.changes[-1].revision <= self.watched.floor
                        self.fast_path_pages += is_early
                        after = page.revision
                        self.check_quiet(after, wanted)
                        if is_whole() or random.random() < 0.1:
                            break
                        await asyncio.sleep(self.delay_s())
            await asyncio.sleep(3 * self.delay_s())


async def follow_all(seed: int) -> int:
    """Return the number of pages that arrived before storage showed them."""
    world, count = World(seed), 60
    others = [asyncio.ensure_future(each) for each in (world.write(count), world.commit(), world.cut(8))]
    follows = [world.follow(wanted, count) for wanted in world.random.choices(RANGES, k=4)]
    await asyncio.wait_for(asyncio.gather(*follows), 600)
    for task in others:
        task.cancel()
    return world.fast_path_pages


MANY_SEEDS = [pytest.param(range(first, first + 500), marks=pytest.mark.long) for first in range(0, 5_000, 500)]


@pytest.mark.parametrize("seeds", [range(450, 600), *MANY_SEEDS], ids=str)
def test_no_page_skips_a_change(monkeypatch: pytest.MonkeyPatch, seeds: range) -> None:
    """Each page, also an empty one, has all changes up to its revision, and every watch reaches the last change."""
    monkeypatch.setattr(watch_feed, "HELD_BYTES", 3 * watch_feed.CHANGE_BYTES)
    monkeypatch.setattr(watch_feed, "LINGER_S", 0.1)
    monkeypatch.setattr(watch_feed, "EARLY_WATCHES_MAX", 1)
    monkeypatch.setattr(watch_feed, "RECENT_PAGES", 6)
    monkeypatch.setattr(early, "CHANGES_MAX", 2)
    monkeypatch.setattr(watch_registry, "LOOKUPS_MAX", 2)
    monkeypatch.setattr(watch_registry, "RECENT_REVISIONS", 4)
    monkeypatch.setattr(watch_feed, "MATCHES_MAX", 12)
    assert sum(run_virtual(follow_all(seed)) for seed in seeds) > len(seeds)


@pytest.mark.parametrize(("after", "needs_commit"), [(1, False), (0, True)])
def test_new_watch_needs_a_commit_only_if_it_starts_before_the_recent_revisions(
    monkeypatch: pytest.MonkeyPatch, after: int, *, needs_commit: bool
) -> None:
    """A lock's waiter starts its watch at its own write. A new subscription causes one commit at most."""
    monkeypatch.setattr(watch_registry, "RECENT_REVISIONS", 2)
    lock, other = (b"a/", b"a0"), (b"b/", b"b0")

    async def work() -> None:
        world = World(seed=0)
        world.feed._hurry = hurry = Mock()
        other_pages = world.feed.follow(0, *other, heartbeat_s=3_600, is_patient=True)
        other_page = asyncio.ensure_future(anext(other_pages))
        await asyncio.sleep(10)
        world.history += [Change(at, 0, key, None, None) for at, key in enumerate((b"a/0", b"a/1", b"b/0"), 1)]
        world.watched.changed(0, world._changed_since, lambda revision, _sub: world.history[revision - 1])
        await other_page

        pages = world.feed.follow(after, *lock, heartbeat_s=3_600, is_patient=True)
        first_page = asyncio.ensure_future(anext(pages))
        await asyncio.sleep(10)
        assert (world.is_commit_due, first_page.done()) == (needs_commit, not needs_commit)
        assert needs_commit or first_page.result().changes == [world.history[1]]
        assert not hurry.called
        first_page.cancel()

    run_virtual(work())


def test_new_watch_needs_no_commit_if_only_other_keys_have_changed_since_its_start() -> None:
    """The watch still gets its next event ahead of the commit."""

    async def work() -> None:
        world = World(seed=0)
        world.history += [Change(1, 0, b"a/0", None, None), Change(2, 0, b"b/0", None, None)]
        pages = world.feed.follow(1, b"a/", b"a0", heartbeat_s=3_600, is_patient=True)
        first_page = asyncio.ensure_future(anext(pages))
        await asyncio.sleep(10)
        world.history.append(Change(3, 0, b"a/1", None, None))
        world.watched.changed(2, world._changed_since, lambda revision, _sub: world.history[revision - 1])
        assert (await first_page).changes == [world.history[2]]
        await asyncio.sleep(10)
        assert not world.is_commit_due

    run_virtual(work())


def test_new_range_with_too_many_watches_for_early_pages_gets_a_commit() -> None:
    """Such watches read only from storage, so they would otherwise wait for a lazy commit."""

    async def work() -> None:
        world = World(seed=0)
        world.history.append(Change(1, 0, b"a/0", None, None))
        watches = [
            world.feed.follow(0, b"a/", b"a0", heartbeat_s=3_600, is_patient=True)
            for _ in range(watch_feed.EARLY_WATCHES_MAX + 1)
        ]
        commits = asyncio.ensure_future(world.commit())
        first_pages = await asyncio.wait_for(asyncio.gather(*map(anext, watches)), 60)
        assert [page.changes for page in first_pages] == [world.history] * len(watches)
        assert world.shown == 1
        commits.cancel()

    run_virtual(work())


async def compact_under_watches(seed: int) -> Counter[str]:
    """Compact at or near the newest revision while watches run, and ask for progress. Count how the watches fared."""
    world, fates = World(seed), Counter[str]()
    random = world.random
    reached = dict.fromkeys([*RANGES, (b"a/00", b"a/01"), (b"b/00", b"b/1")], 0)

    async def follow(wanted: KeyRange) -> None:
        try:
            async for page in world.feed.follow(0, *wanted, is_patient=True, heartbeat_s=1e9):
                assert page.changes == world.between(reached[wanted], page.revision, wanted)
                reached[wanted] = page.revision
        except Compacted:
            assert world.between(reached.pop(wanted), world.compacted, wanted)
            fates["ended"] += 1

    tasks = [asyncio.ensure_future(each) for each in (world.commit(), *map(follow, reached))]
    await asyncio.sleep(1)
    for _ in range(10):
        await world.write(random.randint(1, 4))
        world.compacting = max(world.compacting, len(world.history) - random.randrange(3))
        if random.random() < 0.5:
            revision = await asyncio.wait_for(world.feed.progress(), 60)
            assert revision == len(world.history)
            await asyncio.sleep(1)
            assert all(world.check_quiet(after, wanted) == revision for wanted, after in reached.items())
    for task in tasks:
        if not task.cancel():
            task.result()
    assert {(b"a/00", b"a/01"), (b"b/00", b"b/1")} <= reached.keys()
    return fates + Counter(survived=len(reached) - 2)


def test_compaction_cancels_only_watches_that_miss_a_change(monkeypatch: pytest.MonkeyPatch) -> None:
    """Quiet ranges between changed keys go on. Progress names the newest revision, and all watches reach it."""
    monkeypatch.setattr(early, "CHANGES_MAX", 1)
    fates = sum((run_virtual(compact_under_watches(seed)) for seed in range(100)), Counter[str]())
    assert min(fates["ended"], fates["survived"]) > 20


def test_watches_on_one_range_share_event_pages_and_get_heartbeats_when_idle() -> None:
    """A transport encodes the shared page once. A heartbeat comes after a full interval without changes."""

    async def watch(world: World) -> list[tuple[float, ChangesPage]]:
        clock, got = asyncio.get_running_loop().time, []
        async with aclosing(world.feed.follow(0, b"", None, is_patient=True, heartbeat_s=100.0)) as pages:
            for _ in range(3):
                page = await anext(pages)
                got.append((clock(), page))
        return got

    async def run() -> None:
        world = World(1)
        committing = asyncio.ensure_future(world.commit())
        watching = asyncio.gather(watch(world), watch(world))
        await asyncio.sleep(60)
        await world.write(1)
        one, other = await watching
        committing.cancel()
        times, pages = zip(*one, strict=True)
        assert [page.changes for page in pages] == [world.history, [], []]
        assert pages[0] is other[0][1]
        assert [times[1] - times[0], times[2] - times[1]] == pytest.approx([100, 100])

    run_virtual(run())


async def subscribed(world: World, ranges: Sequence[KeyRange]) -> list[asyncio.Future[ChangesPage]]:
    """Begin a watch of each range. Return the futures of their first pages."""
    options = {"is_patient": True, "heartbeat_s": 1e9}
    pages = [asyncio.ensure_future(anext(world.feed.follow(0, *wanted, **options))) for wanted in ranges]
    await asyncio.sleep(1)
    return pages


def test_slow_watch_continues_from_storage_without_a_gap(monkeypatch: pytest.MonkeyPatch) -> None:
    """Its queue is dropped to bound the memory, and it still gets each change once."""
    monkeypatch.setattr(watch_feed, "HELD_BYTES", 3 * watch_feed.CHANGE_BYTES)

    async def run() -> None:
        world = World(1)
        committing = asyncio.ensure_future(world.commit())
        async with aclosing(world.feed.follow(0, b"", None, is_patient=True, heartbeat_s=1e9)) as pages:
            first_page = asyncio.ensure_future(anext(pages))
            for _ in range(10):
                await asyncio.sleep(5)
                await world.write(1)
            await asyncio.sleep(5)
            [watch] = world.feed._all_watches()
            assert len(watch.pages) <= 3

            received = [*(await first_page).changes]
            while received[-1] != world.history[-1]:
                received += (await asyncio.wait_for(anext(pages), 60)).changes
        committing.cancel()
        assert received == world.history

    run_virtual(run())


def test_watch_gets_a_change_that_the_feed_failed_to_read(monkeypatch: pytest.MonkeyPatch) -> None:
    """After a passing error of the shared read, the watch reads that change from storage itself."""
    monkeypatch.setattr(early, "CHANGES_MAX", 0)

    async def run() -> None:
        world = World(1)
        committing = asyncio.ensure_future(world.commit())
        [page] = await subscribed(world, [(b"", None)])
        read = world.feed.changes

        async def fail_once(_after: int, **_options: Any) -> ChangesPage:
            world.feed.changes = read
            raise Overloaded("too many reads")

        world.feed.changes = fail_once
        await world.write(1)
        assert (await asyncio.wait_for(page, 60)).changes == world.history
        committing.cancel()

    run_virtual(run())


def test_lost_node_fails_only_the_watches_that_are_not_patient() -> None:
    """A long poll gets the error at once, so that its client can try another node. A stream waits for the restart."""

    async def run() -> None:
        world = World(1)
        stream, *polls = (
            asyncio.ensure_future(anext(world.feed.follow(0, *wanted, is_patient=is_patient, heartbeat_s=1e9)))
            for wanted, is_patient in zip(RANGES, (True, False, False), strict=False)
        )
        await asyncio.sleep(1)
        error = Unavailable("the node is down")
        world.feed.fail(error, also_patient=False)
        await asyncio.sleep(1)
        assert [poll.exception() for poll in polls] == [error, error]
        assert not stream.done()

    run_virtual(run())


def test_large_batch_is_reported_from_its_first_to_its_last_revision() -> None:
    """The node does not match so many changes one by one, but the watch must still read all of their revisions."""
    count = watch_registry.LOOKUPS_MAX + 1
    wanted = (b"a", b"b")

    async def run() -> None:
        watcher = Mock()
        node = WatchRegistry(0, lambda: 0, lambda: None)
        node.subscribe(watcher, [wanted], [], wants_progress=False)
        node.changed(0, lambda _after: [(revision, b"a") for revision in range(1, count + 1)], Mock())
        node.notify_visible(count)
        watcher.changed.assert_called_once_with(count, [RevisionSpan(wanted, 0, count)])

    run_virtual(run())


def test_failed_report_is_repeated_before_the_next_confirmation() -> None:
    """A confirmation tells the worker that it knows all changes so far, so it must not overtake any."""
    wanted = (b"a", b"b")

    async def run() -> None:
        watcher = Mock()
        node = WatchRegistry(0, lambda: 0, lambda: None)
        node.subscribe(watcher, [wanted], [], wants_progress=False)
        watcher.changed.side_effect = [OSError("the socket is full"), None]
        node.notify_visible(1, is_store_replaced=True)
        watcher.reset_mock()
        node.subscribe(watcher, [(b"c", b"d")], [], wants_progress=False)
        assert watcher.mock_calls == [call.changed(1, [RevisionSpan(wanted, 0, 1)]), call.watching(1, 0)]

    run_virtual(run())


def test_watcher_that_leaves_frees_only_its_own_ranges() -> None:
    """The node keeps no ranges of a dead worker, and goes on serving the other workers."""
    leaving = Mock()
    staying = Mock()
    node = WatchRegistry(0, lambda: 0, lambda: None)
    node.subscribe(leaving, RANGES, [], wants_progress=False)
    node.subscribe(staying, RANGES[:1], [], wants_progress=False)
    node.leave(leaving)
    assert {wanted: [*watched.watchers] for wanted, watched in node.ranges.items()} == {RANGES[0]: [staying]}


def test_watch_returns_to_the_write_buffer_after_reading_a_change_from_storage(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """After a change that only storage has, it does not wait for another commit to get those that followed."""

    async def run() -> None:
        world = World(1)
        pages = world.feed.follow(0, b"", None, is_patient=True, heartbeat_s=1e9)
        first = asyncio.ensure_future(anext(pages))
        await asyncio.sleep(1)
        with monkeypatch.context() as patch:
            patch.setattr(early, "CHANGES_MAX", 0)
            await world.write(1)
        await world.write(3)
        await asyncio.sleep(1)
        world.shown = 1
        world.watched.notify_visible(1)
        assert (await first).changes == world.history[:1]
        assert (await anext(pages)).changes == world.history[1:]

    run_virtual(run())


@pytest.mark.parametrize("compacted", [3, 4])
def test_snapshot_cancels_an_idle_watch_only_if_it_misses_revisions(compacted: int) -> None:
    """The watch's own last page is older than the snapshot's history, but the feed knows that it lacks nothing."""

    async def run() -> None:
        world = World(1)
        [page] = await subscribed(world, [(b"quiet", b"quiet0")])
        world.history = [Change(revision, 0, b"a/0", None, None) for revision in range(1, 6)]
        world.history.append(Change(6, 0, b"quiet", None, None))
        world.shown = 3
        world.watched.notify_visible(3)
        world.shown, world.compacted = 6, compacted
        world.watched.notify_visible(6, compacted, is_store_replaced=True)
        if compacted == 3:
            assert (await page).changes == world.history[-1:]
        else:
            assert await page == ([], 3)
            with pytest.raises(Compacted):
                await anext(world.feed.follow(3, b"quiet", b"quiet0", is_patient=True, heartbeat_s=1))

    run_virtual(run())


def test_large_revision_is_read_once_and_delivered_incrementally(monkeypatch: pytest.MonkeyPatch) -> None:
    """It is larger than what a slow watch may hold, but prompt ones all take it, a few in each turn of the loop."""
    monkeypatch.setattr(watch_feed, "HELD_BYTES", 100 * watch_feed.CHANGE_BYTES)

    async def run() -> None:
        world, reads = World(1), []
        pages = await subscribed(world, [(b"a", b"b")] * 1_000)
        changes = [Change(1, sub, b"a%d" % sub, None, None) for sub in range(10_000)]

        async def read(after: int, **_options: Any) -> ChangesPage:
            reads.append(after)
            return ChangesPage(changes, 1)

        world.feed.changes = read
        world.feed.changed(1, [RevisionSpan((b"a", b"b"), 0, 1)])
        done = [0]
        while done[-1] < len(pages):
            await asyncio.sleep(0)
            done.append(sum(page.done() for page in pages))
        assert reads == [0]
        assert all(page.result() is pages[0].result() for page in pages)
        assert pages[0].result().changes == changes
        assert done.count(0) > 5
        assert max(now - before for before, now in pairwise(done)) < 300

    run_virtual(run())


def test_nested_ranges_do_not_multiply_the_nodes_work(monkeypatch: pytest.MonkeyPatch) -> None:
    """500 changes in each of 2,000 ranges are noted without visiting each pair."""
    matches, of = [], Ranges.of
    monkeypatch.setattr(Ranges, "of", lambda *arguments: matches.append(of(*arguments)) or matches[-1])

    async def run() -> None:
        reported: list[RevisionSpan] = []
        watcher = Mock(changed=lambda _revision, stretches: reported.extend(stretches))
        node = WatchRegistry(0, lambda: 0, lambda: None)
        nested = [(b"a%d" % number, b"c%d" % number) for number in range(2_000)]
        node.subscribe(watcher, [*nested, (b"a", b"b")], [], False)
        node.changed(0, lambda _after: [(1, b"b%d" % number) for number in range(500)], Mock())
        node.notify_visible(1)
        assert reported == [RevisionSpan(wanted, 0, 1) for wanted in nested]

    run_virtual(run())
    assert sum(map(len, matches)) < 20_000


@pytest.mark.parametrize("changes", [[], [(1_001, b"a")]], ids=["alone", "with a put"])
def test_watch_is_not_served_from_the_write_buffer_when_a_restore_skips_revisions(
    changes: list[tuple[int, bytes]], caplog: pytest.LogCaptureFixture
) -> None:
    """A watch may have resumed at a restored node before its cluster began. It must learn that it cannot go on."""
    applied, watcher, wanted = Mock(return_value=69), Mock(), (b"a", b"b")
    node = WatchRegistry(69, applied, commit_soon := Mock())
    node.subscribe(watcher, [wanted], [], wants_progress=False)
    node.on_changes = marked = Mock()
    applied.return_value = 1_000 + len(changes)
    node.changed(69, lambda _after: changes, Mock())
    assert (watcher.applied.called, marked.called, commit_soon.called, caplog.text) == (False, False, True, "")
    assert node.ranges[wanted].last == applied()
