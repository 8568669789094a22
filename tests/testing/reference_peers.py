"""The reference Raft, part two: messages between members."""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import Any

import msgpack

from raftkv_core.interfaces.consensus import (
    Entry,
    EntryKind,
)
from tests.testing.reference_state import ELECTION_S, HEARTBEAT_S, RUN_BYTES, TICK_S, RaftState


class Peers(RaftState):
    """Elections and replication."""

    # ---------------------------------------------------------------- elections

    def _rest(self) -> None:
        self.election_at = self.context.clock.monotonic() + self.context.random.uniform(*ELECTION_S)

    async def _ticker(self) -> None:
        while True:
            now = self.context.clock.monotonic()
            for peer, address in self._peers().items():
                self._know(peer, address)
            if self.role == "leader":
                if not self.may_lead:
                    self._step_down(self.log.term, None)
                    self._rest()
                    continue
                if now >= self.heartbeat_at:
                    self._broadcast()
                if self._sent_s_ago() > ELECTION_S[1]:
                    self._become("follower", None)
                    self._rest()
            elif now >= self.election_at and self.me in self.members_now and self.may_lead:
                self._campaign(transfer=False)
            await self.context.clock.sleep(TICK_S)

    def _sent_s_ago(self) -> float:
        """Return the age of the newest round that a majority has answered."""
        if len(self.members_now) == 1:
            return 0.0
        return self.context.clock.boottime() - self.round_sent.get(self._agreed_round(), self.quorum_at)

    def _campaign(self, *, transfer: bool) -> None:
        self._rest()
        self.log.set_state(self.log.term + 1, self.me)
        self.votes = set()
        self._become("candidate", None)
        term, last = self.log.term, self.log.last
        for peer in self._peers():
            self._send(peer, "vote", term, *last, transfer)
        self.log.barrier(lambda: self._voted(self.me, term))

    async def _on_vote(self, peer: str, term: int, index: int, last_term: int, transfer: bool) -> None:
        fresh = self.context.clock.boottime() < self.heard_at + ELECTION_S[0]
        if term < self.log.term or (fresh and not transfer):
            return
        if term > self.log.term:
            self._step_down(term, None)
        newer = (last_term, index) >= (self.log.last.term, self.log.last_index)
        if newer and self.log.vote in (None, peer) and self.role == "follower":
            self.log.set_state(term, peer)
            self._rest()
            self.log.barrier(lambda: self._send(peer, "voted", term))

    async def _on_voted(self, peer: str, term: int) -> None:
        self._voted(peer, term)

    def _voted(self, peer: str, term: int) -> None:
        if (self.role, self.log.term) != ("candidate", term) or peer not in self.members_now:
            return
        self.votes.add(peer)
        if len(self.votes) >= self.majority:
            self.match, self.acked_round, self.learners = {}, {}, {}
            self.next = dict.fromkeys(self._peers(), self.log.last_index + 1)
            self.round_sent, self.streaming, self.lease_given_up = {}, set(), False
            self.quorum_at = self.context.clock.boottime()
            self._become("leader", self.me)
            self.term_start = self._append(EntryKind.NOOP, b"").index

    async def _on_lead(self, peer: str, term: int) -> None:
        if term == self.log.term and self.role == "follower" and self.may_lead:
            self._campaign(transfer=True)

    # ---------------------------------------------------------------- replication

    def _broadcast(self) -> None:
        self.round += 1
        self.round_sent[self.round] = self.context.clock.boottime()
        self.round_sent.pop(self.round - 1_000, None)
        self.heartbeat_at = self.context.clock.monotonic() + HEARTBEAT_S
        for peer in self._peers():
            self._replicate(peer)

    def _replicate(self, peer: str) -> None:
        after = self.next.setdefault(peer, self.log.last_index + 1) - 1
        if after < self.log.base.index:
            if peer not in self.streaming:
                self.streaming.add(peer)
                self.context.spawn(self._stream(peer), "stream")
            return
        entries = self.log.read(after + 1, RUN_BYTES)
        sent = self._send(
            peer, "append", self.log.term, self.round, after, self.log.term_at(after), entries, self.commit
        )
        if sent:
            self.next[peer] = after + len(entries) + 1

    async def _on_append(
        self, peer: str, term: int, round_: int, after: int, after_term: int, rows: list[Any], commit: int
    ) -> None:
        if not self._follows(peer, term) or self.busy:
            return
        log = self.log
        if after > log.last_index or (after >= log.base.index and log.term_at(after) != after_term):
            self._send(peer, "appended", term, round_, False, min(after - 1, log.last_index))
            return
        entries = [Entry(*row) for row in rows]
        for place, entry in enumerate(entries):
            if entry.index > log.base.index and log.term_at(entry.index) != entry.term:
                if entry.index <= log.last_index:
                    log.truncate(entry.index)
                    self.configs = [config for config in self.configs if config[0] < entry.index]
                log.append(entries[place:])
                self._note_configs(entries[place:])
                break
        match = after + len(entries)
        self.commit = max(self.commit, min(commit, match))
        self.wake.set()
        log.barrier(lambda: self._send(peer, "appended", term, round_, True, match))

    def _follows(self, peer: str, term: int) -> bool:
        if term < self.log.term:
            self._send(peer, "newer", self.log.term)
            return False
        self._step_down(term, peer)
        self.heard_at = self.context.clock.boottime()
        self._rest()
        return True

    async def _on_newer(self, peer: str, term: int) -> None:
        if term > self.log.term:
            self._step_down(term, None)

    async def _on_appended(self, peer: str, term: int, round_: int, matched: bool, index: int) -> None:
        if (self.role, self.log.term) != ("leader", term):
            return
        self.acked_round[peer] = max(self.acked_round.get(peer, 0), round_)
        if matched:
            self.match[peer] = max(self.match.get(peer, 0), index)
            self.next[peer] = max(self.next.get(peer, 1), index + 1)
            self._count()
            if self.next[peer] <= self.log.last_index:
                self._replicate(peer)
        else:
            self.next[peer] = max(self.match.get(peer, 0), index) + 1
            self._replicate(peer)

    async def _stream(self, peer: str) -> None:
        term, round_ = self.log.term, self.round
        snapshot = await self.machine.snapshot()
        data = b"".join([chunk async for chunk in snapshot.chunks()])
        await snapshot.close()
        self._send(peer, "stream", term, round_, data)
        await self.context.clock.sleep(0.2)
        self.streaming.discard(peer)

    async def _on_stream(self, peer: str, term: int, round_: int, data: bytes) -> None:
        if self.busy or not self._follows(peer, term):
            return
        self.busy = True
        try:
            position = await self.machine.restore(_once(data))
        finally:
            self.busy = False
        if self.log.term_at(position.index) != position.term:
            self.log.reset(position)
            self.configs = [(position.index, msgpack.unpackb(self.machine.engine_state))]
        self.commit = max(self.commit, position.index)
        self.wake.set()
        self.log.barrier(lambda: self._send(peer, "appended", term, round_, True, position.index))


async def _once(data: bytes) -> AsyncIterator[bytes]:
    yield data
