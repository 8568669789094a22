"""A proposer with an engine that the test controls."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

from raftkv_core.commands import Outcome
from raftkv_core.commands.entries import DecodedEntry, decode_entry
from raftkv_core.errors import RequestError
from raftkv_core.interfaces.consensus import Position
from raftkv_server.fsm.state import AppliedEntry
from raftkv_server.node.writes.batches import Batch
from raftkv_server.node.writes.proposer import Proposer

HISTORY = b"h" * 16


class Engine:
    """Takes entries. `answer`, or the test, decides the result of `submit`."""

    def __init__(self) -> None:
        self.entries: list[DecodedEntry] = []
        self.answer: Callable[[int], Position | Exception | None] = lambda index: Position(index, 1)
        self.is_patient = False
        """Whether `submit` uses its whole timeout."""

    def place(self, _entry: bytes) -> None:
        """Decline the fast path, so that every entry goes to `submit`."""

    async def submit(self, entry: bytes, timeout_s: float) -> Position | None:
        self.entries.append(decode_entry(entry))
        if self.is_patient:
            await asyncio.sleep(timeout_s)
        answer = self.answer(len(self.entries))
        if isinstance(answer, Exception):
            raise answer
        return answer

    @property
    def commands(self) -> list[list[bytes]]:
        return [entry.commands for entry in self.entries]

    def applied(self, number: int) -> AppliedEntry:
        """Return entry `number` (from 1) as applied. Each command's revision is its own length."""
        entry = self.entries[number - 1]
        outcomes = [Outcome(0, len(command)) for command in entry.commands]
        return AppliedEntry(entry.proposal, outcomes)


class Sink:
    """Remembers how each command ended."""

    def __init__(self) -> None:
        self.ends: dict[int, Outcome | RequestError] = {}

    def resolved(self, batch: Batch, outcomes: list[Outcome]) -> None:
        for place, outcome in enumerate(outcomes, batch.token):
            assert place not in self.ends
            self.ends[place] = outcome

    def failed(self, batch: Batch, error: RequestError) -> None:
        for place in range(batch.token, batch.token + len(batch.commands)):
            assert place not in self.ends
            self.ends[place] = error


class Bench:
    def __init__(self, **options: Any) -> None:
        self.engine = Engine()
        self.sink = Sink()
        self.suspended_s = 0.0
        """How long the machine was suspended, without any timer firing."""
        self.bugs: list[str] = []
        settings = {"queue_commands": 10_000, "queue_bytes": 64 << 20, **options}
        self.proposer = Proposer(
            "node1",
            42,
            now=self.now,
            on_bug=self.bugs.append,
            **settings,
        )
        self.proposer.engine = self.engine  # type: ignore[assignment]
        self.proposer.set_history(HISTORY)
        self.token = 0

    def now(self) -> float:
        return asyncio.get_running_loop().time() + self.suspended_s

    def add(self, *commands: bytes, timeout_s: float = 5.0, weights: list[int] | None = None) -> None:
        deadline = self.now() + timeout_s
        self.proposer.add(Batch(self.sink, self.token, commands, deadline, weights))
        self.token += len(commands)


async def ticks(count: int = 5) -> None:
    for _ in range(count):
        await asyncio.sleep(0)
