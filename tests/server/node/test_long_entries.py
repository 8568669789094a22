"""A wide transaction takes many turns of the event loop, and nobody sees half of it."""

from __future__ import annotations

import asyncio
import weakref
from collections import Counter
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from raftkv_core import commands
from raftkv_core.commands import Status
from raftkv_core.errors import StorageError
from tests.server.node.conftest import Run, Tape
from tests.server.node.machine_bench import Bench, feed
from tests.support.waiting import until

KEYS = [b"many/%04d" % number for number in range(1_000)]
LOAD = commands.txn([], commands.op_puts(KEYS, KEYS))
DELETE = commands.txn([], [commands.op_delete_range(b"many/", b"many0")])


@pytest.fixture(autouse=True)
def short_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftkv_server.fsm.keys.range_txn.STEP_ROWS", 20)


def test_applying_a_long_entry_yields_to_the_event_loop_and_preserves_entry_order(
    run: Run, tmp_path: Path, tape: Tape
) -> None:
    """Meanwhile other tasks run. Later entries, and a move of the position, follow in their order."""

    async def work() -> None:
        bench = Bench(tmp_path)
        bench.apply(tape.genesis(), tape.entry(LOAD), tape.entry(DELETE), tape.put(b"many/kept"))
        assert (bench.machine.applied.index, bench.machine.room, bench.state.applied.index) == (4, 0, 2)
        bench.apply(tape.put(b"later"))
        bench.machine.advance(7, 2)
        assert bench.machine.applied == (7, 2)
        waiting, turns = asyncio.ensure_future(bench.machine.wait_for_room()), 0
        while not waiting.done():
            turns += 1
            await asyncio.sleep(0)
        assert turns >= 100
        assert (bench.state.applied, bench.state.revision, bench.state.state.keys) == ((7, 2), 4, 2)
        assert (bench.faults, bench.machine.room > 0) == ([], True)
        await bench.close()

    run(work())


def test_snapshot_includes_entries_queued_behind_a_long_entry(run: Run, tmp_path: Path, tape: Tape) -> None:
    """Engines rely on a label at or above the applied position that they have seen."""

    async def work() -> None:
        bench = Bench(tmp_path)
        bench.apply(tape.genesis(), tape.entry(LOAD), tape.entry(DELETE))
        snapshot = await bench.machine.snapshot()
        assert snapshot.label.index == 3
        await snapshot.close()
        await bench.close()

    run(work())


@pytest.mark.parametrize("streamed", [3, 5])
def test_snapshot_is_installed_correctly_while_a_long_entry_is_partly_applied(
    run: Run, tmp_path: Path, tape: Tape, monkeypatch: pytest.MonkeyPatch, streamed: int
) -> None:
    """Whether it ends within the backlog or beyond it, the data is that of the other node."""

    async def work() -> None:
        entries = [tape.genesis(), tape.entry(LOAD), tape.entry(DELETE), tape.put(b"a"), tape.put(b"b")]
        source, bench = Bench(tmp_path), Bench(tmp_path)
        source.apply(*entries[:streamed])
        chunks = await source.stream()
        source.apply(*entries)
        has_arrived = asyncio.Event()
        check = bench.machine._check_snapshot
        monkeypatch.setattr(bench.machine, "_check_snapshot", lambda meta: check(meta) or has_arrived.set())
        with monkeypatch.context() as slow:
            slow.setattr(bench.state, "resume", lambda *_hook: None)
            bench.apply(*entries[:4])
            restoring = asyncio.ensure_future(bench.machine.restore(feed(chunks)))
            await (restoring if streamed == 5 else has_arrived.wait())  # an older stream waits for the backlog
        assert (await restoring).index == max(4, streamed)
        bench.apply(*entries)
        await bench.machine.wait_for_room()
        assert (bench.state.applied, bench.state.digest, bench.faults) == (
            source.state.applied,
            source.state.digest,
            [],
        )
        await source.close()
        await bench.close()

    run(work())


def test_fault_inside_a_long_entry_commits_nothing_and_stops_the_node(
    run: Run, tmp_path: Path, tape: Tape, monkeypatch: pytest.MonkeyPatch
) -> None:
    """No part of the entry is committed."""

    def broken(*_row: bytes) -> None:
        raise StorageError("the disk is gone")

    async def work() -> None:
        bench = Bench(tmp_path)
        bench.apply(tape.genesis(), tape.entry(LOAD), tape.entry(DELETE))
        monkeypatch.setattr(bench.state.keys, "remove", broken)
        await bench.machine.restored()
        (fault,) = bench.faults
        assert "the disk is gone" in fault
        assert bench.state.begin_commit() is None
        await bench.close()

    run(work())


