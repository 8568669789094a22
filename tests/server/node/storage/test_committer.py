"""Storage commits: when they run, when they are durable, and how they fail."""

from __future__ import annotations

import asyncio
import gc
import threading
from collections.abc import Callable, Coroutine
from pathlib import Path
from typing import Any

import pytest
from raftkv_storage_memory.memory_storage import MemoryStorage

from raftkv_core import commands
from raftkv_core.errors import StorageError, StorageFull
from raftkv_core.interfaces.consensus import Position
from raftkv_core.interfaces.storage import WriteTransaction
from raftkv_server.fsm.state import StateMachine
from raftkv_server.fsm.storage import reads
from raftkv_server.fsm.storage.buffer import Layer
from raftkv_server.fsm.storage.meta import read_state
from raftkv_server.node.engine_dependencies import one_thread
from raftkv_server.node.plugin_errors import PluginErrorReporter
from raftkv_server.node.storage import committer
from raftkv_server.node.storage.committer import Committer
from raftkv_server.process.structured_logging import get_logger
from tests.support.waiting import until

Run = Callable[[Coroutine[Any, Any, Any]], Any]
PLUGIN_ERRORS = PluginErrorReporter("storage 'disk' (raftkv-disk)", __name__, get_logger("test"))


class Disk(MemoryStorage):
    """Counts calls, and fails on request."""

    def __init__(self) -> None:
        super().__init__(Path(), None)
        self.begun = 0
        self.syncs = 0
        self.full = False

    def write(self) -> WriteTransaction:
        self.begun += 1
        if self.full:
            raise StorageFull("no room")
        return super().write()

    def sync(self) -> None:
        self.syncs += 1


class Bench:
    def __init__(self, tape: Any, *, at_risk: int | None = 1, delay_s: float = 3600.0, **options: Any) -> None:
        self.tape = tape
        self.storage = Disk()
        self.storage.commits_at_risk = at_risk
        self.machine = StateMachine(self.storage, storage_durable=options.get("snapshot_file") is None)
        self.storage.syncs = 0
        self.faults: list[str] = []
        self.committer = Committer(
            self.machine,
            self.storage,
            commit_delay_s=delay_s,
            buffer_bytes=options.pop("buffer_bytes", 64 << 20),
            fatal=self.faults.append,
            plugin_errors=PLUGIN_ERRORS,
            thread=one_thread,
            **options,
        )
        self.apply(self.tape.genesis())

    def apply(self, *entries: Any) -> None:
        self.machine.apply(entries[0].index - 1, entries)
        self.committer.applied(sum(len(entry.data) for entry in entries))

    @property
    def stored_index(self) -> int:
        with self.storage.read() as txn:
            return read_state(txn).index

    async def close(self) -> None:
        await self.committer.close(durable=False)
        self.machine.close()


def test_committed_rows_are_freed_without_a_garbage_collection(run: Run, tape: Any) -> None:
    """Large values cause few collections, so memory would otherwise grow with everything that was written."""
    committed_ids = set()

    def is_any_layer_left() -> bool:
        return any(type(each) is Layer and each.state and id(each) in committed_ids for each in gc.get_objects())

    async def work() -> None:
        bench = Bench(tape)
        bench.committer.before_commit = lambda layer: committed_ids.add(id(layer))
        bench.apply(tape.put())
        await bench.committer.visible(bench.machine.applied.index)
        assert committed_ids
        await until(lambda: not is_any_layer_left())
        await bench.close()

    gc.disable()
    try:
        run(work())
    finally:
        gc.enable()


def test_buffered_writes_are_committed_to_storage_as_soon_as_a_reader_waits(run: Run, tape: Any) -> None:
    """Applied writes stay in the buffer until a reader waits for them, which commits them at once."""

    async def work() -> None:
        bench = Bench(tape)
        bench.apply(tape.put())
        assert bench.stored_index == 0
        await bench.committer.visible(2)
        assert bench.stored_index == 2
        with bench.storage.read() as txn:
            assert reads.get(txn, b"key") is not None
        await bench.close()

    run(work())


def test_buffered_writes_are_committed_to_storage_after_a_delay_if_no_reader_waits(run: Run, tape: Any) -> None:
    """Applied writes become visible even if nobody reads."""

    async def work() -> None:
        bench = Bench(tape, delay_s=0.01)
        moved = asyncio.Event()
        bench.committer.on_visible = moved.set
        await moved.wait()
        assert bench.stored_index == 1
        await bench.close()

    run(work())


