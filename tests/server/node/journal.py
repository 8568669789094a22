"""A single-node consensus engine that keeps its own log, as a third-party engine may."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Sequence
from typing import Any

import msgpack

from raftkv_core.errors import ConfigError
from raftkv_core.interfaces.consensus import (
    Consensus,
    ConsensusContext,
    ConsensusStatus,
    Entry,
    EntryKind,
    Level,
    Machine,
    Member,
    Position,
    SurvivingLog,
)


class Journal(Consensus):
    """Keeps the log in one file, rewritten with each entry. `told` records the core's calls."""

    def __init__(self, context: ConsensusContext, settings: Any) -> None:
        self.context = context
        self.file = context.directory / "journal"
        self.history_id = b""
        self.entries: list[Entry] = []
        self.begun = self.file.exists()
        if self.begun:
            self.history_id, entries = msgpack.unpackb(self.file.read_bytes())
            self.entries = [Entry(*entry) for entry in entries]
        self.machine: Machine
        self.stopped = False
        self.told: list[str] = []

    def save(self) -> None:
        self.file.parent.mkdir(parents=True, exist_ok=True)
        self.file.write_bytes(msgpack.packb([self.history_id, self.entries]))

    @property
    def last(self) -> Position:
        return Position(self.entries[-1].index, self.entries[-1].term) if self.entries else Position(0, 0)

    async def bootstrap(self, members: Sequence[Member], base: Position) -> None:
        self.begun = True
        self.save()

    async def surviving_log(self) -> SurvivingLog | None:
        async def read(index: int) -> AsyncIterator[Sequence[Entry]]:
            yield [entry for entry in self.entries if entry.index >= index]

        first = self.entries[0].index if self.entries else 1
        return SurvivingLog(self.begun, first, self.last, read, self.history_id)

    def set_history(self, history_id: bytes) -> None:
        self.history_id = history_id
        self.save()

    async def start(self, machine: Machine) -> None:
        if not self.begun:
            raise ConfigError("there is no journal")
        self.machine = machine
        self.term = self.last.term + 1
        machine.apply(0, self.entries)
        machine.on_role("leader", self.term, self.context.identity.node_id)

    async def stop(self, *, transfer: bool, deadline_s: float) -> None:
        self.stopped = True

    async def submit(self, entry: bytes, timeout_s: float) -> Position | None:
        appended = Entry(self.last.index + 1, self.term, EntryKind.COMMAND, entry)
        self.entries.append(appended)
        self.save()
        asyncio.get_running_loop().call_soon(self.machine.apply, appended.index - 1, [appended])
        return Position(appended.index, appended.term)

    async def read_index(self, level: Level, timeout_s: float) -> int:
        return self.machine.applied.index

    def status(self) -> ConsensusStatus:
        me = self.context.identity.node_id
        return ConsensusStatus("leader", self.term, me, self.last.index, self.last.index)

    def members(self) -> Sequence[Member]:
        return [Member(self.context.identity.node_id, self.context.advertise)]

    def trim(self, index: int) -> None:
        self.told.append("trim after stop" if self.stopped else "trim")


class SilentJournal(Journal):
    """An engine that does not implement `surviving_log`."""

    async def surviving_log(self) -> SurvivingLog | None:
        return None


class SmallJournal(Journal):
    entry_bytes_max = 1 << 20
