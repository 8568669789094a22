"""Streams on their way out and in: stream files, pinned and spooled snapshots."""

from __future__ import annotations

import asyncio
import errno
import os
import threading
from collections.abc import Callable, Coroutine, Iterator
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from raftkv_storage_memory.memory_storage import MemoryStorage

from raftkv_core.errors import Overloaded, StorageDamaged, StorageError, StorageFull
from raftkv_core.interfaces.consensus import Position
from raftkv_core.interfaces.storage import ReadTransaction
from raftkv_server.fsm.snapshots.snapshot import SnapshotSource, read_header
from raftkv_server.fsm.state import StateMachine
from raftkv_server.fsm.storage import reads
from raftkv_server.fsm.storage.meta import read_meta
from raftkv_server.node.storage import snapshot_sender
from raftkv_server.node.storage.non_durable_storage import SnapshotFile
from raftkv_server.node.storage.snapshot_sender import SenderLimits, SnapshotSender
from tests.support.waiting import until

Run = Callable[[Coroutine[Any, Any, Any]], Any]


def commit(machine: StateMachine) -> None:
    generation = machine.begin_commit()
    assert generation is not None
    machine.write_commit(generation, sync=False)
    machine.end_commit(generation, synced=False)


@pytest.fixture
def filled(machine: StateMachine, tape: Any) -> StateMachine:
    """About 5 MiB of rows, committed."""
    machine.apply(1, [tape.put(b"key%d" % number, bytes(50_000)) for number in range(100)])
    commit(machine)
    return machine


def test_snapshot_file_restores_the_whole_state(filled: StateMachine, storage: MemoryStorage, tmp_path: Path) -> None:
    """Loading the file into an empty storage gives the same position, digest and rows."""
    assert SnapshotFile(tmp_path, storage).write() == filled.visible
    other = MemoryStorage(Path(), None)
    assert SnapshotFile(tmp_path, other).load() == filled.visible
    with other.read() as txn:
        assert read_meta(txn).digest == filled.digest
        assert reads.get(txn, b"key7") is not None


def test_start_without_a_snapshot_file_is_empty(storage: MemoryStorage, tmp_path: Path) -> None:
    """The log then replays everything. An unfinished file is discarded."""
    unfinished = tmp_path / "state.stream.new"
    unfinished.write_bytes(b"half")
    assert SnapshotFile(tmp_path, storage).load() == Position(0, 0)
    assert not unfinished.exists()


