"""Consensus engines that are wrong in one way each: solo and the reference Raft, with a small change."""

from __future__ import annotations

import asyncio
import random
from collections import deque
from collections.abc import Sequence
from contextlib import closing, suppress
from dataclasses import replace
from typing import Any

from raftkv_consensus_solo.solo_consensus import SoloConsensus

from raftkv_core.errors import DataDirectoryError, InvalidRequest, OutcomeUnknown, Unavailable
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
from raftkv_core.limits import ENTRY_BYTES_MAX
from tests.server.node.journal import Journal
from tests.testing.reference_raft import ReferenceRaft
from tests.testing.reference_state import ELECTION_S, LEASE_S

# ------------------------------------------------------------------ one node


class AppliesBeforeTheSync(SoloConsensus):
    async def submit(self, entry: bytes, timeout_s: float) -> Position | None:
        position = await super().submit(entry, timeout_s)
        self._machine.apply(position.index - 1, [self._unapplied.pop()])
        return position


class LosesTheNewestEntry(SoloConsensus):
    async def start(self, machine: Machine) -> None:
        if self._log.last_index > self._log.base.index:
            self._log.truncate(self._log.last_index)
        await super().start(machine)


class KeepsNothing(Consensus):
    """Has no log at all."""

    entry_bytes_max = ENTRY_BYTES_MAX

    def __init__(self, context: ConsensusContext, settings: Any) -> None:
        self._context = context
        self._term = int(context.clock.boottime() * 1_000)

    async def bootstrap(self, members: Sequence[Member], base: Position) -> None:
        pass

    async def start(self, machine: Machine) -> None:
        self._machine = machine
        machine.on_role("leader", self._term, "node1")

    async def stop(self, *, transfer: bool, deadline_s: float) -> None:
        pass

    async def submit(self, entry: bytes, timeout_s: float) -> Position | None:
        position = Position(self._machine.applied.index + 1, self._term)
        self._machine.apply(position.index - 1, [Entry(*position, EntryKind.COMMAND, entry)])
        return position

    async def read_index(self, level: Level, timeout_s: float) -> int:
        return self._machine.applied.index

    def status(self) -> ConsensusStatus:
        applied = self._machine.applied.index
        return ConsensusStatus("leader", self._term, "node1", applied, applied)

    def members(self) -> Sequence[Member]:
        return (Member("node1", self._context.advertise),)


class TurnsRunsRound(SoloConsensus):
    def _on_synced(self, index: int) -> None:
        self._unapplied = deque(sorted(self._unapplied, reverse=True))
        super()._on_synced(index)


class AppendsTwice(SoloConsensus):
    async def submit(self, entry: bytes, timeout_s: float) -> Position | None:
        await super().submit(entry, timeout_s)
        return await super().submit(entry, timeout_s)


class NamesTheNextPosition(SoloConsensus):
    async def submit(self, entry: bytes, timeout_s: float) -> Position | None:
        position = await super().submit(entry, timeout_s)
        return Position(position.index + 1, position.term)


class SaysNotAppliedAtItsEnd(SoloConsensus):
    """Accepts an entry, and reports it as not applied if it is stopped before the entry is on disk."""

    async def submit(self, entry: bytes, timeout_s: float) -> Position | None:
        position = await super().submit(entry, timeout_s)
        while self._log.synced_index < position.index:
            if self._role == "stopped":
                raise Unavailable("stopped")
            await asyncio.sleep(0)
        return position


class TakesDamage(SoloConsensus):
    async def submit(self, entry: bytes, timeout_s: float) -> Position | None:
        self._require_leader()
        appended = Entry(self._log.last_index + 1, self._log.term, EntryKind.COMMAND, entry)
        self._log.append((appended,))
        self._unapplied.append(appended)
        return Position(appended.index, appended.term)


class LeadsInItsOldTerm(SoloConsensus):
    async def start(self, machine: Machine) -> None:
        self._machine = machine
        await self._replay(machine)
        self._log.on_synced = self._on_synced
        self._role = "leader"
        machine.on_role(self._role, self._log.term, self._node_id)


class TrimsWhatIsApplied(SoloConsensus):
    def _on_synced(self, index: int) -> None:
        super()._on_synced(index)
        self._log.trim(self._machine.applied.index)


class IgnoresRoom(SoloConsensus):
    class Roomy:
        room = 1 << 30

        def __init__(self, machine: Machine) -> None:
            self._machine = machine

        def __getattr__(self, name: str) -> Any:
            return getattr(self._machine, name)

    async def start(self, machine: Machine) -> None:
        await super().start(self.Roomy(machine))


class ReplaysEverything(SoloConsensus):
    async def _replay(self, machine: Machine) -> None:
        index = self._log.base.index
        while entries := self._log.read(index + 1, 1 << 16):
            machine.apply(index, entries)
            index = entries[-1].index


class SwallowsDiskErrors(SoloConsensus):
    def place(self, entry: bytes) -> Position | None:
        position = super().place(entry)
        appended = self._unapplied.pop()

        async def apply() -> None:
            with suppress(DataDirectoryError):
                await self._log.wait_flushed()
            self._machine.apply(position.index - 1, [appended])

        self._context.spawn(apply(), "apply")
        return position


