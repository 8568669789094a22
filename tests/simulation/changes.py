"""The changes that watchers must get: clients that make them, and a model that knows them.

The model is a dictionary. It takes from a node only the order of the commands and the revision of each, so it shares
no code with the history that watches read.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, NamedTuple

from raftkv_core import commands
from raftkv_core.commands.entries import decode_entry
from raftkv_core.errors import RequestError
from raftkv_core.values import Change, Outcome, Record
from raftkv_server.reads.watch_range_index import KeyRange
from tests.simulation.node import Died

if TYPE_CHECKING:
    from raftkv_server.node.assembly import Assembly
    from tests.simulation.world import World

KEYS = (b"k/a", b"k/c", b"k/e/1", b"k/e/2", b"k/g")
BUSY: tuple[KeyRange, ...] = ((b"k/", b"k0"), (b"k/a", b"k/a\0"), (b"k/e/", b"k/e0"), (b"k/b", b"k/e/2"))
"""All keys, one key, a prefix, and a range that is no prefix."""
QUIET: tuple[KeyRange, ...] = ((b"k/b", b"k/b\0"), (b"k/d", b"k/e"), (b"quiet/", b"quiet0"))
"""Nobody writes here. The first two lie between keys that change."""
LARGE_BYTES = 70 << 10
"""A change with two such values is too large for an early page."""


class Write(NamedTuple):
    """A put, or without `value` a delete of the keys up to `end`."""

    key: bytes
    value: bytes | None = None
    end: bytes | None = None


class Model:
    """Every change of `KEYS`, in order. Nothing is ever compacted here."""

    def __init__(self) -> None:
        self.changes: list[Change] = []
        self.revision = 0
        self.compacted = 0
        self.writes: dict[bytes, Sequence[Write]] = {}
        """The meaning of each command that was sent."""
        self._index = 0
        self._records: dict[bytes, Record] = {}

    def executed(self, index: int, data: bytes, outcomes: Sequence[Outcome], compacted: int) -> None:
        """Follow an entry, when the first node applies it."""
        if index <= self._index:
            return
        self._index, self.compacted = index, compacted
        for command, outcome in zip(decode_entry(data).commands, outcomes, strict=True):
            self.revision = max(self.revision, outcome.revision)
            if not outcome.status:
                self._apply(self.writes.get(bytes(command), ()), outcome.revision)

    def _apply(self, writes: Sequence[Write], revision: int) -> None:
        first = len(self.changes)
        for key, value, end in writes:
            if value is None:
                for each in sorted(each for each in self._records if key <= each < (end or key + b"\0")):
                    self.changes.append(
                        Change(revision, len(self.changes) - first, each, None, self._records.pop(each))
                    )
                continue
            old = self._records.get(key)
            created, version = (old.create_revision, old.version) if old else (revision, 0)
            new = self._records[key] = Record(created, revision, version + 1, 0, value)
            self.changes.append(Change(revision, len(self.changes) - first, key, new, old))

    def between(self, after: int, last: int, span: KeyRange) -> list[Change]:
        """Return the changes of a range with after < revision <= last."""
        return [each for each in self.changes if after < each.revision <= last and span[0] <= each.key < span[1]]


class Changer:
    """Sends bursts of writes and compactions, which a node packs into one entry or a few."""

    def __init__(self, world: World, model: Model, number: int) -> None:
        self._world = world
        self._model = model
        self._random = world.fork()
        self._name = b"changer%d" % number
        self._count = 0

    async def run(self, until_s: float) -> None:
        world, choice = self._world, self._random
        while world.loop.time() < until_s:
            await asyncio.sleep(choice.uniform(0, world.plan.think_s))
            with suppress(Died):
                await choice.choice(list(world.hosts.values())).calls(self._burst)

    async def _burst(self, parts: Assembly) -> None:
        choice, burst = self._random, []
        revision, key = self._model.revision, choice.choice(KEYS)
        for _ in range(choice.choice((1, 1, 2, 3, 4, 6))):
            if choice.random() < self._world.plan.compactions:
                burst.append(commands.compact(max(0, revision - choice.choice((0, 0, 0, 1, 5)))))
            else:
                revision += 1  # a guess: others write too, and a delete may find nothing
                burst.append(self._write(key if choice.random() < 0.6 else choice.choice(KEYS)))
        await asyncio.gather(*(self._propose(parts, command) for command in burst))

    async def _propose(self, parts: Assembly, command: bytes) -> None:
        with suppress(RequestError):  # the model learns from the log what was applied
            await parts.store.propose(command, timeout_s=0.5)

    def _write(self, key: bytes) -> bytes:
        kind, other = self._random.random(), self._random.choice([each for each in KEYS if each != key])
        if kind < 0.55:
            writes = [Write(key, self._value())]
            command = commands.put(key, writes[0].value)
        elif kind < 0.8:
            writes, command = [Write(key)], commands.delete(key)
        elif kind < 0.93:
            writes = [Write(key, self._value()), Write(other)]
            command = commands.txn([], [commands.op_put(key, writes[0].value), commands.op_delete(other)])
        else:
            writes, command = [Write(key, end=b"k0")], commands.txn([], [commands.op_delete_range(key, b"k0")])
        self._model.writes[command] = writes
        return command

    def _value(self) -> bytes:
        self._count += 1
        return b"%s.%d" % (self._name, self._count) + bytes(LARGE_BYTES * (self._random.random() < 0.02))
