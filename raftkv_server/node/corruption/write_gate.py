"""Rejects a command unless every member can read the rows it touches.

Only members with a corrupt store check this: while one member is intact, the others can repair themselves from it.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

from raftkv_core.commands.typed.base import TypedOperation
from raftkv_core.errors import Overloaded, Unavailable, damaged_store, node_stopping
from raftkv_core.interfaces.consensus import Clock
from raftkv_server.fsm.state import StateMachine
from raftkv_server.node.corruption.bad_rows import NamedRows, rows_of
from raftkv_server.node.corruption.peer_rpc import TIMEOUT_S, Readability
from raftkv_server.node.writes.batches import Batch

__all__ = ["WriteGate"]

POLL_INTERVAL_S: Final = 1.0
ROUND_COMMANDS_MAX: Final = 64
ROUND_BYTES_MAX: Final = 256 << 10
WAITING_COMMANDS_MAX: Final = 4_096
WAITING_BYTES_MAX: Final = 64 << 20


class _Waiting(NamedTuple):
    batch: Batch
    rows: NamedRows
    forward: Callable[[], None]


@dataclass
class WriteGate:
    """Holds commands until the members confirm that their rows are readable, and forwards them in order.

    Run `pass_commands` and `poll_members` as background tasks.
    """

    machine: StateMachine
    can_read: Callable[[NamedRows], bool]
    others: Callable[[], Sequence[str]]
    """Returns the members to query; empty once the store is known to be intact."""
    ask: Callable[[str, list[NamedRows]], Awaitable[Readability]]
    clock: Clock

    def __post_init__(self) -> None:
        self._waiting: deque[_Waiting] = deque()
        self._waiting_bytes = 0
        self._added = asyncio.Event()
        self._is_closed = False
        self._bad_keys: dict[str, frozenset[bytes]] = {}
        """The corrupt keys that each member last reported, used while that member is unreachable."""
        self._silent: set[str] = set()
        """Members that hang. Commands do not wait for them again until they respond to a poll."""

    def add(self, batch: Batch, operation: TypedOperation, forward: Callable[[], None]) -> None:
        """Queue `batch` for a check that all members can read the rows it touches.

        `forward` is called if the check passes; otherwise the batch fails. `operation` is the batch's only command.
        """
        if self._is_closed:
            batch.fail(node_stopping())
        elif len(self._waiting) >= WAITING_COMMANDS_MAX or self._waiting_bytes >= WAITING_BYTES_MAX:
            batch.fail(Overloaded("this node's store is damaged, which slows its writes; retry later"))
        else:
            self._waiting.append(_Waiting(batch, rows_of(operation), forward))
            self._waiting_bytes += batch.bytes
            self._added.set()

    async def pass_commands(self) -> None:
        """Check and forward waiting commands until cancelled; then fail those that are left."""
        try:
            while True:
                await self._added.wait()
                self._added.clear()
                while self._waiting:
                    await self._pass_round()
        finally:
            self._is_closed = True
            for waiting in self._waiting:
                waiting.batch.fail(node_stopping())

    async def poll_members(self) -> None:
        while True:
            await asyncio.gather(*(self._ask(member, []) for member in self.others()))
            await self.clock.sleep(POLL_INTERVAL_S)

    async def _pass_round(self) -> None:
        """Ask the other members about the oldest waiting writes, and forward those that all can apply."""
        round_rows: list[NamedRows] = []
        size = 0
        for batch, rows, _forward in self._waiting:
            size += batch.bytes
            if round_rows and (size > ROUND_BYTES_MAX or len(round_rows) == ROUND_COMMANDS_MAX):
                break
            round_rows.append(rows)

        members = self.others()
        readable_by_member = await asyncio.gather(*(self._ask(member, round_rows) for member in members))
        for index in range(len(round_rows)):
            batch, rows, forward = self._waiting.popleft()
            self._waiting_bytes -= batch.bytes
            # A member that did not respond is judged by the corrupt keys that it reported last.
            objectors = (
                member
                for member, readable in zip(members, readable_by_member, strict=True)
                if (self._touches_bad_key(member, rows) if readable is None else not readable[index])
            )
            if not self.can_read(rows):
                batch.fail(damaged_store())
            elif member := next(objectors, ""):
                why = f"this write would crash {member}, whose store is damaged too; run `raftkv doctor`"
                batch.fail(Unavailable(why, code="faulty"))
            else:
                forward()

            await asyncio.sleep(0)

    def _touches_bad_key(self, member: str, rows: NamedRows) -> bool:
        return member in self._bad_keys and rows.include(self._bad_keys[member], self.machine.leases)

    async def _ask(self, member: str, rows: list[NamedRows]) -> list[bool] | None:
        """Query whether `member` can read the rows that each command touches, without hitting corruption.

        Returns one flag per item of `rows`, or None if the member does not respond.
        """
        if rows and member in self._silent:
            return None
        began = self.clock.monotonic()
        try:
            answer = await self.ask(member, rows)
        except Unavailable:
            has_hung = self.clock.monotonic() - began > TIMEOUT_S / 2  # a member that is down fails at once
            if has_hung:
                self._silent.add(member)
            return None

        self._silent.discard(member)
        self._bad_keys[member] = frozenset(answer.bad_keys)
        return answer.readable
