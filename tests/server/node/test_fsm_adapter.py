"""The machine that engines drive: apply, advance, snapshots, installing a stream, faults."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Coroutine
from pathlib import Path
from typing import Any

import pytest

from raftkv_core import commands
from raftkv_core.commands.entries import ProposalId, encode_entry
from raftkv_core.errors import DataDirectoryError, IdentityMismatch, OutcomeUnknown, StorageError, StreamInvalid
from raftkv_core.interfaces.consensus import Entry, EntryKind, Machine, Position
from raftkv_core.interfaces.storage import Restore
from raftkv_server.fsm.storage.meta import read_state
from tests.server.node.machine_bench import Bench, feed
from tests.support.waiting import until

Run = Callable[[Coroutine[Any, Any, Any]], Any]


async def source(directory: Path, tape: Any, puts: int) -> list[bytes]:
    """A stream of another node's data."""
    bench = Bench(directory)
    bench.apply(tape.genesis(), *(tape.put(b"key%d" % number) for number in range(puts)))
    chunks = await bench.stream()
    await bench.close()
    return chunks


def test_adapter_implements_the_state_machine_interface(run: Run, tmp_path: Path) -> None:
    """The machine structurally matches the interface."""

    async def work() -> None:
        bench = Bench(tmp_path)
        machine: Machine = bench.machine
        assert machine.applied == machine.durable == Position(0, 0)
        assert machine.room > 0
        assert machine.engine_state == b""
        await bench.close()

    run(work())


def test_history_id_is_recorded_before_the_first_storage_commit(run: Run, tmp_path: Path, tape: Any) -> None:
    """The directory and the log record the history before storage does, so no crash leaves them without it."""

    async def work() -> None:
        bench = Bench(tmp_path)
        begun: list[int] = []
        write = bench.storage.write
        bench.storage.write = lambda: (begun.append(len(bench.histories)), write())[1]  # type: ignore[method-assign]
        bench.apply(tape.genesis(), tape.put())
        assert bench.histories == [(b"c" * 16, b"h" * 16)]
        await bench.committer.visible(2)
        assert begun == [1]
        await bench.close()

    run(work())


def test_nothing_is_committed_if_the_epoch_cannot_be_logged(run: Run, tmp_path: Path, tape: Any) -> None:
    """A disk failure at that moment would leave a store without a matching log, and the node could not start."""

    async def work() -> None:
        bench = Bench(tmp_path)

        def fail(_cluster: bytes, _history: bytes) -> None:
            raise DataDirectoryError("the log's history cannot be written")

        bench.machine._on_epoch = fail
        shown = bench.committer.visible(2)
        bench.apply(tape.genesis(), tape.put())
        assert bench.faults == ["the log's history cannot be written"]
        with pytest.raises(StorageError, match="history cannot be written"):
            await shown
        await bench.close()
        assert bench.state.visible == Position(0, 0)

    run(work())


def test_entries_are_applied_once(run: Run, tmp_path: Path, tape: Any) -> None:
    """Entries at or below the position are skipped, as after a restart."""

    async def work() -> None:
        bench = Bench(tmp_path)
        entries = [tape.genesis(), tape.put(), tape.put()]
        bench.machine.apply(0, entries)
        bench.machine.apply(0, entries)
        bench.machine.apply(1, [*entries[1:], tape.put()])
        assert (bench.state.revision, bench.state.applied.index) == (3, 4)
        await bench.close()

    run(work())


@pytest.mark.parametrize("fault", ["gap", "damage", "history"])
def test_invalid_entry_stops_the_node(run: Run, tmp_path: Path, tape: Any, fault: str) -> None:
    """The fault is reported once, and nothing is applied afterwards."""

    async def work() -> None:
        bench = Bench(tmp_path)
        bench.apply(tape.genesis(), tape.put())
        bad = tape.put()
        if fault == "gap":
            bench.machine.apply(5, [bad._replace(index=6)])
        elif fault == "damage":
            bench.machine.apply(2, [bad._replace(data=bad.data[:-1] + b"?")])
        else:
            data = bad.data.replace(b"h" * 16, b"x" * 16)
            bench.machine.apply(2, [bad._replace(data=data)])
        assert len(bench.faults) == 1
        bench.apply(bad)
        bench.machine.advance(9, 1)
        assert bench.state.applied.index == 2
        assert len(bench.faults) == 1
        await bench.close()

    run(work())


