"""The reference Raft, part one: a member's state, log, machine and connections."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any, Final

import msgpack

from raftkv_core.errors import InvalidRequest, Unavailable
from raftkv_core.interfaces.consensus import (
    Consensus,
    ConsensusContext,
    ConsensusStatus,
    Entry,
    EntryKind,
    Machine,
    Member,
    Position,
    Role,
)
from raftkv_core.limits import ENTRY_BYTES_MAX

ELECTION_S: Final = (0.15, 0.3)
HEARTBEAT_S: Final = 0.04
LEASE_S: Final = 0.1
TICK_S: Final = 0.01
RETRY_S: Final = 0.03
RUN_BYTES: Final = 64 << 10


class Link:
    """A connection to a peer that reconnects whenever it breaks. Messages that cannot be sent are lost."""

    def __init__(self, raft: RaftState, address: str) -> None:
        self.address = address
        self.waiting: dict[int, asyncio.Future[Any]] = {}
        """Pending answers to the requests sent on this link."""
        self._raft = raft
        self._writer: Any = None
        self.task = raft.context.spawn(self._keep(), f"link to {address}")

    def send(self, *message: Any) -> bool:
        if self._writer is None or self._writer.is_closing():
            return False
        data = msgpack.packb([self._raft.me, self._raft.context.advertise, *message])
        self._writer.write(len(data).to_bytes(4, "big") + data)
        return True

    async def _keep(self) -> None:
        while True:
            with suppress(OSError, asyncio.TimeoutError):
                reader, self._writer = await self._raft.context.network.connect(self.address, 0.5)
                try:
                    await reader.read()  # no data ever arrives here, only the end
                finally:
                    self._writer.close()
                    self._writer = None
                    self.broken()
            await self._raft.context.clock.sleep(RETRY_S)

    def broken(self) -> None:
        for future in self.waiting.values():
            if not future.done():
                future.set_result(None)


class RaftState(Consensus):
    """One member's state and local actions."""

    entry_bytes_max = ENTRY_BYTES_MAX

    def __init__(self, context: ConsensusContext, settings: Any) -> None:
        self.context = context
        self.me = context.identity.node_id
        self.log = context.open_log()
        self.machine: Machine
        self.role: Role = "starting"
        self.leader: str | None = None
        self.commit = 0
        self.configs: list[tuple[int, dict[str, str]]] = []
        self.learners: dict[str, str] = {}
        self.links: dict[str, Link] = {}
        self.votes: set[str] = set()
        self.next: dict[str, int] = {}
        self.match: dict[str, int] = {}
        self.acked_round: dict[str, int] = {}
        self.round = 0
        self.round_sent: dict[int, float] = {}
        self.term_start = 0
        self.lease_given_up = False
        self.heard_at = 0.0
        self.election_at = 0.0
        self.heartbeat_at = 0.0
        self.quorum_at = 0.0
        self.busy = False
        self.may_lead = True
        self.streaming: set[str] = set()
        self.ids = itertools.count(1)
        self.wake = asyncio.Event()
        self.server: Any = None
        self.accepted: set[Any] = set()
        self.told: Any = None

    def _become(self, role: Role, leader: str | None) -> None:
        self.role, self.leader = role, leader
        if self.told != (role, self.log.term, leader):
            self.told = (role, self.log.term, leader)
            self.machine.on_role(role, self.log.term, leader)

    def status(self) -> ConsensusStatus:
        return ConsensusStatus(self.role, self.log.term, self.leader, self.commit, self.log.last_index, {})

    # ---------------------------------------------------------------- members

    @property
    def members_now(self) -> dict[str, str]:
        return self.configs[-1][1] if self.configs else {}

    @property
    def majority(self) -> int:
        return len(self.members_now) // 2 + 1

    def members(self) -> Sequence[Member]:
        return [Member(node_id, address) for node_id, address in self.members_now.items()]

    def _note_configs(self, entries: Sequence[Entry]) -> None:
        for entry in entries:
            if entry.kind == EntryKind.CONFIG:
                self.configs.append((entry.index, msgpack.unpackb(entry.data)))

    def _leading_until(self, timeout_s: float) -> float:
        if self.role != "leader":
            raise InvalidRequest(f"ask the leader, {self.leader}", code="not_leader")
        return self.context.clock.monotonic() + timeout_s

    async def _poll(
        self, condition: Callable[[], bool], deadline: float, otherwise: str, *, leading: bool = True
    ) -> None:
        term = self.log.term
        while not condition():
            if self.context.clock.monotonic() > deadline or (
                leading and (self.role, self.log.term) != ("leader", term)
            ):
                raise Unavailable(otherwise)
            await self.context.clock.sleep(0.002)

    # ---------------------------------------------------------------- log and machine

    def _append(self, kind: EntryKind, data: bytes) -> Position:
        entry = Entry(self.log.last_index + 1, self.log.term, kind, data)
        self.log.append([entry])
        self._note_configs([entry])
        for peer in self._peers():
            self._replicate(peer)
        return Position(entry.index, entry.term)

    def _on_synced(self, index: int) -> None:
        self._count()
        self.wake.set()

    def _count(self) -> None:
        """Commit entries of this term that a majority has."""
        if self.role != "leader":
            return
        matches = [self.log.synced_index if peer == self.me else self.match.get(peer, 0) for peer in self.members_now]
        index = sorted(matches, reverse=True)[self.majority - 1]
        if index > self.commit and self.log.term_at(index) == self.log.term:
            self.commit = index
            self.wake.set()
            self._broadcast()
            if self.me not in self.members_now and self.configs[-1][0] <= index:
                self._become("follower", None)

    async def _applier(self) -> None:
        while True:
            applied = self.machine.applied.index
            end = min(self.commit, self.log.synced_index)
            if self.busy or applied >= end:
                self.wake.clear()
                await self.wake.wait()
            elif not self.machine.room:
                await self.machine.wait_for_room()
            else:
                self._apply([entry for entry in self.log.read(applied + 1, RUN_BYTES) if entry.index <= end])
                if self.machine.applied.index == applied:
                    return  # the machine has called fatal
                await self.context.clock.sleep(0)

    def _apply(self, entries: Sequence[Entry]) -> None:
        for entry in entries:
            if entry.kind == EntryKind.CONFIG:
                self.machine.set_engine_state(entry.data, Position(entry.index, entry.term))
        self.machine.apply(entries[0].index - 1, entries)

    def trim(self, index: int) -> None:
        self.log.trim(index)

    # ---------------------------------------------------------------- peers

    def _peers(self) -> dict[str, str]:
        return {peer: at for peer, at in {**self.members_now, **self.learners}.items() if peer != self.me}

    def _send(self, peer: str, *message: Any) -> bool:
        if peer not in self.links:
            self._know(peer, self._peers()[peer])
        return self.links[peer].send(*message)

    def _know(self, peer: str, address: str) -> None:
        if peer not in self.links:
            configured = {member.node_id: member.address for member in self.context.members}
            self.links[peer] = Link(self, configured.get(peer, address))

    async def _accept(self, reader: Any, writer: Any) -> None:
        self.accepted.add(writer)
        with suppress(asyncio.IncompleteReadError, OSError):
            while True:
                size = int.from_bytes(await reader.readexactly(4), "big")
                peer, address, kind, *fields = msgpack.unpackb(await reader.readexactly(size))
                self._know(peer, address)
                work = getattr(self, f"_on_{kind}")(peer, *fields)
                if kind in ("read", "stream"):
                    self.context.spawn(work, kind)
                else:
                    await work
        self.accepted.discard(writer)
        writer.close()

    def _step_down(self, term: int, leader: str | None) -> None:
        if term > self.log.term:
            self.log.set_state(term, None)
        self._become("follower", leader)
