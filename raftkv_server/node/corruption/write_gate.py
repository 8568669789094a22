"""Rejects a command unless every member can read the rows it touches.

Only members with a corrupt store check this: while one member is intact, the others can repair themselves from it.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

from raftkv_core.commands.typed.base import TypedOperation
from raftkv_core.errors import Overloaded, RequestError, Unavailable, damaged_store, node_stopping
from raftkv_core.interfaces.consensus import Clock
from raftkv_server.fsm.state import StateMachine
from raftkv_server.node.corruption.bad_rows import CommandRows, rows_of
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
    rows: CommandRows
    forward: Callable[[], None]


@dataclass
class WriteGate:
    """Holds commands until the members confirm that their rows are readable, and forwards them in order.

    Run `pass_commands` and `poll_members` as background tasks.
    """

    machine: StateMachine
    can_read: Callable[[CommandRows], bool]
    others: Callable[[], Sequence[str]]
    """Returns the members to query; empty once the store is known to be intact."""
    ask: Callable[[str, list[CommandRows]], Awaitable[Readability]]
    clock: Clock

    def __post_init__(self) -> None:
        self._waiting: deque[_Waiting] = deque()
        self._waiting_bytes = 0
        self._added = asyncio.Event()
        self._is_closed = False
        self._bad_keys: dict[str, frozenset[bytes]] = {}
        """The corrupt keys that each member last reported, used while that member is unreachable."""
        self._hung_members: set[str] = set()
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
            await asyncio.gather(*(self._query_readability(member, []) for member in self.others()))
            await self.clock.sleep(POLL_INTERVAL_S)

    async def _pass_round(self) -> None:
        """Forward the oldest waiting writes if no member would hit a corrupt row in applying them; else fail them."""
        round_rows = self._rows_of_next_round()
        members = self.others()
        responses = await asyncio.gather(*(self._query_readability(member, round_rows) for member in members))
        for index in range(len(round_rows)):
            batch, rows, forward = self._waiting.popleft()
            self._waiting_bytes -= batch.bytes
            error = self._find_objection(rows, index, zip(members, responses, strict=True))
            if error is None:
                forward()
            else:
                batch.fail(error)
            # Each check reads storage, so a whole round at once would stall the event loop.
            await asyncio.sleep(0)

    def _rows_of_next_round(self) -> list[CommandRows]:
        """Return the rows of as many of the oldest waiting writes as fit into one query, and of at least one."""
        round_rows: list[CommandRows] = []
        round_bytes = 0
        for waiting in self._waiting:
            round_bytes += waiting.batch.bytes
            is_full = round_bytes > ROUND_BYTES_MAX or len(round_rows) == ROUND_COMMANDS_MAX
            if round_rows and is_full:
                break
            round_rows.append(waiting.rows)
        return round_rows

    def _find_objection(
        self, rows: CommandRows, index: int, responses: Iterable[tuple[str, list[bool] | None]]
    ) -> RequestError | None:
        """Return the error for a write whose `rows` are corrupt on this or another member; None if there is none.

        `responses` pairs each other member with its readability flags, of which `index` is this write's.
        """
        if not self.can_read(rows):
            return damaged_store()
        for member, readable in responses:
            # A member that did not respond is judged by the corrupt keys that it reported last.
            would_crash = self._touches_bad_key(member, rows) if readable is None else not readable[index]
            if would_crash:
                why = f"this write would crash {member}, whose store is damaged too; run `raftkv doctor`"
                return Unavailable(why, code="faulty")
        return None

    def _touches_bad_key(self, member: str, rows: CommandRows) -> bool:
        return member in self._bad_keys and rows.include(self._bad_keys[member], self.machine.leases)

    async def _query_readability(self, member: str, rows: list[CommandRows]) -> list[bool] | None:
        """Query whether `member` can read the rows that each command touches, without hitting corruption.

        Returns one flag per item of `rows`, or None if the member does not respond.
        """
        if rows and member in self._hung_members:
            return None
        began = self.clock.monotonic()
        try:
            answer = await self.ask(member, rows)
        except Unavailable:
            # A query to a member that is down fails at once, so only a slow failure means that the member hangs.
            has_hung = self.clock.monotonic() - began > TIMEOUT_S / 2
            if has_hung:
                self._hung_members.add(member)
            return None

        self._hung_members.discard(member)
        self._bad_keys[member] = frozenset(answer.bad_keys)
        return answer.readable