def test_on_applied_callbacks_are_skipped_for_most_entries_that_contain_only_puts(
    run: Run, tmp_path: Path, tape: Any
) -> None:
    """The node runs its checks after other commands, new digests or enough log, but delays no put with them."""

    async def work() -> None:
        bench = Bench(tmp_path)
        calls: list[int] = []
        bench.machine.on_applied.append(lambda: calls.append(bench.state.applied.index))
        bench.apply(tape.genesis())
        bench.committer.check_at_bytes = 1 << 30
        bench.apply(tape.put())
        bench.apply(tape.entry(commands.put(b"a", b"1"), commands.tick(1, 1_000)))
        bench.apply(tape.put())
        bench.committer.check_at_bytes = bench.committer.logged_bytes + 1
        bench.apply(tape.put())
        bench.committer.check_at_bytes = 1 << 30
        for _ in range(1_030 - bench.state.applied.index):
            bench.apply(tape.put())
        assert calls == [1, 3, 5, 1_024]
        await bench.close()

    run(work())


def test_no_op_entry_advances_the_applied_and_visible_index(run: Run, tmp_path: Path, tape: Any) -> None:
    """A read after an election waits for the no-op's index, which is never handed over."""

    async def work() -> None:
        bench = Bench(tmp_path)
        bench.apply(tape.genesis())
        bench.machine.advance(2, 7)
        await bench.committer.visible(2)
        assert bench.state.visible == Position(2, 7)
        bench.machine.apply(2, [Entry(3, 7, EntryKind.NOOP, b"")])
        await bench.committer.visible(3)
        await bench.close()

    run(work())


def test_role_is_reported_only_on_change(run: Run, tmp_path: Path) -> None:
    """The node hears of a role only when it changes."""

    async def work() -> None:
        bench = Bench(tmp_path)
        for role in (("follower", 1, "n2"), ("follower", 1, "n2"), ("leader", 2, "n1")):
            bench.machine.on_role(*role)  # type: ignore[arg-type]
        assert bench.roles == [("follower", 1, "n2"), ("leader", 2, "n1")]
        await bench.close()

    run(work())


def test_snapshot_is_durable_and_includes_all_applied_entries(run: Run, tmp_path: Path, tape: Any) -> None:
    """The snapshot's position survives a power loss here, so the log below it may be trimmed."""

    async def work() -> None:
        bench = Bench(tmp_path)
        bench.apply(tape.genesis(), tape.put())
        snapshot = await bench.machine.snapshot()
        assert snapshot.label == Position(2, 1)
        assert bench.state.durable.index == 2
        assert sum([len(chunk) async for chunk in snapshot.chunks()]) == snapshot.length_bytes
        await snapshot.close()
        await bench.close()

    run(work())


def test_snapshot_install_replaces_position_and_data(run: Run, tmp_path: Path, tape: Any) -> None:
    """Position, data, history and generation come from the stream, and apply continues after it."""

    async def work() -> None:
        chunks = await source(tmp_path, tape, 20)
        bench = Bench(tmp_path)
        position = await bench.machine.restore(feed(chunks))
        assert position == bench.machine.applied == bench.machine.durable == Position(21, 1)
        assert bench.histories == [(b"c" * 16, b"h" * 16)]
        assert bench.storage.generation == 2
        assert (bench.state.visible_revision, bench.state.revision) == (20, 20)
        bench.apply(tape.put(b"more"))
        await bench.committer.visible(22)
        await bench.close()

    run(work())


