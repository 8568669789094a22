"""The log with its own thread, on files, in processes that die."""

from __future__ import annotations

import asyncio
import errno
import os
import signal
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

from raftkv_core.errors import LogDamaged
from raftkv_core.interfaces.consensus import Entry, Position
from raftkv_server.wal import DurableLog, RealDisk, ThreadExecutor
from raftkv_testing.simulation.log import entries

SEGMENT_BYTES = 1 << 20


def open_log(directory: Path, **options: object) -> DurableLog:
    def failed(reason: str) -> None:
        raise AssertionError(reason)

    return DurableLog(
        directory,
        executor=ThreadExecutor(asyncio.get_running_loop()),
        on_failed=failed,
        **{"segment_bytes": SEGMENT_BYTES, "cache_bytes": 10_000, **options},  # type: ignore[arg-type]
    )


def test_log_operations_survive_restarts_on_real_files(tmp_path: Path) -> None:
    """Appending, truncating, trimming and resetting work with a real thread, across several restarts."""

    async def main() -> None:
        kept: list[Entry] = []
        for life in range(1, 4):
            log = open_log(tmp_path / "a" / "log")
            assert log.created == (life == 1)
            assert log.read(log.first_index, 1 << 30) == kept[log.base.index :]
            log.set_state(life, f"node{life}")
            for _ in range(100):
                new = entries(log.last_index + 1, *[life] * 5, size=6000)
                log.append(new)
                kept += new
                await asyncio.sleep(0)
            log.truncate(log.last_index - 2)
            del kept[-3:]
            await log.wait_flushed()
            assert log.synced_index == log.last_index == len(kept)
            assert log.read(log.first_index, 1 << 30) == kept[log.base.index :]
            log.trim(log.synced_index - 100)
            assert log.base.index > 0
            log.close()
        log = open_log(tmp_path / "a" / "log")
        assert (log.term, log.vote) == (3, "node3")
        log.reset(Position(5, 2), b"h" * 16)
        await log.wait_flushed()
        log.close()
        log = open_log(tmp_path / "a" / "log")
        assert (log.base, log.last_index, log.history_id) == (Position(5, 2), 5, b"h" * 16)
        log.close()
        assert all(path.stat().st_mode & 0o077 == 0 for path in (tmp_path / "a" / "log").iterdir())

    asyncio.run(main())


def test_sync_callback_runs_on_the_event_loop(tmp_path: Path) -> None:
    """`on_synced` runs in the loop's thread, in order, and reaches the last appended index."""
    import threading

    async def main() -> None:
        loop_thread = threading.get_ident()
        seen: list[int] = []
        done = asyncio.Event()

        def on_synced(index: int) -> None:
            assert threading.get_ident() == loop_thread
            seen.append(index)
            if index == 300:
                done.set()

        log = open_log(tmp_path)
        log.on_synced = on_synced
        for index in range(1, 301):
            log.append(entries(index, 1, size=500))
            if index % 7 == 0:
                await asyncio.sleep(0)
        await done.wait()
        assert seen == sorted(seen)
        assert log.figures()["groups"] == len(seen)
        log.close()

    asyncio.run(main())


def test_entries_written_without_sync_are_readable_after_reopening(tmp_path: Path) -> None:
    """With `sync=False` the log still writes every entry."""

    async def main() -> None:
        log = open_log(tmp_path, sync=False)
        new = entries(1, *[1] * 50, size=1000)
        log.append(new)
        await log.wait_flushed()
        assert log.synced_index == 50
        log.close()
        log = open_log(tmp_path)
        assert log.read(1, 1 << 20) == new
        log.close()

    asyncio.run(main())


def test_new_segments_are_preallocated(tmp_path: Path) -> None:
    """An idle log preallocates and fills space, so that no group waits for file system metadata."""

    async def main() -> None:
        log = open_log(tmp_path)
        log.append(entries(1, 1))
        await log.wait_flushed()
        while not log.figures()["segments_prepared"]:  # noqa: ASYNC110 - there is no event for it
            await asyncio.sleep(0.001)
        log.close()
        names = [name for name in RealDisk().names(tmp_path) if name.endswith("segment")]
        assert len(names) == 2
        assert {(tmp_path / name).stat().st_size for name in names} == {SEGMENT_BYTES}

    asyncio.run(main())


def test_a_flipped_bit_in_a_file_is_refused(tmp_path: Path) -> None:
    """Damage in a real file raises an error that names it."""

    async def main() -> None:
        log = open_log(tmp_path)
        for index in range(1, 4):
            log.append(entries(index, 1, size=5000))
            await log.wait_flushed()
        log.close()
        path = tmp_path / "000000000001.segment"
        with path.open("r+b") as file:
            file.seek(4096 + 1000)
            byte = file.read(1)[0]
            file.seek(4096 + 1000)
            file.write(bytes([byte ^ 4]))
        with pytest.raises(LogDamaged, match=f"{path} at offset 4096"):
            open_log(tmp_path)

    asyncio.run(main())


