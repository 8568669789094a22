"""On a full disk the node refuses writes early, replays with the reserve, and never enters a crash loop."""

from __future__ import annotations

import asyncio
import errno
import os
from collections.abc import Callable, Coroutine
from pathlib import Path
from typing import Any, NoReturn

import pytest
from raftkv_storage_memory.memory_storage import MemoryStorage

from raftkv_core import commands
from raftkv_core.config import LimitSettings
from raftkv_core.errors import DirectoryFull, NoSpace, StorageFull, Unavailable
from raftkv_core.interfaces.storage import Space, WriteTransaction
from raftkv_core.registry import Registry
from raftkv_server.node import runtime as runtime_module
from raftkv_server.node.runtime import NodeFailed, NodeRuntime
from raftkv_server.process.datadir import DataDirectory
from raftkv_server.wal.disk import RealDisk
from tests.support.waiting import until

Run = Callable[[Coroutine[Any, Any, Any]], Any]


class Disk:
    """State shared by the patched storage engines of a test."""

    free = 1 << 30
    reserve_helps = False
    released = 0
    restored = 0


@pytest.fixture
def disk(monkeypatch: pytest.MonkeyPatch) -> Disk:
    """Memory storage whose commits fail once `disk.free` is 0.

    Only new engines are affected, because in-process stores of earlier tests may still be running.
    """
    disk = Disk()

    class StorageOnDisk(MemoryStorage):
        def write(self) -> WriteTransaction:
            if not disk.free and not (disk.released and disk.reserve_helps):
                raise StorageFull("memory: no room is left")
            return super().write()

        def space(self) -> Space:
            return Space(1, disk.free)

        def release_reserve(self) -> None:
            disk.released += 1

        def restore_reserve(self) -> None:
            disk.restored += 1

    monkeypatch.setattr("raftkv_storage_memory.memory_storage.MemoryStorage", StorageOnDisk)
    monkeypatch.setattr(runtime_module, "HOUSEKEEPING_S", 0.01)
    return disk


async def fill_up(start_node: Any, disk: Disk) -> None:
    """Run a node whose disk fills up after an acknowledged put."""
    async with start_node(limits=LimitSettings(space_low_bytes=0)) as node:
        await node.store.get_many([])  # waits for a commit
        disk.free = 0
        await node.store.propose(commands.put(b"a", b"1"))
        await node._failed.wait()


async def failed_write(start_node: Any, disk: Disk) -> None:
    with pytest.raises(NodeFailed, match="no room"):
        await fill_up(start_node, disk)


def test_write_is_replayed_after_a_commit_on_a_full_disk(run: Run, start_node: Any, disk: Disk) -> None:
    """The acknowledged write is in the log. The next start releases the reserve and recovers it."""

    async def work() -> None:
        await failed_write(start_node, disk)
        disk.released, disk.reserve_helps = 0, True
        async with start_node() as node:
            assert disk.released == 1
            record, _info = await node.store.get(b"a")
            assert record is not None
            assert node.parts.writes.space.low
            with pytest.raises(NoSpace):
                await node.store.propose(commands.put(b"b", b"2"))
            disk.free = 1 << 30
            await until(lambda: disk.restored and not node.parts.writes.space.growth_refused())
            await node.store.propose(commands.put(b"b", b"2"))

    run(work())


@pytest.mark.long
def test_node_starts_read_only_on_a_full_disk(
    run: Run, start_node: Any, disk: Disk, tmp_path: Path, config_of: Any, logger: Any
) -> None:
    """The node reports the problem, serves stale reads, refuses writes, and exits to restart once there is space."""

    async def work() -> None:
        async with start_node() as node:
            await node.store.propose(commands.put(b"stored", b"0"))
        await failed_write(start_node, disk)
        config = config_of(tmp_path / "data")
        with DataDirectory.open(config, environ={}) as data:
            node = NodeRuntime(config, Registry.discover(), data, logger=logger)
            await node.start()
            status = await node.store.status()
            assert (status["ready"], status["role"]) == (False, "stopped")
            assert any("no disk space is left" in reason for reason in status["reasons"])
            assert (await node.store.get(b"stored", level="stale"))[0].value == b"0"
            with pytest.raises(Unavailable, match="stale reads"):
                await node.store.get(b"a", timeout_s=1.0)
            with pytest.raises(NoSpace):
                await node.store.propose(commands.put(b"b", b"2"))
            disk.free = 1 << 30
            with pytest.raises(NodeFailed, match="space is available again"):
                await node.serve_until_stopped(asyncio.Event())
        async with start_node() as node:
            record, _info = await node.store.get(b"a")
            assert record is not None, "nothing that was acknowledged is lost"

    run(work())


def test_a_read_only_node_stops_cleanly(
    run: Run, start_node: Any, disk: Disk, tmp_path: Path, config_of: Any, logger: Any
) -> None:
    """Stopping such a node is not a fault either."""

    async def work() -> None:
        await failed_write(start_node, disk)
        config = config_of(tmp_path / "data")
        with DataDirectory.open(config, environ={}) as data:
            node = NodeRuntime(config, Registry.discover(), data, logger=logger)
            await node.start()
            stop = asyncio.Event()
            stop.set()
            await node.serve_until_stopped(stop)

    run(work())


def no_room(*_: object, **_options: object) -> NoReturn:
    """Fail as the log's full disk does for any file that is opened."""
    raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))


def test_node_starts_read_only_if_the_log_has_no_space(
    run: Run, start_node: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The node serves the data in storage. That state ends once there is room, and nothing is lost."""
    monkeypatch.setattr(runtime_module, "HOUSEKEEPING_S", 0.01)

    async def look() -> None:
        async with start_node() as node:
            record, _info = await node.store.get(b"a", level="stale")
            assert record is not None
            with pytest.raises(NoSpace):
                await node.store.propose(commands.put(b"b", b"2"))
            await node._failed.wait()

    async def work() -> None:
        async with start_node() as node:
            await node.store.propose(commands.put(b"a", b"1"))
        with monkeypatch.context() as patch:
            patch.setattr(RealDisk, "open", no_room)
            with pytest.raises(NodeFailed, match="space is available again"):
                await look()
        async with start_node() as node:
            record, _info = await node.store.get(b"a")
            assert record is not None

    run(work())


def test_first_start_on_a_full_disk_is_refused(run: Run, start_node: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """A new node has no data to serve, so it does not start."""
    monkeypatch.setattr(RealDisk, "open", no_room)

    async def work() -> None:
        with pytest.raises(DirectoryFull, match="free some space"):
            async with start_node():
                pass

    run(work())
