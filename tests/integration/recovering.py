"""Helpers that recover or restore one node's data into a new cluster, on any engine, and add members to it."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from raftkv_core import commands
from raftkv_core.config import Config, LimitSettings, LogSettings, NodeSettings, Selected
from raftkv_core.errors import Unavailable
from raftkv_core.interfaces.consensus import Member
from raftkv_core.registry import Registry
from raftkv_server.cli.offline.recovery import Survivor, recover
from raftkv_server.node.runtime import NodeRuntime
from raftkv_server.node.storage.backup import backup, restore
from raftkv_server.process.datadir import DataDirectory
from raftkv_testing.consensus.cluster import until
from raftkv_testing.ports import free_ports
from raftkv_testing.simulation.context import recorded_logger

__all__ = ["add", "check_node", "do_recover", "fill", "join", "make_config", "restore_from_solo", "running"]


def make_config(folder: Path, consensus: str, storage: str = "memory", node_id: str = "node1") -> Config:
    """Only node1 begins a cluster."""
    return Config(
        node=NodeSettings(
            id=node_id,
            data_dir=str(folder),
            bootstrap=node_id == "node1",
            raft_bind=f"127.0.0.1:{free_ports(1)[0]}",
        ),
        log=LogSettings(segment_bytes=16 << 20),
        storage=Selected(name=storage),
        consensus=Selected(name=consensus),
        limits=LimitSettings(request_timeout_s=60.0),  # the disk may be busy
        transports=[],
    )


@asynccontextmanager
async def running(config: Config, *, in_order: bool = True) -> AsyncIterator[NodeRuntime]:
    """Run a node. With `in_order`, storage is made durable at the end; otherwise the writes are only in the log."""
    with DataDirectory.open(config, environ={}) as data:
        runtime = NodeRuntime(config, Registry.discover(), data, logger=recorded_logger([]))
        await runtime.start()
        try:
            await until(lambda: runtime.ready, lambda: f"not ready: {runtime.parts.status.reasons()}")
            yield runtime
        finally:
            if in_order:
                await runtime.stop()
            else:
                await runtime._abandon()


async def fill(config: Config, *, in_order: bool = True) -> dict[str, Any]:
    """Write twenty keys, and return the status."""
    async with running(config, in_order=in_order) as node:
        for number in range(20):
            await node.store.propose(commands.put(b"key%d" % number, b"value"))
        return dict(await node.store.status())


async def check_node(config: Config) -> dict[str, Any]:
    """Check that the node has all keys and accepts writes, and return the status."""
    async with running(config) as node:
        for number in range(20):
            record, _info = await node.store.get(b"key%d" % number)
            assert record is not None
        await node.store.propose(commands.put(b"later", b"value"))
        return dict(await node.store.status())


async def join(config: Config, newcomer: Config) -> None:
    """An empty node becomes a member beside that of `config`, holds the twenty keys and takes writes."""
    async with running(config) as node:
        adding = asyncio.ensure_future(add(node, Member(newcomer.node.id, newcomer.node.raft_bind)))
        async with running(newcomer) as other:
            await adding
            for number in range(20):
                record, _info = await other.store.get(b"key%d" % number)
                assert record is not None
            await other.store.propose(commands.put(b"joined", b"value"))
            record, _info = await node.store.get(b"joined")
            assert record is not None
            assert {each.node_id for each in await node.store.members()} == {config.node.id, newcomer.node.id}


async def add(node: NodeRuntime, member: Member) -> None:
    """Add a member as a joining node does: retry until it has started."""
    while True:
        try:
            return await node.store.add_member(member, timeout_s=60.0)
        except Unavailable:
            await asyncio.sleep(0.1)


def restore_from_solo(folder: Path, config: Config) -> None:
    """Restore a `solo` node's backup of twenty keys into the empty directory of `config`."""
    solo, file = make_config(folder / "solo", "solo"), folder / "backup"

    async def back_up() -> None:
        await fill(solo)
        async with running(solo):
            await backup(solo, file, lambda _done, _all: None)

    asyncio.run(back_up())
    restore(config, Registry.discover(), file, lambda _done, _all: None)


def do_recover(config: Config, asked: list[Survivor], **options: Any) -> Survivor | None:
    return recover(config, Registry.discover(), recorded_logger([]), asked.append, **options)