class TellsNobodyThatItStops(SoloConsensus):
    async def stop(self, *, transfer: bool, deadline_s: float) -> None:
        self._machine = None
        await super().stop(transfer=transfer, deadline_s=deadline_s)


class NeverStops(SoloConsensus):
    async def stop(self, *, transfer: bool, deadline_s: float) -> None:
        await self._context.clock.sleep(60.0)


class ServesBeforeItStarts(SoloConsensus):
    async def read_index(self, level: Level, timeout_s: float) -> int:
        return 0 if self._machine is None else await super().read_index(level, timeout_s)


class TakesSmallEntriesOnly(SoloConsensus):
    entry_bytes_max = 1 << 20


class HasItsOwnDice(SoloConsensus):
    async def submit(self, entry: bytes, timeout_s: float) -> Position | None:
        await self._context.clock.sleep(random.SystemRandom().uniform(0, 0.001))
        return await super().submit(entry, timeout_s)


class CannotNoteItsHistory(SoloConsensus):
    def set_history(self, history_id: bytes) -> None:
        raise OSError("no space")


class HasNoReads(SoloConsensus):
    async def read_index(self, level: Level, timeout_s: float) -> int:
        raise Unavailable("no")


class HasNoCode(SoloConsensus):
    async def remove_member(self, node_id: str, timeout_s: float) -> None:
        raise InvalidRequest("no")


class LeadsAlone(SoloConsensus):
    """Claims to be a cluster, but every member leads alone."""

    async def bootstrap(self, members: Sequence[Member], base: Position) -> None:
        await super().bootstrap(members[:1], base)

    async def start(self, machine: Machine) -> None:
        self._log.set_state(max(1, self._log.term), self._node_id)
        await super().start(machine)


class NamesNobody(SoloConsensus):
    def members(self) -> Sequence[Member]:
        return ()


class BeginsBelowItsBase(SoloConsensus):
    async def bootstrap(self, members: Sequence[Member], base: Position) -> None:
        self._log.reset(Position(0, 0))
        await super().bootstrap(members, Position(0, 0))


# ------------------------------------------------------------------ one node, with a log of its own


class BeginsItsLogAnew(Journal):
    """Treats a directory without a log as new, and does not report the missing log."""

    async def surviving_log(self) -> None:
        return None

    async def start(self, machine: Machine) -> None:
        self.begun = True
        await super().start(machine)


class SkipsASurvivingEntry(Journal):
    async def surviving_log(self) -> SurvivingLog:
        log = await super().surviving_log()
        return replace(log, read=lambda index: log.read(index + 1))


class IgnoresItsHistory(Journal):
    def set_history(self, history_id: bytes) -> None:
        pass


# ------------------------------------------------------------------ several


class FollowerReadsLocally(ReferenceRaft):
    async def read_index(self, level: Level, timeout_s: float) -> int:
        return self.machine.applied.index


class ReadsLocallyAfterATimeout(ReferenceRaft):
    async def read_index(self, level: Level, timeout_s: float) -> int:
        try:
            return await super().read_index(level, timeout_s)
        except Unavailable:
            return self.machine.applied.index


class JoinsReadsInFlight(ReferenceRaft):
    """Saves round trips by sharing the response to an earlier read."""

    reading: asyncio.Future[int] | None = None

    async def read_index(self, level: Level, timeout_s: float) -> int:
        if self.reading is None or self.reading.done():
            self.reading = asyncio.ensure_future(super().read_index(level, timeout_s))
        return await asyncio.shield(self.reading)


class DescribesItself(ReferenceRaft):
    async def ask_description(self, node_id: str, timeout_s: float) -> bytes:
        return self.context.describe()


class RespondsToItself(ReferenceRaft):
    async def ask_member(self, node_id: str, request: bytes, timeout_s: float) -> bytes:
        return await self.context.answer_member(request)


class LeaderReadsLocally(ReferenceRaft):
    async def _read(self, level: Level, timeout_s: float) -> int:
        return self.commit


class ReadsBeforeItsTermHasCommitted(ReferenceRaft):
    """A new leader does not know yet how far its predecessor had committed."""

    async def _read(self, level: Level, timeout_s: float) -> int:
        self.term_start = 0
        return await super()._read(level, timeout_s)


class PassesOverNoops(ReferenceRaft):
    """Neither passes NOOP and CONFIG entries to its machine nor advances past them."""

    def _apply(self, entries: Sequence[Entry]) -> None:
        commands = [entry for entry in entries if entry.kind == EntryKind.COMMAND]
        if commands:
            self.machine.apply(commands[0].index - 1, commands)


class SendsAgain(ReferenceRaft):
    async def submit(self, entry: bytes, timeout_s: float) -> Position | None:
        for attempt in range(20):
            with suppress(OutcomeUnknown, Unavailable):
                position = await super().submit(entry, timeout_s)
                return None if attempt else position
            await self.context.clock.sleep(0.05)
        raise OutcomeUnknown("no answer")