def test_history_trimming_skips_the_commit_delay(run: Run, tape: Any, monkeypatch: Any) -> None:
    """One commit removes only some of it, and the next ones follow although nobody asks for them."""
    monkeypatch.setattr("raftkv_server.fsm.state.TRIM_ROWS_MIN", 2)

    def changes(bench: Bench) -> int:
        with bench.storage.read() as txn:
            return len([*txn.scan("changes")])

    async def work() -> None:
        bench = Bench(tape)
        bench.apply(*(tape.put() for _ in range(20)))
        await bench.committer.visible(21)
        bench.apply(tape.entry(commands.compact(20)))
        await bench.committer.visible(22)
        await until(lambda: changes(bench) == 1)
        await bench.close()

    run(work())


def test_one_commit_includes_all_pending_entries(run: Run, tape: Any) -> None:
    """Runs applied before a commit begins share it, and the wait for the last covers the first."""

    async def work() -> None:
        bench = Bench(tape)
        for _ in range(20):
            bench.apply(tape.put())
        await asyncio.gather(bench.committer.visible(3), bench.committer.visible(21))
        assert bench.storage.begun == 1
        await bench.close()

    run(work())


def test_watched_revisions_are_committed_without_delay(run: Run, tape: Any) -> None:
    """Watches see only committed data, so a watched change does not wait for the delay."""

    async def work() -> None:
        bench = Bench(tape)
        seen: asyncio.Queue[int] = asyncio.Queue()
        bench.committer.on_visible = lambda: seen.put_nowait(bench.machine.visible_revision)
        bench.committer.watch(True)
        for revision in (1, 2, 3):
            bench.apply(tape.put())
            assert await seen.get() == revision
        await bench.close()

    run(work())


