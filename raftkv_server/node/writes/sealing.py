"""Seals a store: stops all writes to its Raft log, so that `raftkv migrate` can change the consensus engine.

    sealed = await seal(config)          # asks the running node of `config`; the cluster seals once

A seal is a replicated command, so all members end at the same entry. Sealing again returns the same result, whichever
member is asked.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final

import msgspec
from msgspec import Struct

from raftkv_core import commands
from raftkv_core.commands import Outcome, Status
from raftkv_core.config import Config
from raftkv_core.errors import NotApplied
from raftkv_core.interfaces.consensus import MemberStatus
from raftkv_core.values import raise_for_status
from raftkv_server.fsm.state import StateMachine
from raftkv_server.ipc.calls import MembersCall, MethodCall, ResultT, SealCall, SealedCall
from raftkv_server.ipc.client import NodeClient
from raftkv_server.process.datadir import Layout

__all__ = ["Sealed", "Sealing", "members_and_seal", "seal"]

CONNECT_WITHIN_S: Final = 5.0
ASK_S: Final = 10.0
SEAL_S: Final = 30.0
RETRY_INTERVAL_S: Final = 0.1
"""Delay before retrying a seal that was not applied."""


class Sealed(Struct, frozen=True):
    """The final log position of a store that was sealed (made read-only) for a change of consensus engine.

    Ids have 32 hex digits, the digest 16.
    """

    index: int
    term: int
    history_id: str
    next_history_id: str
    revision: int
    digest: str


class Sealing:
    """Proposes the command that seals the store against writes, and reports the final log position."""

    def __init__(
        self,
        machine: StateMachine,
        propose: Callable[[bytes, float], Awaitable[Outcome]],
        draw_id: Callable[[], bytes],
    ) -> None:
        self._machine = machine
        self._propose = propose
        self._draw_id = draw_id

    async def now(self) -> Sealed | None:
        """Return the details of the seal that made the store read-only, or None if the store is not sealed."""
        machine = self._machine
        if not machine.is_sealed:
            return None
        return Sealed(
            *machine.state.sealed,
            machine.history_id.hex(),
            machine.next_history_id.hex(),
            machine.revision,
            f"{machine.digest:016x}",
        )

    async def seal(self, timeout_s: float) -> Sealed:
        """Make the store read-only for a change of consensus engine, and return its final log position.

        Raises NotApplied or OutcomeUnknown; the caller may then try again.
        """
        loop = asyncio.get_running_loop()
        deadline = loop.time() + timeout_s
        while not self._machine.is_sealed:
            next_log_id = self._draw_id()
            try:
                outcome = await self._propose(commands.seal(next_log_id), deadline - loop.time())
            except NotApplied as error:
                # An election, for example, causes an error that is worth retrying.
                has_time_to_retry = loop.time() + RETRY_INTERVAL_S < deadline
                if not (error.retryable and has_time_to_retry):
                    raise
                await asyncio.sleep(RETRY_INTERVAL_S)
                continue
            was_sealed_by_another_caller = outcome.status == Status.SEALED
            if not was_sealed_by_another_caller:
                raise_for_status(outcome)

        sealed = await self.now()
        assert sealed is not None, "its outcome came from apply"
        return sealed


async def seal(config: Config) -> Sealed:
    """Stop all writes in the cluster of the running node of `config`, for a change of consensus engine.

    Returns the final log position. Raises Unavailable, OutcomeUnknown or another request error.
    """
    answer = await _ask(config, SealCall(), SEAL_S)
    return msgspec.msgpack.decode(answer, type=Sealed)


async def members_and_seal(config: Config) -> tuple[list[MemberStatus], Sealed | None]:
    """Return the members as the leader sees them, and the position at which `raftkv seal` stopped all writes.

    The second item is None if the store is not sealed. Raises Unavailable.
    """
    members = await _ask(config, MembersCall(), ASK_S)
    return members, msgspec.msgpack.decode(await _ask(config, SealedCall(), ASK_S), type=Sealed | None)


async def _ask(config: Config, call: MethodCall[ResultT], timeout_s: float) -> ResultT:
    client = NodeClient(Layout(config.node.data_dir).node_socket, config.node.id, pending_max=1)
    await client.start(CONNECT_WITHIN_S)
    try:
        if not client.connected:
            raise client.unavailable()
        return await client.call(call, timeout_s)
    finally:
        await client.close()