def test_long_entry_is_atomic_for_clients(run: Run, connected: Any) -> None:
    """The outcome, a watch and a read agree, and a write behind it is answered too."""

    async def work() -> None:
        async with connected() as (_node, store):
            await store.propose(LOAD)
            pages = store.watch(1, start=b"many/", end=b"many0", heartbeat_s=3_600.0)
            first = asyncio.ensure_future(anext(pages))
            await store.get(b"a")
            deleted, put = await asyncio.gather(store.propose(DELETE), store.propose(commands.put(b"a", b"")))
            assert (deleted[:3], put.revision) == ((Status.OK, 2, [True, [[1_000, None]]]), 3)
            page = await first
            while not page.changes:
                page = await anext(pages)
            assert [(each.revision, each.key, each.record) for each in page.changes] == [
                (2, key, None) for key in KEYS
            ]
            assert (await store.range(b"", None, count=True)).count == 1
            await pages.aclose()

    run(work())


def test_listing_many_watch_events_yields_to_the_event_loop(run, connected, monkeypatch):
    """Listing 50,000 at once blocks the event loop, which also sends the heartbeats of `pysyncobj`."""
    monkeypatch.setattr("raftkv_server.node.fsm_adapter.LISTED_PER_STEP", 100)

    async def work():
        async with connected() as (node, store):
            await store.propose(LOAD)
            pages = store.watch(1, start=KEYS[0], end=KEYS[1], heartbeat_s=3_600.0)
            first = asyncio.ensure_future(anext(pages))
            await until(lambda: node.parts.state.watched.ranges)
            machine, listed_by_step, steps = node.parts.machine, Counter(), []
            resume, newest_changes = machine.resume, machine.newest_changes

            def count_changes(revision):
                for change in newest_changes(revision):
                    listed_by_step[len(steps)] += 1
                    yield change

            monkeypatch.setattr(machine, "resume", lambda *hook: steps.append(None) or resume(*hook))
            monkeypatch.setattr(machine, "newest_changes", count_changes)
            await store.propose(DELETE)
            assert [*listed_by_step.values()] == [100] * 10
            page = await first
            while not page.changes:
                page = await anext(pages)
            assert [(each.revision, each.key) for each in page.changes] == [(2, KEYS[0])]
            await pages.aclose()

    run(work())


@pytest.mark.parametrize("crash", [False, True])
def test_long_entry_survives_a_restart(run: Run, start_node: Any, crash: bool) -> None:
    """After a kill it is replayed from the log."""

    async def work() -> None:
        async with start_node(crash=crash) as node:
            await node.store.propose(LOAD)
            await node.store.propose(DELETE)
        async with start_node() as node:
            page = await node.store.range(b"", None)
            assert (page.rows, page.info.revision) == ([], 2)

    run(work())


def test_entry_of_many_transactions_yields_to_the_event_loop(run: Run, tmp_path: Path, tape: Tape) -> None:
    """It pauses between them, and so does a long row of entries."""

    async def work() -> None:
        bench = Bench(tmp_path)
        bench.apply(tape.genesis())
        for entries in ([tape.entry(*[LOAD] * 6)], [tape.entry(LOAD) for _ in range(6)]):
            before = bench.state.state.revision
            bench.apply(*entries)
            assert bench.state.state.revision - before <= 3
            await bench.machine.wait_for_room()
            assert bench.state.revision - before == 6
        await bench.close()

    run(work())


def test_users_stay_authorized_while_a_long_entry_is_applied(run: Run, start_node: Any) -> None:
    """Otherwise a row of large transactions would lock out every name."""

    async def work() -> None:
        async with start_node() as node:
            await node.store.propose(LOAD)
            trusted_until = (await node.store.names()).trusted_until
            with pytest.MonkeyPatch.context() as slow:
                slow.setattr(node.parts.machine, "resume", lambda *_hook: None)
                deleted = asyncio.ensure_future(node.store.propose(DELETE))
                await until(lambda: node.parts.machine.steps)
                assert (await node.store.names()).trusted_until >= trusted_until > 0
            await deleted

    run(work())


def test_applied_batch_is_freed_while_the_backlog_waits_for_storage(
    run: Run, tmp_path: Path, tape: Tape, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A batch of entries can be large, and a slow disk must not keep it in memory once it has been applied."""

    async def work() -> None:
        bench = Bench(tmp_path)
        bench.apply(tape.genesis(), tape.entry(LOAD), tape.entry(DELETE))
        backlog = bench.machine._backlog
        with monkeypatch.context() as slow:

            def fill_write_buffer() -> None:
                slow.setattr(bench.machine._committer, "room", 0)
                slow.setattr(bench.machine._committer, "_update_room", lambda: None)

            is_waiting = asyncio.Event()

            async def wait_for_storage() -> None:
                is_waiting.set()

            slow.setattr(bench.machine, "_wait_for_storage", wait_for_storage)
            backlog.append(partial(fill_write_buffer))  # Only the backlog refers to this object.
            batch = weakref.ref(backlog[-1])
            bench.apply(tape.put(b"later"))
            await is_waiting.wait()
            assert batch() is None
        await bench.machine.wait_for_room()
        await bench.close()

    run(work())