def test_closely_spaced_watched_changes_share_a_commit(run: Run, tape: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise commits would follow each other without a pause, and slow down the writers."""
    monkeypatch.setattr(committer, "WATCHED_PAUSE_S", 3600.0)

    async def work() -> None:
        bench = Bench(tape)
        seen = asyncio.Event()
        bench.committer.on_visible = seen.set
        bench.committer.watch(True)
        await seen.wait()
        for _ in range(3):
            bench.apply(tape.put())
            for _turn in range(10):
                await asyncio.sleep(0)
        assert bench.storage.begun == 1
        await bench.committer.visible(4)
        assert bench.storage.begun == 2
        await bench.close()

    run(work())


def test_newest_storage_commit_is_not_durable_until_synced_if_a_power_loss_could_lose_it(run: Run, tape: Any) -> None:
    """With one commit at risk, the one before the newest is durable. The newest is synced on request."""

    async def work() -> None:
        bench = Bench(tape, at_risk=1)
        await bench.committer.visible(1)
        assert bench.machine.durable.index == 0
        bench.apply(tape.put())
        await bench.committer.visible(2)
        assert bench.machine.durable.index == 1
        assert bench.storage.syncs == 0
        await bench.committer.make_durable(2)
        assert bench.machine.durable.index == 2
        assert bench.storage.syncs == 1
        await bench.close()

    run(work())


def test_make_durable_commits_and_syncs_an_applied_entry(run: Run, tape: Any) -> None:
    """One call commits and syncs an applied entry."""

    async def work() -> None:
        bench = Bench(tape, at_risk=None)
        bench.apply(tape.put())
        moves: list[Position] = []
        bench.committer.on_durable = moves.append
        await bench.committer.make_durable(2)
        assert (bench.machine.durable.index, bench.storage.begun, bench.storage.syncs) == (2, 1, 1)
        assert moves == [Position(2, 1)]
        await bench.close()

    run(work())


def test_make_durable_waits_for_an_index_that_is_not_yet_applied(run: Run, tape: Any) -> None:
    """The caller may be ahead of apply."""

    async def work() -> None:
        bench = Bench(tape)
        waiting = asyncio.ensure_future(bench.committer.make_durable(2))
        await bench.committer.visible(1)
        assert not waiting.done()
        bench.apply(tape.put())
        await waiting
        await bench.close()

    run(work())


def test_full_write_buffer_blocks_apply_until_a_commit(run: Run, tape: Any) -> None:
    """The buffer is bounded: apply waits for room, and that wait starts a commit."""

    async def work() -> None:
        bench = Bench(tape, buffer_bytes=10_000)
        assert bench.committer.room > 0
        bench.apply(tape.put(value=b"v" * 20_000))
        assert bench.committer.room == 0
        await bench.committer.wait_for_room()
        assert bench.committer.room > 0
        assert bench.stored_index == 2
        await bench.close()

    run(work())


def test_a_failed_commit_stops_the_node(run: Run, tape: Any) -> None:
    """The commit held acknowledged writes, so the node cannot continue. It records if the cause was lack of space."""

    async def work() -> None:
        bench = Bench(tape)
        bench.storage.full = True
        waiting = asyncio.ensure_future(asyncio.wait_for(bench.committer.visible(1), 5))
        await until(lambda: bench.faults)
        assert "no room" in bench.faults[0]
        assert bench.committer.full
        with pytest.raises(StorageError, match="no room"):
            await waiting
        await bench.committer.close(durable=True)
        bench.machine.close()

    run(work())


def test_failure_to_open_a_storage_snapshot_stops_the_node(run: Run, tape: Any) -> None:
    """If storage commits but cannot open a snapshot, for example for lack of reader slots, nobody waits forever."""

    async def work() -> None:
        bench = Bench(tape)

        def read() -> Any:
            raise StorageError("too many readers")

        show, bench.storage.read = bench.storage.read, read  # type: ignore[method-assign]
        with pytest.raises(StorageError, match="too many readers"):
            await asyncio.wait_for(bench.committer.visible(1), 60)
        assert "too many readers" in bench.faults[0]
        bench.storage.read = show  # type: ignore[method-assign]
        await asyncio.wait_for(bench.committer.close(durable=True), 60)
        bench.machine.close()

    run(work())


def test_commit_on_a_full_disk_releases_the_reserved_space(run: Run, tape: Any) -> None:
    """A commit that finds no room uses storage's reserve, and the node continues."""

    async def work() -> None:
        bench = Bench(tape)
        disk = bench.storage
        disk.full = True

        def release() -> None:
            disk.full = False

        disk.release_reserve = release  # type: ignore[method-assign]
        await bench.committer.visible(1)
        assert (bench.faults, bench.stored_index) == ([], 1)
        await bench.close()

    run(work())


def test_paused_committer_starts_no_storage_commit(run: Run, tape: Any) -> None:
    """Switching the store needs exclusive use of the writer; requested commits follow afterwards."""

    async def work() -> None:
        bench = Bench(tape)
        await bench.committer.pause()
        waiting = asyncio.ensure_future(asyncio.wait_for(bench.committer.visible(1), 5))
        for _ in range(10):
            await asyncio.sleep(0)
        assert bench.storage.begun == 0
        bench.committer.resume()
        await waiting
        await bench.close()

    run(work())


def test_storage_commits_continue_after_a_waiting_maintenance_job_is_cancelled(
    run: Run, tape: Any, monkeypatch: Any
) -> None:
    """A stopping node cancels maintenance that is waiting for a commit. Applied writes still become durable."""

    async def work() -> None:
        bench = Bench(tape)
        slow = threading.Event()
        write = bench.storage.write
        monkeypatch.setattr(bench.storage, "write", lambda: slow.wait(5) and write())
        shown = asyncio.ensure_future(bench.committer.visible(1))
        given_up = asyncio.ensure_future(bench.committer.run_in_writer(lambda: None))
        await asyncio.wait([given_up], timeout=0.05)  # for the commit
        given_up.cancel()
        await asyncio.wait([given_up])
        assert given_up.cancelled()
        assert not shown.done()
        slow.set()
        bench.apply(tape.put())
        await asyncio.wait_for(bench.committer.close(durable=True), 5)
        assert bench.machine.durable.index == 2
        bench.machine.close()

    run(work())


def test_maintenance_runs_between_commits(run: Run, tape: Any) -> None:
    """Maintenance never meets an open write transaction."""

    async def work() -> None:
        bench = Bench(tape)

        def care() -> str:
            with bench.storage.write():
                return "done"

        results = await asyncio.gather(
            bench.committer.run_in_writer(care), bench.committer.visible(1), bench.committer.run_in_writer(care)
        )
        assert results[0] == results[2] == "done"
        await bench.close()

    run(work())


class Keeper:
    """Stores positions outside the storage."""

    def __init__(self) -> None:
        self.kept = 0
        self.is_due = False
        self.full = False
        self.machine: StateMachine | None = None

    def due(self, log_bytes: int) -> bool:
        return self.is_due

    async def keep(self) -> Position:
        if self.full:
            raise StorageFull("no room")
        self.kept += 1
        assert self.machine is not None
        return self.machine.visible


def test_non_durable_storage_is_saved_to_a_snapshot_file(run: Run, tape: Any) -> None:
    """The snapshot file decides the durable position. It is called when due or for a waiter, not for every commit."""

    async def work() -> None:
        snapshot_file = Keeper()
        bench = Bench(tape, snapshot_file=snapshot_file)
        snapshot_file.machine = bench.machine
        await bench.committer.visible(1)
        assert (snapshot_file.kept, bench.machine.durable.index) == (0, 0)
        await bench.committer.make_durable(1)
        assert (snapshot_file.kept, bench.machine.durable.index) == (1, 1)
        snapshot_file.is_due = True
        bench.apply(tape.put())
        await bench.committer.visible(2)
        await until(lambda: bench.machine.durable.index == 2)
        assert snapshot_file.kept == 2
        await bench.close()

    run(work())


def test_make_durable_called_during_a_snapshot_file_write_triggers_a_second_write(run: Run, tape: Any) -> None:
    """A wait for a later index, begun while an earlier one is being kept, is not forgotten."""

    async def work() -> None:
        snapshot_file = Keeper()
        bench = Bench(tape, snapshot_file=snapshot_file)
        snapshot_file.machine = bench.machine
        keep, held = snapshot_file.keep, asyncio.Event()

        async def slow() -> Position:
            position = await keep()
            await held.wait()
            return position

        snapshot_file.keep = slow  # type: ignore[method-assign]
        first = asyncio.ensure_future(bench.committer.make_durable(1))
        await bench.committer.visible(1)
        bench.apply(tape.put())
        await bench.committer.visible(2)
        second = asyncio.ensure_future(bench.committer.make_durable(2))
        await asyncio.sleep(0)
        held.set()
        await asyncio.gather(first, second)
        assert snapshot_file.kept == 2
        await bench.close()

    run(work())


def test_commits_continue_while_the_snapshot_file_is_written(run: Run, tape: Any) -> None:
    """Writing the snapshot file may take long. Maintenance does not wait for it, or readers would too."""

    async def work() -> None:
        snapshot_file = Keeper()
        bench = Bench(tape, snapshot_file=snapshot_file)
        snapshot_file.machine = bench.machine
        keep, held, begun = snapshot_file.keep, asyncio.Event(), asyncio.Event()

        async def slow() -> Position:
            begun.set()
            await held.wait()
            return await keep()

        snapshot_file.keep = slow  # type: ignore[method-assign]
        kept = asyncio.ensure_future(bench.committer.make_durable(1))
        await asyncio.wait_for(begun.wait(), 60)
        assert await asyncio.wait_for(bench.committer.run_in_writer(lambda: "done"), 60) == "done"
        bench.apply(tape.put())
        await asyncio.wait_for(bench.committer.visible(2), 60)
        held.set()
        await kept
        await bench.close()

    run(work())


@pytest.mark.parametrize("full", [False, True])
def test_close_retries_a_snapshot_file_write_that_failed_on_a_full_disk(run: Run, tape: Any, full: bool) -> None:
    """After a failure for lack of room, the next request is tried at once, above all that of a stopping node."""

    async def work() -> None:
        snapshot_file = Keeper()
        bench = Bench(tape, snapshot_file=snapshot_file)
        snapshot_file.machine = bench.machine
        snapshot_file.full = True
        with pytest.raises(StorageFull):
            await bench.committer.make_durable(1)
        snapshot_file.full = full
        await asyncio.wait_for(bench.committer.close(durable=True), 60)
        kept = 0 if full else 1
        assert (snapshot_file.kept, bench.machine.durable.index, bench.faults) == (kept, kept, [])
        bench.machine.close()

    run(work())


def test_make_durable_called_during_a_pause_completes_after_resume(run: Run, tape: Any) -> None:
    """A wait that begins during a pause ends even if nothing is written afterwards."""

    async def work() -> None:
        snapshot_file = Keeper()
        bench = Bench(tape, snapshot_file=snapshot_file)
        snapshot_file.machine = bench.machine
        await bench.committer.visible(1)
        await bench.committer.pause()
        waiting = asyncio.ensure_future(bench.committer.make_durable(1))
        await asyncio.sleep(0.01)
        bench.committer.resume()
        await asyncio.wait_for(waiting, 60)
        await bench.close()

    run(work())


@pytest.mark.parametrize("halted", [False, True])
def test_waiting_on_a_closed_or_halted_committer_raises_storage_error(run: Run, tape: Any, halted: bool) -> None:
    """A stopping node waits for a stream's installer, which waits for a commit. The installer gets an error."""

    async def work() -> None:
        bench = Bench(tape, buffer_bytes=1)

        async def assert_refused() -> None:
            committer = bench.committer
            for wait in (committer.visible(1), committer.make_durable(1), committer.wait_for_room()):
                with pytest.raises(StorageError, match="a fault" if halted else "stopping"):
                    await asyncio.wait_for(wait, 60)

        if halted:
            bench.committer.halt("a fault")
            await assert_refused()
        await bench.committer.close(durable=halted)
        await assert_refused()
        bench.machine.close()

    run(work())


def test_clean_shutdown_commits_and_syncs_all_applied_entries(run: Run, tape: Any) -> None:
    """A clean stop commits and syncs everything applied."""

    async def work() -> None:
        bench = Bench(tape)
        bench.apply(tape.put())
        await bench.committer.close(durable=True)
        assert (bench.stored_index, bench.storage.syncs) == (2, 1)
        bench.machine.close()

    run(work())