def test_pending_proposal_has_an_unknown_outcome_after_a_snapshot_install(
    run: Run, tmp_path: Path, tape: Any
) -> None:
    """The snapshot may or may not contain the proposal's entry."""

    async def work() -> None:
        chunks = await source(tmp_path, tape, 20)
        bench = Bench(tmp_path)
        bench.apply(type(tape)().genesis())
        waiting = bench.proposer.propose(commands.put(b"a", b"1"), 60.0)
        await until(lambda: bench.submitted)
        await asyncio.sleep(0)
        await bench.machine.restore(feed(chunks))
        with pytest.raises(OutcomeUnknown, match="snapshot"):
            await waiting
        await bench.close()

    run(work())


def test_snapshot_install_releases_waiting_readers(run: Run, tmp_path: Path, tape: Any) -> None:
    """The store shows more than they waited for."""

    async def work() -> None:
        chunks = await source(tmp_path, tape, 20)
        bench = Bench(tmp_path)
        waiting = asyncio.ensure_future(asyncio.wait_for(bench.committer.visible(15), 10))
        await bench.machine.restore(feed(chunks))
        await waiting
        await bench.close()

    run(work())


def test_stale_snapshot_is_ignored(run: Run, tmp_path: Path, tape: Any) -> None:
    """A late or repeated snapshot must not roll the node back."""

    async def work() -> None:
        chunks = await source(tmp_path, tape, 3)
        bench = Bench(tmp_path)
        again = type(tape)()
        bench.apply(again.genesis(), *(again.put() for _ in range(9)))
        assert await bench.machine.restore(feed(chunks)) == Position(10, 1)
        assert (bench.storage.generation, bench.state.revision) == (1, 9)
        await bench.close()

    run(work())