CHILD = """
import asyncio, sys
from pathlib import Path
from raftkv_server.wal import DurableLog, ThreadExecutor
from raftkv_testing.simulation.log import entries

async def main():
    def on_synced(index):
        print(index, log.term, flush=True)
    log = DurableLog(Path(sys.argv[1]), executor=ThreadExecutor(asyncio.get_running_loop()),
                          on_failed=sys.exit, segment_bytes=1 << 18, cache_bytes=10_000)
    log.on_synced = on_synced
    life = log.term + 1
    log.set_state(life, f"node{life}")
    for round in range(100_000):
        log.append(entries(log.last_index + 1, *[life] * (1 + round % 4), size=100 + round * 37 % 9000))
        if round % 5 == 4:
            log.truncate(log.last_index)
        if round % 50 == 49:
            log.trim(log.synced_index - 20)
        await asyncio.sleep(0.0005)

asyncio.run(main())
"""


@pytest.mark.long
def test_sigkill_loses_no_synced_entries(tmp_path: Path) -> None:
    """After kill -9 in the middle of writes, again and again, every synced entry is there and correct."""
    synced = life = 0
    for life in range(1, 6):
        process = subprocess.Popen([sys.executable, "-c", CHILD, str(tmp_path)], stdout=subprocess.PIPE)
        assert process.stdout is not None
        for _ in range(40):
            line = process.stdout.readline()
        os.kill(process.pid, signal.SIGKILL)
        line = (process.stdout.read().splitlines() or [line])[-1]
        process.stdout.close()
        process.wait()
        synced, term = map(int, line.split())
        assert term == life

        async def check(life: int = life, synced: int = synced) -> None:
            log = open_log(tmp_path)
            assert (log.term, log.vote) == (life, f"node{life}")
            # The last entry reported as synced may have been truncated afterwards.
            assert log.last_index >= synced - 1
            stored = log.read(log.first_index, 1 << 30)
            assert [entry.index for entry in stored] == list(range(log.first_index, log.last_index + 1))
            for entry in stored:
                assert entry.term == log.term_at(entry.index)
                assert entry.data == entries(entry.index, entry.term, size=len(entry.data))[0].data
            log.close()

        asyncio.run(check())
    assert life == 5
    assert synced > 100


@pytest.mark.parametrize("refused", ["nothing", "opening", "writing"])
def test_written_data_can_be_read_back_with_or_without_direct_io(
    tmp_path: Path, refused: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Writes work aligned or not, large or small, synced or not, and over data written another way. They also
    work if the file system refuses direct I/O, at the open or at the first write."""
    opened, written, direct = os.open, os.pwrite, set[int]()

    def opening(path: Path, flags: int, *mode: int) -> int:
        if flags & os.O_DIRECT and refused == "opening":
            raise OSError(errno.EINVAL, "no such files here")
        descriptor = opened(path, flags, *mode)
        direct.update([descriptor] if flags & os.O_DIRECT else [])
        return descriptor

    def writing(descriptor: int, data: memoryview, offset: int) -> int:
        if descriptor in direct and refused == "writing":
            raise OSError(errno.EINVAL, "not so")
        used.add(descriptor in direct)
        return written(descriptor, data, offset)

    used: set[bool] = set()
    monkeypatch.setattr(os, "open", opening)
    monkeypatch.setattr(os, "pwrite", writing)
    file = RealDisk().open(tmp_path / "file", create=True)
    file.allocate(1 << 20)
    expected = bytearray(1 << 20)
    aligned = [(4096, 4096, True), (0, 65536, True), (65536, 131072, True), (0, 8192, False)]
    for number, (offset, size, sync) in enumerate([*aligned, (4096, 100, True), (5, 4096, True), *aligned], 1):
        data = bytes([number]) * size
        file.write(offset, data, sync=sync)
        expected[offset : offset + size] = data
        assert file.read(0, 1 << 20) == expected
    file.close()
    file.close()
    assert (True in used) == (refused == "nothing")


def test_real_disk_syncs_what_the_simulated_disk_counts_as_synced(tmp_path, syncs):
    """The crash tests of the log hold on real files only if each of these calls reaches the kernel."""
    disk = RealDisk()
    disk.make_directory(tmp_path / "log")
    assert syncs.take() == ["mkdir log", "sync ."]

    with closing(disk.open(tmp_path / "log" / "file", create=True)) as file:
        for data in (b"buffered", b"direct!!" * 512):
            file.write(0, data, sync=True)
            assert syncs.take() == ["write log/file", "sync log/file"]
        file.write(0, b"unsynced", sync=False)
        file.sync()
        assert syncs.take() == ["write log/file", "sync log/file"]

    disk.sync_directory(tmp_path / "log")
    assert syncs.take() == ["sync log"]