class CallsUnknownNotApplied(ReferenceRaft):
    async def submit(self, entry: bytes, timeout_s: float) -> Position | None:
        try:
            return await super().submit(entry, timeout_s)
        except OutcomeUnknown as error:
            raise Unavailable("no answer") from error


class NeverForwards(ReferenceRaft):
    async def submit(self, entry: bytes, timeout_s: float) -> Position | None:
        if self.role != "leader":
            raise Unavailable("ask the leader")
        return await super().submit(entry, timeout_s)


class WaitsForALeader(ReferenceRaft):
    async def submit(self, entry: bytes, timeout_s: float) -> Position | None:
        while self.leader is None:
            await self.context.clock.sleep(0.01)
        return await super().submit(entry, timeout_s)


class DecidesAlone(ReferenceRaft):
    def _count(self) -> None:
        if self.role == "leader":
            self.commit = max(self.commit, self.log.synced_index)
            self.wake.set()


class VotesForAll(ReferenceRaft):
    """Gives every candidate its vote, whatever is in their logs."""

    async def _on_vote(self, peer: str, term: int, index: int, last_term: int, transfer: bool) -> None:
        if term > self.log.term:
            self._step_down(term, None)
            self.log.set_state(term, peer)
            self._rest()
            self.log.barrier(lambda: self._send(peer, "voted", term))


class LeadsUnelected(ReferenceRaft):
    def _voted(self, peer: str, term: int) -> None:
        self.votes |= {*self.members_now} if peer == self.me else set()
        super()._voted(peer, term)


class PromisesBeforeTheSync(ReferenceRaft):
    async def start(self, machine: Machine) -> None:
        self.log.barrier = lambda callback: callback()
        await super().start(machine)


class HoldsItsLeaseForEver(ReferenceRaft):
    def _has_lease(self) -> bool:
        return not self.lease_given_up

    def _sent_s_ago(self) -> float:
        return 0.0


class LeasesByTheWrongClock(ReferenceRaft):
    """CLOCK_MONOTONIC stands still while the machine is suspended."""

    def _broadcast(self) -> None:
        super()._broadcast()
        self.sent_monotonic = {**getattr(self, "sent_monotonic", {}), self.round: self.context.clock.monotonic()}

    def _has_lease(self) -> bool:
        sent = self.sent_monotonic.get(self._agreed_round(), 0.0)
        return not self.lease_given_up and self.context.clock.monotonic() < sent + LEASE_S


class KeepsItsLeaseInATransfer(ReferenceRaft):
    def _has_lease(self) -> bool:
        self.lease_given_up = False
        return super()._has_lease()


class ForgetsTheLeaseOfOthers(ReferenceRaft):
    """Votes and campaigns at once after a restart."""

    async def start(self, machine: Machine) -> None:
        self.again = self.log.last_index > 1
        self.started_at = self.context.clock.monotonic()
        await super().start(machine)
        if self.again:
            self.heard_at -= ELECTION_S[0]

    def _rest(self) -> None:
        super()._rest()
        now = self.context.clock.monotonic()
        if self.again and now < self.started_at + LEASE_S:
            self.election_at = now + self.context.random.uniform(0.005, 0.03)


class ForgetsItsMembers(ReferenceRaft):
    def _note_configs(self, entries: Sequence[Entry]) -> None:
        super()._note_configs(entries)
        self.configs = self.configs[:1]


class ForgetsItsMembersWithItsLog(ReferenceRaft):
    """Reads its members only from the log, even after that was trimmed."""

    async def start(self, machine: Machine) -> None:
        await super().start(machine)
        self.configs = []
        self._note_configs(self.log.read(self.log.first_index, 1 << 40))


class RemovesNobody(ReferenceRaft):
    async def remove_member(self, node_id: str, timeout_s: float) -> None:
        pass


class TellsOfTheConfigured(ReferenceRaft):
    async def surviving_members(self, engine_state: bytes) -> Sequence[Member]:
        return self.context.members


class HandsNothingOver(ReferenceRaft):
    async def transfer_leadership(self, node_id: str | None, timeout_s: float) -> None:
        pass


class LeadsOnFaultyData(ReferenceRaft):
    def refuse_to_lead(self, reason: str) -> None:
        pass


class LeadsOnFaultyDataWhenAsked(ReferenceRaft):
    def refuse_to_lead(self, reason: str) -> None:
        self._step_down(self.log.term, None)
        self.election_at = float("inf")


class NeverStepsDown(ReferenceRaft):
    def _sent_s_ago(self) -> float:
        return 0.0


class CrashesWhenAConnectionBreaks(ReferenceRaft):
    async def start(self, machine: Machine) -> None:
        await super().start(machine)
        self.context.spawn(self._listen(), "listen")

    async def _listen(self) -> None:
        """Hold a connection to its own port, as to a server, and fail when it ends."""
        reader, writer = await self.context.network.connect(self.context.advertise, 5.0)
        with closing(writer):
            await reader.readexactly(1)


class LeavesStragglersBehind(ReferenceRaft):
    async def _stream(self, peer: str) -> None:
        pass