def test_entries_arriving_during_a_snapshot_install_are_kept(
    run: Run, tmp_path: Path, tape: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An engine that keeps applying meets no gap and loses nothing, including its own state."""

    async def work() -> None:
        entries = [tape.genesis(), *(tape.put(b"key%d" % number) for number in range(9))]
        other = Bench(tmp_path)
        other.apply(*entries[:5])
        chunks = await other.stream()
        await other.close()
        bench = Bench(tmp_path)
        bench.apply(*entries[:3])
        loop = asyncio.get_running_loop()
        begin = bench.storage.begin_restore

        async def go_on() -> None:
            bench.apply(*entries[3:8])
            bench.machine.advance(9, 1)

        def busy() -> Restore:
            restore = begin()
            activate = restore.activate

            def activate_late() -> None:
                asyncio.run_coroutine_threadsafe(go_on(), loop).result()
                activate()

            monkeypatch.setattr(restore, "activate", activate_late)
            return restore

        monkeypatch.setattr(bench.storage, "begin_restore", busy)
        bench.machine.set_engine_state(b"members", Position(7, 1))
        assert await bench.machine.restore(feed(chunks)) == Position(9, 1) == bench.machine.durable
        bench.apply(entries[9])
        assert (bench.faults, bench.state.applied.index, bench.machine.engine_state) == ([], 10, b"members")
        await bench.committer.visible(10)
        with bench.storage.read() as txn:
            keys = [key[1:] for key, _row in txn.scan("kv")]
        assert keys == [b"key%d" % number for number in range(9) if number != 7], "the ninth entry was moved over"
        await bench.close()

    run(work())


@pytest.mark.parametrize("damage", ["cut", "flip"])
def test_corrupt_snapshot_leaves_the_store_unchanged(run: Run, tmp_path: Path, tape: Any, damage: str) -> None:
    """The whole stream is verified before the switch, and the node continues."""

    async def work() -> None:
        data = bytearray(b"".join(await source(tmp_path, tape, 20)))
        if damage == "cut":
            del data[-20:]
        else:
            data[len(data) // 2] ^= 1
        bench = Bench(tmp_path)
        with pytest.raises(StreamInvalid):
            await bench.machine.restore(feed([bytes(data)]))
        assert (bench.storage.generation, bench.faults, bench.histories) == (1, [], [])
        bench.apply(type(tape)().genesis())
        await bench.committer.visible(1)
        await bench.close()

    run(work())


def test_snapshot_from_another_cluster_history_is_refused(run: Run, tmp_path: Path, tape: Any) -> None:
    """Nodes of two histories never mix."""

    async def work() -> None:
        chunks = await source(tmp_path, tape, 5)
        bench = Bench(tmp_path)
        entry = Entry(1, 1, EntryKind.COMMAND, b"")
        genesis = commands.genesis(b"d" * 16, b"i" * 16, dict(bench.state.settings))
        bench.apply(entry._replace(data=encode_entry(b"i" * 16, ProposalId("n", 1, 1), [genesis])))
        with pytest.raises(IdentityMismatch, match="data directory aside"):
            await bench.machine.restore(feed(chunks))
        assert bench.storage.generation == 1
        await bench.close()

    run(work())


def test_shutdown_during_a_snapshot_install_writes_no_old_data_to_the_new_store(
    run: Run, tmp_path: Path, tape: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Writes applied to the old store are not committed to the new one, and storage closes only afterwards."""

    async def work() -> None:
        chunks = await source(tmp_path, tape, 40)
        bench = Bench(tmp_path)
        again = type(tape)()
        bench.apply(again.genesis(), again.put(b"mine"))
        begun, go_on = threading.Event(), threading.Event()
        begin = bench.storage.begin_restore

        def slow() -> Restore:
            restore = begin()
            activate = restore.activate

            def activate_slowly() -> None:
                begun.set()
                go_on.wait()
                activate()

            monkeypatch.setattr(restore, "activate", activate_slowly)
            return restore

        monkeypatch.setattr(bench.storage, "begin_restore", slow)
        restoring = asyncio.ensure_future(bench.machine.restore(feed(chunks)))
        await until(begun.is_set)
        restoring.cancel()
        closing = asyncio.ensure_future(bench.machine.restored())
        await asyncio.sleep(0)
        restoring.cancel()
        await asyncio.sleep(0)
        assert not closing.done()
        go_on.set()
        await closing
        assert restoring.cancelled()
        await bench.proposer.stop()
        await bench.committer.close(durable=True)
        with bench.storage.read() as txn:
            state, keys = read_state(txn), sum(1 for _ in txn.scan("kv"))
        assert (state.index, state.keys, keys) == (41, 40, 40)
        bench.state.close()

    run(work())


def test_failure_to_activate_an_installed_snapshot_stops_the_node(
    run: Run, tmp_path: Path, tape: Any, monkeypatch: Any
) -> None:
    """The next start must then find out which store is valid."""

    async def work() -> None:
        chunks = await source(tmp_path, tape, 5)
        bench = Bench(tmp_path)
        begin = bench.storage.begin_restore

        def broken() -> Restore:
            restore = begin()

            def activate() -> None:
                raise StorageError("the rename failed")

            monkeypatch.setattr(restore, "activate", activate)
            return restore

        monkeypatch.setattr(bench.storage, "begin_restore", broken)
        with pytest.raises(StorageError):
            await bench.machine.restore(feed(chunks))
        assert "the rename failed" in bench.faults[0]
        await bench.close()

    run(work())


def test_snapshot_carries_the_engine_state(run: Run, tmp_path: Path, tape: Any) -> None:
    """A joiner learns the members with the data."""

    async def work() -> None:
        bench = Bench(tmp_path)
        entries = [tape.genesis(), tape.put()]
        bench.machine.set_engine_state(b"members", Position(2, 1))
        bench.machine.apply(0, entries)
        chunks = await bench.stream()
        await bench.close()
        joiner = Bench(tmp_path)
        await joiner.machine.restore(feed(chunks))
        assert joiner.machine.engine_state == b"members"
        await joiner.close()

    run(work())