def test_loading_the_snapshot_file_fails_if_its_directory_cannot_be_synced(
    filled: StateMachine, storage: MemoryStorage, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise a kill after the rename, a trim and a power cut would bring back a file older than the log."""
    SnapshotFile(tmp_path, storage).write()
    monkeypatch.setattr(os, "fsync", Mock(side_effect=OSError(errno.EIO, "not synced")))
    with pytest.raises(OSError, match="not synced"):
        SnapshotFile(tmp_path, MemoryStorage(Path(), None)).load()


def test_snapshot_file_is_durable_before_its_position_is_returned(machine, storage, tmp_path, syncs):
    """The log is trimmed up to that position, so a power loss must leave the complete file."""
    commit(machine)
    SnapshotFile(tmp_path, storage).write()
    assert syncs.take() == [
        "write state.stream.new",
        "sync state.stream.new",
        "rename state.stream.new state.stream",
        "sync .",
    ]


def test_snapshot_file_is_removed_durably_once_the_storage_is_synced(machine, storage, tmp_path, syncs):
    """After a change to a durable storage, a power loss leaves the data in at least one of them."""
    commit(machine)
    file = SnapshotFile(tmp_path, storage)
    file.write()
    syncs.take()
    storage.sync = partial(syncs.note, "sync the storage")
    file.remove()
    assert syncs.take() == ["sync the storage", "remove state.stream", "sync ."]


def test_corrupt_snapshot_file_is_rejected_with_its_path(
    filled: StateMachine, storage: MemoryStorage, tmp_path: Path
) -> None:
    """The log was trimmed in reliance on the file, so a start without it would lose data silently."""
    SnapshotFile(tmp_path, storage).write()
    path = tmp_path / "state.stream"
    data = bytearray(path.read_bytes())
    data[len(data) // 2] ^= 1
    path.write_bytes(data)
    with pytest.raises(StorageDamaged, match=r"state\.stream"):
        SnapshotFile(tmp_path, MemoryStorage(Path(), None)).load()


def test_snapshot_interval_scales_with_state_size(
    filled: StateMachine, storage: MemoryStorage, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """So a large state is not written again and again for a little log."""
    monkeypatch.setattr("raftkv_server.node.storage.non_durable_storage.EVERY_LOG_BYTES", 1_000)
    snapshot_file = SnapshotFile(tmp_path, storage)
    assert not snapshot_file.due(999)
    assert snapshot_file.due(1_000)
    snapshot_file.write()
    assert not snapshot_file.due(1_000_000)
    assert snapshot_file.due(6_000_000)
    again = SnapshotFile(tmp_path, MemoryStorage(Path(), None))
    again.load()
    assert not again.due(1_000_000), "a start remembers how large it was"


def test_low_space_triggers_a_snapshot_only_if_it_frees_space(
    filled: StateMachine, storage: MemoryStorage, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The gain is the log since the last file, plus the amount by which the state shrank. A small gain causes no
    write.
    """
    monkeypatch.setattr("raftkv_server.node.storage.non_durable_storage.FREED_BYTES_MIN", 1 << 20)
    snapshot_file = SnapshotFile(tmp_path, storage)
    snapshot_file.is_space_low = True
    assert snapshot_file.needed_bytes() > 5_000_000
    assert not snapshot_file.due(snapshot_file.needed_bytes())
    assert snapshot_file.due(snapshot_file.needed_bytes() + (1 << 20))
    snapshot_file.write()
    assert not snapshot_file.due((1 << 20) - 1)
    assert snapshot_file.due(1 << 20)


def test_old_snapshot_file_is_kept_on_a_full_disk(
    filled: StateMachine, storage: MemoryStorage, tmp_path: Path, tape: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """No partial file uses up the remaining room."""
    snapshot_file = SnapshotFile(tmp_path, storage)
    kept = snapshot_file.write()
    filled.apply(tape.index, [tape.put(b"later")])
    commit(filled)

    def no_room(*_: object) -> None:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    monkeypatch.setattr(os, "posix_fallocate", no_room)
    with pytest.raises(StorageFull, match="free some space"):
        snapshot_file.write()
    assert [path.name for path in tmp_path.iterdir()] == ["state.stream"]
    assert SnapshotFile(tmp_path, MemoryStorage(Path(), None)).load() == kept


async def collect(stream: SnapshotSender) -> bytes:
    return b"".join([chunk async for chunk in stream.chunks()])


def test_outgoing_snapshot_has_its_announced_length(
    run: Run, filled: StateMachine, storage: MemoryStorage, tmp_path: Path
) -> None:
    """Label and length are known before the first byte, and are correct."""

    async def work() -> None:
        stream = await SnapshotSender.begin(storage.read, SenderLimits(tmp_path, tmp_path, 60.0))
        data = await collect(stream)
        await stream.close()
        assert stream.label == filled.visible
        assert len(data) == stream.length_bytes == read_header(data).length_bytes
        assert not stream.spooled

    run(work())


def test_a_snapshot_does_not_see_later_commits(
    run: Run, filled: StateMachine, storage: MemoryStorage, tape: Any, tmp_path: Path
) -> None:
    """The stream shows a single moment, however long reading it takes."""

    async def work() -> None:
        stream = await SnapshotSender.begin(storage.read, SenderLimits(tmp_path, tmp_path, 60.0))
        filled.apply(tape.index, [tape.put(b"later")])
        commit(filled)
        data = await collect(stream)
        await stream.close()
        assert len(data) == stream.length_bytes
        assert b"later" not in data

    run(work())


class Pins:
    """Hands out read transactions and counts those that are open."""

    def __init__(self, storage: MemoryStorage) -> None:
        self._storage = storage

    @property
    def open(self) -> int:
        return int(self._storage.figures()["snapshots_open"])

    def read(self) -> ReadTransaction:
        return self._storage.read()


def test_a_slow_receiver_is_served_from_a_spool_file(
    run: Run, filled: StateMachine, storage: MemoryStorage, tmp_path: Path
) -> None:
    """The pin ends at its time limit, and the stream stays complete."""

    async def work() -> None:
        pins = Pins(storage)
        before = pins.open
        stream = await SnapshotSender.begin(pins.read, SenderLimits(tmp_path, tmp_path, 0.0))
        await until(lambda: pins.open == before)
        data = await collect(stream)
        await stream.close()
        assert stream.spooled
        assert len(data) == stream.length_bytes
        assert os.listdir(tmp_path) == [], "the spool file has no name"  # noqa: PTH208

    run(work())


@pytest.fixture
def free(monkeypatch: pytest.MonkeyPatch) -> Mock:
    """The free space that senders see, at each of their frequent checks."""
    monkeypatch.setattr(snapshot_sender, "CHECK_INTERVAL_S", 0.001)
    monkeypatch.setattr(snapshot_sender, "free_bytes", found := Mock(return_value=1 << 40))
    return found


async def checked_again(free: Mock) -> None:
    calls = free.call_count
    await until(lambda: free.call_count > calls + 30)


def test_snapshot_chunks_are_sent_while_the_spool_file_is_still_being_written(
    run: Run, filled: StateMachine, storage: MemoryStorage, tmp_path: Path, monkeypatch: Any
) -> None:
    """Spooling a large store takes minutes, and a member gives up after seconds of silence."""
    chunks, taken, spooling = SnapshotSource.chunks, threading.Event(), threading.Event()
    received: list[bytes] = []

    def endless(source: SnapshotSource) -> Iterator[bytes]:
        *first, last = chunks(source)
        yield from first
        spooling.set()
        while not taken.wait(0.001):
            yield b""
        yield last

    async def work() -> None:
        monkeypatch.setattr(SnapshotSource, "chunks", endless)
        stream = await SnapshotSender.begin(storage.read, SenderLimits(tmp_path, tmp_path, 0.0))
        await until(spooling.is_set)
        async for chunk in stream.chunks():
            received.append(chunk)
            if len(received) > snapshot_sender.AHEAD_CHUNKS:
                taken.set()
        await stream.close()

    run(work())
    with storage.read() as txn:
        assert b"".join(received) == b"".join(chunks(SnapshotSource(txn)))


def test_snapshot_sender_releases_its_read_transaction_early_if_the_store_grows(
    run: Run, filled: StateMachine, storage: MemoryStorage, tmp_path: Path, free: Mock
) -> None:
    """Each commit would add pages to the file for good. While nothing is written, no spool file is needed."""

    async def work() -> None:
        pins = Pins(storage)
        before = pins.open
        stream = await SnapshotSender.begin(pins.read, SenderLimits(tmp_path, tmp_path, 3_600.0))
        await checked_again(free)
        assert (pins.open, stream.spooled) == (before + 1, False)
        (tmp_path / "data").write_bytes(os.urandom(2 << 20))
        await until(lambda: pins.open == before)
        assert len(await collect(stream)) == stream.length_bytes
        await stream.close()

    run(work())


@pytest.mark.parametrize("threat", ["none", "pinned pages", "size limit", "spool file"])
def test_spooling_stops_before_space_runs_low(
    run: Run, filled: StateMachine, storage: MemoryStorage, tmp_path: Path, free: Mock, threat: str
) -> None:
    """The stream ends instead, and says why. One that takes no room goes on, however full the disk is."""

    async def work() -> None:
        pins, keep = Pins(storage), 100 << 20
        before = pins.open
        free.return_value = {"spool file": 2 * keep, "size limit": keep}.get(threat, 0)
        limits = SenderLimits(tmp_path, tmp_path, 0.0, keep, store_bytes_max=int(threat == "size limit"))
        stream = await SnapshotSender.begin(pins.read, limits)
        await checked_again(free)
        assert stream.spooled == (threat == "spool file")
        if threat == "none":
            assert len(await collect(stream)) == stream.length_bytes
        else:
            (tmp_path / "data").write_bytes(os.urandom(2 << 20))
            free.return_value = {"size limit": keep}.get(threat, keep - 1)
            await until(stream._ended.is_set)
            with pytest.raises(StorageError, match="would use disk space that writes need"):
                await collect(stream)
        await stream.close()
        assert pins.open == before

    run(work())


def test_snapshot_streams_are_limited_in_number_and_time_out(
    run: Run, filled: StateMachine, storage: MemoryStorage, tmp_path: Path, monkeypatch: Any
) -> None:
    """A receiver that takes nothing loses its place, even if it never goes away."""

    async def work() -> None:
        monkeypatch.setattr(snapshot_sender, "SENDERS_MAX", 1)
        limits = SenderLimits(tmp_path, tmp_path, 3_600.0)
        stalled = await SnapshotSender.begin(storage.read, limits)
        with pytest.raises(Overloaded, match="retry when one has finished"):
            await SnapshotSender.begin(storage.read, limits)
        monkeypatch.setattr(snapshot_sender, "RATE_WINDOW_S", 0.01)
        await until(stalled._ended.is_set)
        await (await SnapshotSender.begin(storage.read, limits)).close()
        with pytest.raises(StorageError, match="read less than 16 KiB a second"):
            await collect(stalled)

    run(work())


def test_second_snapshot_is_not_spooled_into_space_reserved_by_the_first(
    run: Run,
    filled: StateMachine,
    storage: MemoryStorage,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    free: Mock,
) -> None:
    """Space that the first stream's file will take does not count as free for the second."""
    taken, take = [], os.posix_fallocate

    def noted(descriptor: int, offset: int, length: int) -> None:
        take(descriptor, offset, length)
        taken.append(length)

    monkeypatch.setattr(os, "posix_fallocate", noted)
    free.side_effect = lambda _directory: 5_000_000 - sum(taken)

    async def work() -> None:
        pins = Pins(storage)
        before = pins.open
        first = await SnapshotSender.begin(pins.read, SenderLimits(tmp_path, tmp_path, 0.0))
        await until(lambda: pins.open == before)
        second = await SnapshotSender.begin(pins.read, SenderLimits(tmp_path, tmp_path, 0.0))
        await until(lambda: second._chunks.qsize() == snapshot_sender.AHEAD_CHUNKS)
        await checked_again(free)
        assert (first.spooled, second.spooled) == (True, False)
        for stream in (second, first):
            assert len(await collect(stream)) == stream.length_bytes
            await stream.close()

    run(work())


def test_closing_a_snapshot_early_releases_its_read_transaction(
    run: Run, filled: StateMachine, storage: MemoryStorage, tmp_path: Path
) -> None:
    """A receiver that goes away leaves nothing behind."""

    async def work() -> None:
        pins = Pins(storage)
        before = pins.open
        stream = await SnapshotSender.begin(pins.read, SenderLimits(tmp_path, tmp_path, 60.0))
        async for _chunk in stream.chunks():
            break
        await stream.close()
        assert pins.open == before

    run(work())


def test_cancelled_snapshot_send_leaves_no_open_read_transaction_or_thread(
    run: Run, filled: StateMachine, storage: MemoryStorage, tmp_path: Path
) -> None:
    """It leaves no pin and no thread, and does not spool the whole store needlessly."""

    async def work() -> None:
        pins = Pins(storage)
        open_before, threads = pins.open, set(threading.enumerate())
        beginning = asyncio.ensure_future(SnapshotSender.begin(pins.read, SenderLimits(tmp_path, tmp_path, 0.0)))
        await asyncio.sleep(0)
        beginning.cancel()
        await asyncio.gather(beginning, return_exceptions=True)
        await until(lambda: set(threading.enumerate()) <= threads)
        assert pins.open == open_before

    run(work())


def test_snapshot_of_an_unreadable_store_fails_at_the_start(run: Run, tmp_path: Path) -> None:
    """The error comes at the start, instead of a stream that never ends."""

    def read() -> ReadTransaction:
        raise StorageError("closed")

    async def work() -> None:
        with pytest.raises(StorageError, match="closed"):
            await SnapshotSender.begin(read, SenderLimits(tmp_path, tmp_path, 60.0))

    run(work())
