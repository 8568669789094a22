"""A small Raft on the core's log: the replicated engine with which the consensus contract itself is tested.

Correct before fast, and short before either: one connection to each peer, a message each way at a time, everything
that promises durability goes out by the log's `barrier`. An election needs a majority of the newest CONFIG entry in
the log; the first one is written by `bootstrap`, so a node that was not bootstrapped waits to be found.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

import msgpack

from raftkv_core.commands.entries import check_entry
from raftkv_core.errors import InvalidRequest, MachineFault, NotApplied, OutcomeUnknown, Unavailable
from raftkv_core.interfaces.consensus import (
    Entry,
    EntryKind,
    Level,
    Machine,
    Member,
    Position,
)
from tests.testing.reference_peers import Peers
from tests.testing.reference_state import LEASE_S


class ReferenceRaft(Peers):
    """See the module."""

    # ---------------------------------------------------------------- life

    async def surviving_members(self, engine_state: bytes) -> Sequence[Member]:
        found = msgpack.unpackb(engine_state) if engine_state else {}
        return [Member(node_id, found[node_id]) for node_id in sorted(found)]

    async def bootstrap(self, members: Sequence[Member], base: Position) -> None:
        if self.log.last != base:
            self.log.reset(base)
        term = max(1, base.term)
        self.log.set_state(term, self.me)
        state = msgpack.packb({member.node_id: member.address for member in members})
        self.log.append([Entry(base.index + 1, term, EntryKind.CONFIG, state)])
        await self.log.wait_flushed()

    async def start(self, machine: Machine) -> None:
        self.machine = machine
        self.commit = machine.applied.index
        if machine.engine_state:
            self.configs = [(self.log.base.index, msgpack.unpackb(machine.engine_state))]
        self._note_configs(self.log.read(self.log.first_index, 1 << 40))
        self.log.on_synced = self._on_synced
        self.heard_at = self.context.clock.boottime()  # a vote before the restart may back somebody's lease
        self._rest()
        self.server = await self.context.network.listen(self.context.bind, self._accept)
        self.context.spawn(self._applier(), "apply")
        self.context.spawn(self._ticker(), "tick")
        self._become("follower", None)

    async def stop(self, *, transfer: bool, deadline_s: float) -> None:
        if transfer and self.role == "leader" and len(self.members_now) > 1:
            with suppress(Unavailable):
                await self.transfer_leadership(None, min(1.0, deadline_s))
        if hasattr(self, "machine"):
            self._become("stopped", None)
        if self.server is not None:
            self.server.close()
        for link in self.links.values():
            link.broken()
            link.task.cancel()
        for writer in self.accepted:
            writer.close()
        self.log.close(deadline_s)

    # ---------------------------------------------------------------- members

    async def add_member(self, member: Member, timeout_s: float) -> None:
        deadline = self._leading_until(timeout_s)
        self.learners[member.node_id] = member.address
        self.next[member.node_id] = 1
        try:
            target = self.commit
            await self._poll(
                lambda: self.match.get(member.node_id, 0) >= target, deadline, "the member did not catch up"
            )
            await self._change({**self.members_now, member.node_id: member.address}, deadline)
        finally:
            self.learners.pop(member.node_id, None)

    async def remove_member(self, node_id: str, timeout_s: float) -> None:
        deadline = self._leading_until(timeout_s)
        await self._change({other: at for other, at in self.members_now.items() if other != node_id}, deadline)

    async def _change(self, members: dict[str, str], deadline: float) -> None:
        await self._poll(
            lambda: self.commit >= max(self.configs[-1][0], self.term_start), deadline, "a change is open"
        )
        at = self._append(EntryKind.CONFIG, msgpack.packb(members))
        await self._poll(lambda: self.machine.applied.index >= at.index, deadline, "the change was not committed")

    async def transfer_leadership(self, node_id: str | None, timeout_s: float) -> None:
        deadline = self._leading_until(timeout_s)
        target = node_id or max(self._peers(), key=lambda peer: self.match.get(peer, 0))
        self.lease_given_up = True
        await self._poll(lambda: self.match.get(target, 0) == self.log.last_index, deadline, "the member is behind")
        self._send(target, "lead", self.log.term)
        await self._poll(lambda: self.leader not in (None, self.me), deadline, "no hand-over", leading=False)

    def refuse_to_lead(self, reason: str) -> None:
        self.context.logger.info("leads no more", reason=reason)
        self.may_lead = False

    # ---------------------------------------------------------------- requests

    async def submit(self, entry: bytes, timeout_s: float) -> Position | None:
        try:
            check_entry(entry)
        except MachineFault as error:
            raise NotApplied(str(error), retryable=False) from error
        if self.role == "leader":
            return self._append(EntryKind.COMMAND, entry)
        answer = await self._ask(timeout_s, "forward", entry)
        if answer is None:
            raise OutcomeUnknown("the leader did not answer")
        if answer == "refused":
            raise Unavailable("the leader is one no more")
        return Position(*answer)

    async def read_index(self, level: Level, timeout_s: float) -> int:
        if self.role == "leader":
            return await self._read(level, timeout_s)
        answer = await self._ask(timeout_s, "read", level, timeout_s)
        if answer is None:
            raise Unavailable("the leader did not answer")
        return int(answer)

    async def _read(self, level: Level, timeout_s: float) -> int:
        deadline = self._leading_until(timeout_s)
        await self._poll(lambda: self.commit >= self.term_start, deadline, "the term has committed nothing")
        index = self.commit
        if level == "lease" and self._has_lease():
            return index
        self._broadcast()
        asked = self.round
        await self._poll(lambda: self._agreed_round() >= asked, deadline, "no quorum")
        return index

    def _agreed_round(self) -> int:
        rounds = [self.round if peer == self.me else self.acked_round.get(peer, 0) for peer in self.members_now]
        return sorted(rounds, reverse=True)[self.majority - 1]

    def _has_lease(self) -> bool:
        agreed = self._agreed_round()
        sent = self.round_sent.get(agreed, 0.0) if len(self.members_now) > 1 else self.context.clock.boottime()
        return not self.lease_given_up and self.context.clock.boottime() < sent + LEASE_S

    async def _ask(self, timeout_s: float, *request: Any) -> Any:
        """The leader's answer, None if there is none; Unavailable if nothing was sent."""
        link = self.links.get(self.leader or "")
        number = next(self.ids)
        if self.role not in ("follower", "leader") or link is None or not link.send(request[0], number, *request[1:]):
            raise Unavailable(f"{self.me} is {self.role} and has no leader")
        future = link.waiting[number] = asyncio.get_running_loop().create_future()
        timer = asyncio.ensure_future(self.context.clock.sleep(timeout_s))
        try:
            await asyncio.wait((future, timer), return_when=asyncio.FIRST_COMPLETED)
            return future.result() if future.done() else None
        finally:
            timer.cancel()
            del link.waiting[number]

    async def _on_forward(self, peer: str, number: int, entry: bytes) -> None:
        answer: Any = self._append(EntryKind.COMMAND, entry) if self.role == "leader" else "refused"
        self._send(peer, "answer", number, answer)

    async def _on_read(self, peer: str, number: int, level: Level, timeout_s: float) -> None:
        with suppress(Unavailable, InvalidRequest):
            index = await self._read(level, timeout_s)
            self._send(peer, "answer", number, index)

    async def _on_answer(self, peer: str, number: int, answer: Any) -> None:
        future = self.links[peer].waiting.get(number)
        if future is not None and not future.done():
            future.set_result(answer)
