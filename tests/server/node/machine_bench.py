"""A node's machine without an engine."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from types import SimpleNamespace

from raftkv_storage_memory.memory_storage import MemoryStorage

from raftkv_core.interfaces.consensus import Entry, Position
from raftkv_server.fsm.state import StateMachine
from raftkv_server.node.engine_dependencies import one_thread
from raftkv_server.node.fsm_adapter import StateMachineAdapter
from raftkv_server.node.plugin_errors import PluginErrorReporter
from raftkv_server.node.reads.watch_registry import WatchRegistry
from raftkv_server.node.storage.committer import Committer
from raftkv_server.node.storage.incoming_snapshot_monitor import IncomingSnapshotMonitor
from raftkv_server.node.storage.snapshot_sender import SenderLimits, SnapshotSender
from raftkv_server.node.writes.proposer import Proposer
from raftkv_server.process.structured_logging import get_logger

PLUGIN_ERRORS = PluginErrorReporter("storage 'fake' (raftkv-fake)", __name__, get_logger("test"))


class Bench:
    """A node machine without an engine. It records its calls to the node."""

    def __init__(self, directory: Path, storage: MemoryStorage | None = None) -> None:
        self.storage = storage or MemoryStorage(Path(), None)
        self.state = StateMachine(self.storage)
        self.faults: list[str] = []
        self.causes: list[BaseException | None] = []
        self.histories: list[tuple[bytes, bytes]] = []
        self.roles: list[tuple[str, int, str | None]] = []
        self.submitted = 0
        self.committer = Committer(
            self.state,
            self.storage,
            commit_delay_s=3600.0,
            buffer_bytes=64 << 20,
            fatal=self.faults.append,
            plugin_errors=PLUGIN_ERRORS,
            thread=one_thread,
        )
        self.proposer = Proposer(
            "node1",
            1,
            now=asyncio.get_running_loop().time,
            on_bug=self.faults.append,
            queue_commands=100,
            queue_bytes=1 << 20,
        )
        self.proposer.engine = SimpleNamespace(place=lambda _entry: None, submit=self.submit)  # type: ignore[assignment]
        self.machine = StateMachineAdapter(
            self.state,
            self.storage,
            self.committer,
            self.proposer,
            WatchRegistry(0, lambda: self.state.revision, self.committer.commit_soon),
            begin_snapshot=lambda read: SnapshotSender.begin(read, SenderLimits(directory, directory, 60.0)),
            incoming=IncomingSnapshotMonitor(
                "node1", low_bytes=0, free=lambda: 1 << 40, used=int, now=float, logger=None
            ),
            thread=one_thread,
            on_epoch=lambda cluster, history: self.histories.append((cluster, history)),
            on_role=lambda role, term, leader: self.roles.append((role, term, leader)),
            fatal=self.fatal,
            plugin_errors=PLUGIN_ERRORS,
        )

    def fatal(self, reason: str, error: BaseException | None = None) -> None:
        self.faults.append(reason)
        self.causes.append(error)

    async def submit(self, entry: bytes, timeout_s: float) -> Position | None:
        self.submitted += 1
        return Position(self.state.applied.index + self.submitted, 1)

    def apply(self, *entries: Entry) -> None:
        self.machine.apply(entries[0].index - 1, entries)

    async def stream(self) -> list[bytes]:
        snapshot = await self.machine.snapshot()
        chunks = [chunk async for chunk in snapshot.chunks()]
        await snapshot.close()
        return chunks

    async def close(self) -> None:
        await self.proposer.stop()
        await self.committer.close(durable=False)
        self.state.close()


async def feed(chunks: list[bytes]) -> AsyncIterator[bytes]:
    for chunk in chunks:
        await asyncio.sleep(0)
        yield chunk
