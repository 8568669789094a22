"""The objects that clients work on: a register, a list, a set and a bank.

An object is one key of the history. No value is written twice, so an answer identifies the write that it saw. Each
step of a client is one or two operations, recorded with their answers.
"""

from __future__ import annotations

import itertools
import random
import time
from abc import ABC, abstractmethod
from collections.abc import Mapping
from typing import Any, ClassVar

from tests.robustness.client import Changed, Client, NotApplied, Row
from tests.robustness.history import History, called

__all__ = ["KINDS", "SharedObject"]

ACCOUNTS = 4
OPENING = 100
ABSENT = Row("", 0)
_numbers = itertools.count(1)


class SharedObject(ABC):
    """One object. `steps` and `opened` decide when it is replaced, which keeps each key's history short."""

    model: ClassVar[str]
    steps_max: ClassVar[int] = 150

    def __init__(self, key: str, history: History) -> None:
        self.key = key
        self.steps = 0
        self.opened = 0
        """Operations whose outcome is unknown."""
        self._history = history
        self.acknowledged: set[str] = set()
        """Added values, which must never disappear."""

    @abstractmethod
    async def step(self, session: Client, client: int, choice: random.Random, level: str) -> None:
        """Make one random step. Raises Unanswered."""

    @abstractmethod
    async def read(self, session: Client, client: int, level: str) -> None:
        """Read the object and record the result. Raises Unanswered."""

    def lost(self) -> set[str]:
        """Return the acknowledged values that the last read did not show."""
        return set()

    def _add(self, client: int, op: str, call: int, ok: bool | None, **values: Any) -> None:
        self._history.add(client, self.model, self.key, op, call=call, ok=ok, **values)

    async def _write(
        self,
        session: Client,
        client: int,
        op: str,
        writes: Mapping[str, str | None],
        unchanged: Mapping[str, int],
        **values: Any,
    ) -> Changed | None:
        """Write, and return the answer if the write took effect."""
        call = time.monotonic_ns()
        try:
            changed = await session.change(writes, unchanged)
        except NotApplied:
            return None
        ok = None if changed is None else changed.ok
        self.opened += ok is None
        if ok is not False or op not in ("transfer", "write"):
            self._add(client, op, call, ok, **values)
        if changed and changed.revision:
            self._history.add_changes(changed.revision, writes)
        return changed if ok else None


class Register(SharedObject):
    """A key that is set, removed, and compared and set by its revision."""

    model = "register"

    def __init__(self, key: str, history: History) -> None:
        super().__init__(key, history)
        self.last: dict[int, Row] = {}
        """The last row that each client saw."""

    async def step(self, session: Client, client: int, choice: random.Random, level: str) -> None:
        what = choice.random()
        if what < 0.45 or client not in self.last:
            await self.read(session, client, level)
        elif what < 0.8:
            await self._compare_and_set(session, client, "cas")
        elif what < 0.95:
            value = str(next(_numbers))
            await self._write(session, client, "write", {self.key: value}, {}, value=value)
        else:
            await self._write(session, client, "write", {self.key: None}, {}, value="")

    async def read(self, session: Client, client: int, level: str) -> None:
        call = called(level)
        self.last[client] = await session.get(self.key, level) or ABSENT
        self._add(client, "read", call, True, value=self.last[client].value)

    async def _compare_and_set(self, session: Client, client: int, op: str) -> None:
        seen, revision = self.last[client]
        value = str(next(_numbers))
        after = self._after(seen, value)
        done = await self._write(session, client, op, {self.key: after}, {self.key: revision}, seen=seen, value=value)
        if done is not None:
            self.acknowledged.add(value)
            self.last[client] = Row(after, done.revision)

    def _after(self, _seen: str, value: str) -> str:
        return value


class List(Register):
    """A key whose value grows: each append is a compare-and-set of the whole list."""

    model = "append"
    steps_max = 120

    async def step(self, session: Client, client: int, choice: random.Random, level: str) -> None:
        if choice.random() < 0.5 or client not in self.last:
            await self.read(session, client, level)
        else:
            await self._compare_and_set(session, client, "append")

    async def read(self, session: Client, client: int, level: str) -> None:
        await super().read(session, client, level)
        self._read_last = self.last[client].value

    def _after(self, seen: str, value: str) -> str:
        return f"{seen},{value}".lstrip(",")

    def lost(self) -> set[str]:
        return self.acknowledged - set(self._read_last.split(","))


class Set(SharedObject):
    """Keys below a prefix, read as one range."""

    model = "set"
    steps_max = 100

    async def step(self, session: Client, client: int, choice: random.Random, level: str) -> None:
        if choice.random() < 0.5:
            await self.read(session, client, level)
            return
        value = str(next(_numbers))
        if await self._write(session, client, "add", {f"{self.key}/{value}": ""}, {}, value=value):
            self.acknowledged.add(value)

    async def read(self, session: Client, client: int, level: str) -> None:
        call = called(level)
        found = await session.range(f"{self.key}/", level)
        self._read_last = sorted(key.removeprefix(f"{self.key}/") for key in found)
        self._add(client, "read", call, True, values=self._read_last)

    def lost(self) -> set[str]:
        return self.acknowledged - set(self._read_last)


class Bank(SharedObject):
    """Accounts below a prefix; each transfer is one transaction over two of them."""

    model = "bank"

    def __init__(self, key: str, history: History) -> None:
        super().__init__(key, history)
        self.last: dict[int, list[tuple[int, int]]] = {}
        """Balance and revision of each account, as each client saw them last."""

    async def step(self, session: Client, client: int, choice: random.Random, level: str) -> None:
        accounts = self.last.get(client)
        if accounts is None or choice.random() < 0.4:
            await self.read(session, client, level)
        elif not accounts:
            await self._open(session, client)
            del self.last[client]
        else:
            await self._transfer(session, client, accounts, choice)
            del self.last[client]

    async def read(self, session: Client, client: int, level: str) -> None:
        call = called(level)
        found = await session.range(f"{self.key}/", level)
        accounts = [(int(row.value), row.revision) for _key, row in sorted(found.items())]
        self.last[client] = accounts
        self._add(client, "read", call, True, value=",".join(str(balance) for balance, _revision in accounts))

    async def _open(self, session: Client, client: int) -> None:
        keys = [f"{self.key}/{number}" for number in range(ACCOUNTS)]
        puts = dict.fromkeys(keys, str(OPENING))
        await self._write(session, client, "open", puts, {keys[0]: 0}, value=",".join(puts.values()))

    async def _transfer(
        self, session: Client, client: int, accounts: list[tuple[int, int]], choice: random.Random
    ) -> None:
        giver, taker = choice.sample(range(ACCOUNTS), 2)
        balances = [accounts[number][0] for number in (giver, taker)]
        amount = choice.randint(0, min(10, balances[0]))
        keys = [f"{self.key}/{number}" for number in (giver, taker)]
        unchanged = {key: accounts[number][1] for key, number in zip(keys, (giver, taker), strict=True)}
        after = (balances[0] - amount, balances[1] + amount)
        puts = dict(zip(keys, map(str, after), strict=True))
        seen = ",".join(map(str, balances))
        values = {"from": giver, "to": taker, "amount": amount, "seen": seen}
        await self._write(session, client, "transfer", puts, unchanged, **values)


KINDS: tuple[type[SharedObject], ...] = (Register, List, Set, Bank)
