"""Replicate entries between the members and commit them. PySyncObj only elects the leader and sees none of this.

- No message that promises durability leaves before this node's log is synced.
- Messages carry their term, and those of another term are dropped.
- Entries that are present already are skipped, so a log that agrees is never cut.
- A peer's acknowledgement counts only up to where the leader's own log is synced, as the leader counts itself too.

A message often carries a single put, so each further function call here adds some microseconds to a put.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final, TypeVar

from raftkv_consensus_pysyncobj.catch_up_throttle import Throttle
from raftkv_consensus_pysyncobj.follower_progress import Follower
from raftkv_consensus_pysyncobj.messages import Ack, Append, Beat, Commit, Message, Newer
from raftkv_consensus_pysyncobj.plugin import PySyncObjSettings
from raftkv_consensus_pysyncobj.raft_state import Raft
from raftkv_consensus_pysyncobj.rollback_detection import RollbackDetector
from raftkv_consensus_pysyncobj.votes import Votes
from raftkv_core.interfaces.consensus import ConsensusContext, Entry, EntryKind, Position
from raftkv_core.interfaces.log import Log

__all__ = ["ROUNDS_PER_SECOND", "Replicator", "quorum_value"]

INFLIGHT_BYTES_MAX: Final = 16 << 20
"""Most bytes of entries sent to a peer but not acknowledged: enough for any network, without filling the memory of a
peer whose disk is slow."""

BATCH_BYTES_MAX: Final = 256 << 10
"""Most bytes of entries in one message."""

ROUNDS_PER_SECOND: Final = 10**9
"""A round's number is its start time by CLOCK_BOOTTIME, in this unit."""

N = TypeVar("N", int, float)


def quorum_value(others: Sequence[N], mine: N) -> N:
    """Return the highest value, such as a log index, that a majority of the voters has reached.

    `others` are the followers' values. The leader's value `mine` is taken to be the highest, so the leader is always
    part of that majority.
    """
    needed = (len(others) + 1) // 2
    return sorted(others)[-needed] if needed else mine


class Replicator(Votes):
    """Replicates the Raft log: sends and commits entries as the leader, and appends them as a follower.

    The leader's methods begin at `_on_elected`.
    """

    def __init__(
        self,
        context: ConsensusContext,
        log: Log,
        raft: Raft,
        settings: PySyncObjSettings,
        *,
        rollback: RollbackDetector,
        send: Callable[[str, Message], bool],
        queued_bytes: Callable[[str], int],
        needs_snapshot: Callable[[str], None],
        changed: Callable[[], None],
        fatal: Callable[[str], None],
    ) -> None:
        super().__init__(context, log, raft, settings, send, rollback=rollback)
        self._election.on_elected = self._on_elected
        self._heartbeat_s = settings.heartbeat_ms / 1_000
        self._queued_bytes = queued_bytes
        self._queue_bytes_max = settings.send_buffer_bytes
        self._needs_snapshot = needs_snapshot
        self._changed = changed
        self._fatal = fatal
        self.marks_due = False
        """Whether the next round carries the marks."""
        self._election_max_s = settings.election_max_ms / 1_000
        self.throttle = Throttle(context.clock, settings.catch_up_rate_bytes, burst_s=2 * self._heartbeat_s)
        self._stopped = False
        self.terms_led = 0
        self.rounds_begun = 0
        """Number of replication rounds started since startup."""
        self.round_trips = 0
        self.round_trips_s = 0.0
        """Total time from the start of rounds to each follower's first response."""
        self.unsent = False
        """Whether a round is due because there are unsent entries."""
        self.sent_commit = 0
        self._led_by: tuple[Any, ...] = ()
        """The leader and term being followed, and the election's `state` after it learned of them."""
        self._matched_term = self._matched_index = 0
        """This log is known to match that of the leader of `_matched_term`, up to `_matched_index`."""
        self._newest_ack = Ack(0, 0, True, 0)
        """The newest acknowledgement; it may still wait for the disk."""
        self.lagging: set[str] = set()
        """Peers with entries left to send."""
        self.handlers |= {
            Append: self._on_append,
            Beat: self._on_beat,
            Commit: self._on_commit,
            Ack: self._on_ack,
        }

    def _once_synced(self, work: Callable[[], object]) -> None:
        self._log.barrier(partial(self._run_after_sync, work))

    def _run_after_sync(self, work: Callable[[], object]) -> None:
        if not self._stopped:
            try:
                work()
            except Exception as error:  # noqa: BLE001 - `fail` logs it
                self.fail("a sync of the log", error)

    def fail(self, on: str, error: Exception) -> None:
        """Stop the node after a bug. Call it from an `except` block. PySyncObj may have stopped halfway through a
        change, and only replaying the log repairs that."""
        self._context.logger.exception("internal error in the consensus engine; stopping the node", on=on)
        self._fatal(f"the consensus engine failed on {on}: {error!r}")

    def stop(self) -> None:
        """Stop sending the messages that wait for a log sync, such as acknowledgements."""
        self._stopped = True

    @property
    def next_deadline(self) -> float:
        """Monotonic time of the next `tick` that is needed if nothing else happens."""
        return self.raft.sent_at + self._heartbeat_s if self.raft.leads else self._election.deadline

    def tick(self) -> None:
        """Act on deadlines that have passed. A leader sends heartbeats, or steps down if no quorum responds."""
        if not self.raft.leads:
            self._election.tick()
            return

        now = self._context.clock.monotonic()
        if now > self.next_deadline:
            if self._has_active_quorum(now):
                self.begin_round()
            else:
                self._election.resign()

    # ---------------------------------------------------------------- entries

    def _on_append(self, peer: str, append: Append) -> None:
        """As a follower, append the leader's entries, and acknowledge them once they are synced."""
        if not self._follow(peer, append.term):
            return
        log = self._log
        raft = self.raft
        entries = append.entries
        raft.synced[peer] = append.term, append.commit  # a leader commits only what it has synced
        if append.marks:
            self._rollback.merge(peer, append.marks)

        if self.installing:  # only a sign of life: no entries are accepted while a snapshot is installed
            self._send(peer, Ack(append.term, append.round, False, 0))
            return

        end = append.prev_index + len(entries)  # entries after this may exist here, and stay
        if (append.prev_index, append.prev_term) != log.last:  # otherwise all of them are new
            new = self._resolve_conflicts(peer, append)
            if new is None:
                return
            entries = new

        if entries:
            log.append(entries)
            for entry in entries:
                if entry.kind == EntryKind.CONFIG:
                    raft.on_config(entry)

        if self._matched_term != append.term:  # within its term a leader only appends, so matched entries stay
            self._matched_term = append.term
            self._matched_index = 0

        self._matched_index = max(end, self._matched_index)
        raft.commit = max(raft.commit, min(append.commit, end))
        if log.waiting_s > self._election_max_s / 4:  # a sign of life that does not wait for the slow disk
            self._send(peer, Ack(append.term, append.round, False, 0))

        ack = self._newest_ack = Ack(append.term, append.round, True, end)
        self._once_synced(partial(self._acknowledge, peer, ack))

    def _resolve_conflicts(self, peer: str, append: Append) -> list[Entry] | None:
        """Truncate conflicting entries, and return the received entries that the log lacks.

        Returns None if they cannot be appended.
        """
        log = self._log
        raft = self.raft
        prev = append.prev_index
        already_present = 0
        committed = max(raft.commit, raft.earlier_commit)
        lacks_prev = prev > log.last_index or (prev >= log.base.index and log.term_at(prev) != append.prev_term)
        if lacks_prev:
            if prev <= committed:
                self._rollback.refuse_divergence(peer, prev)
            else:
                self._send(peer, Ack(append.term, append.round, False, self._conflict_index(prev)))
            return None

        for index, term, _kind, _data in append.entries:
            if index > log.base.index and log.term_at(index) != term:
                break
            already_present += 1

        new = append.entries[already_present:]
        if new and new[0].index <= committed:
            self._rollback.refuse_divergence(peer, new[0].index)
            return None

        if new and new[0].index <= log.last_index:
            raft.truncate(new[0].index)
        return new

    def _acknowledge(self, peer: str, ack: Ack) -> None:
        """Acknowledge synced entries to the leader, unless a newer acknowledgement is ready and covers them."""
        newest = self._newest_ack
        if ack is newest or not ack.index <= newest.index <= self._log.synced_index:
            self._send(peer, ack)

    def _conflict_index(self, prev: int) -> int:
        """Return the index to send from when the entry at `prev` does not match. Skips whole terms."""
        log = self._log
        if prev > log.last_index:
            return log.last_index + 1
        index = prev
        conflicting_term = log.term_at(prev)
        while index - 1 > max(self.raft.commit, log.base.index) and log.term_at(index - 1) == conflicting_term:
            index -= 1
        return index

    def _on_beat(self, peer: str, beat: Beat) -> None:
        if self._follow(peer, beat.term):
            self._send(peer, Ack(beat.term, beat.round, False, 0))

    def substitute_heartbeat(self, peer: str) -> Beat | Ack | None:
        """Return the heartbeat or response that waits behind a peer's long message; None if none is due.

        It has round 0, so it prevents an election, but confirms no read and extends no read lease.
        """
        raft = self.raft
        if raft.leads:
            return Ack(raft.term, 0, False, 0)
        is_due = self._context.clock.monotonic() >= self._election.heard_at + self._heartbeat_s
        return Beat(raft.term, 0) if is_due and self._led_by[:2] == (peer, raft.term) else None

    def _on_commit(self, peer: str, commit: Commit) -> None:
        raft = self.raft
        if self._led_by == (peer, commit.term, self._election.state) and self._matched_term == commit.term:
            raft.commit = max(raft.commit, min(commit.index, self._matched_index))
            raft.synced[peer] = commit.term, commit.index

    def _follow(self, peer: str, term: int) -> bool:
        """Follow a peer that claims to lead in `term`; return whether the claim is valid."""
        raft = self.raft
        clock = self._context.clock
        if self._led_by != (peer, term, self._election.state):  # otherwise the election would learn nothing new
            if term < raft.term:
                self._send(peer, Newer(raft.term))
                return False
            if raft.leads and term == raft.term:
                if not self._rollback.reject_if_clone(peer):
                    self._fatal(f"two leaders in term {term}: this node and {peer}")
                return False
            self._takeover = False
            self._election.follow(peer, term)
            self._led_by = peer, term, self._election.state

        self._heard_at = clock.boottime()
        self._election.heard_at = clock.monotonic()
        return True

    def installed(self, peer: str, index: int) -> None:
        """Acknowledge a snapshot from `peer` that brought the store to `index`, if that peer still leads."""
        if self.raft.election.leader == peer:
            self._once_synced(partial(self._send, peer, Ack(self.raft.term, 0, True, index)))

    # ---------------------------------------------------------------- entries, as the leader

    def _on_elected(self) -> None:
        """Reset the state of the previous leadership, then append and send the first entry of the term."""
        raft = self.raft
        raft.begin_term()
        self.terms_led += 1
        self.lagging = set()
        self._log.append((Entry(raft.term_start, raft.term, EntryKind.NOOP, b""),))
        self.begin_round()

    def append(self, kind: EntryKind, data: bytes) -> Position:
        """Append an entry. The next event loop iteration sends it, along with all others appended until then."""
        raft = self.raft
        log = self._log
        assert raft.leads
        position = Position(log.last_index + 1, raft.term)
        entry = Entry(*position, kind, data)
        log.append((entry,))
        if kind == EntryKind.CONFIG:
            raft.on_config(entry)

        if raft.followers:
            if self.throttle.buckets:  # a member is catching up, and new writes add to its allowance
                self.throttle.written(len(data))
            self.unsent = True
            self._changed()

        return position

    def begin_round(self) -> None:
        """Send every follower the entries that it lacks, or a heartbeat if it lacks none or must wait."""
        raft = self.raft
        clock = self._context.clock
        self.unsent = False
        self.sent_commit = raft.commit  # the messages below carry it
        raft.sent_at = clock.monotonic()
        self._next_round()
        append = None
        size = 0
        for peer, follower in raft.followers.items():
            if not follower.connected:
                continue
            # Flow control can only hold back a follower that has unacknowledged entries or is behind.
            if (follower.inflight_bytes or follower.next <= raft.commit) and self._must_wait(follower):
                self.lagging.add(peer)  # serve it once it may be sent more
                self._send(peer, self._probe(follower) or Beat(raft.term, raft.round))
                continue

            if append is None or append.prev_index != follower.next - 1:  # most followers lack the same entries
                append, size = self._build_append(follower.next)
                if self.marks_due and append is not None:
                    append.marks = self._rollback.collect()
            self._send_append(follower, append, size)

        self.marks_due = False

    def begin_read_round(self) -> None:
        """Ask the voters to confirm this leader's term. They acknowledge a `Beat` without waiting for an fsync."""
        self._next_round()
        beat = Beat(self.raft.term, self.raft.round)
        for voter in self.raft.voters:
            self._send(voter.node_id, beat)

    def _next_round(self) -> None:
        self.rounds_begun += 1
        self.raft.round = max(self.raft.round + 1, int(self._context.clock.boottime() * ROUNDS_PER_SECOND))

    def send_to_lagging(self) -> None:
        """Send the next batch of entries to each lagging follower that flow control no longer holds back."""
        for peer in [peer for peer in self.raft.followers if peer in self.lagging]:
            follower = self.raft.followers[peer]
            if not self._must_wait(follower):
                self.lagging.discard(peer)
                append, size = self._build_append(follower.next)
                if follower.connected and (append is None or size):  # it needs a snapshot, or entries
                    self._send_append(follower, append, size)

    def _build_append(self, first: int) -> tuple[Append | None, int]:
        """Return a message with entries from `first` on, and their size; None if the log no longer has them.

        Limited to one batch: the rest follows in the next step, so that other peers need not wait for all of it.
        """
        raft = self.raft
        log = self._log
        prev_term = log.term_at(first - 1)
        if prev_term is None:
            return None, 0
        entries = log.read(first, BATCH_BYTES_MAX) if first <= log.last_index else []
        size = sum([len(entry.data) for entry in entries])
        return Append(raft.term, raft.round, first - 1, prev_term, raft.commit, entries), size

    def _send_append(self, follower: Follower, append: Append | None, size: int) -> None:
        """Send entries to a follower. Without `append`, it needs a snapshot, and gets a heartbeat meanwhile."""
        peer = follower.node_id
        if append is None:
            self._send(peer, Beat(self.raft.term, self.raft.round))
            self._needs_snapshot(peer)
            return

        if append.entries:
            last_index = append.entries[-1].index
            follower.next = last_index + 1
            follower.inflight.append((last_index, size))
            follower.inflight_bytes += size
            if append.prev_index < self.raft.commit:  # committed entries count as catch-up traffic
                self.throttle.sent(peer, size)
            if last_index < self._log.last_index:
                self.lagging.add(peer)
                self._changed()

        self._send(peer, append)

    def _probe(self, follower: Follower) -> Append | None:
        """Return an empty append to probe a follower with a full in-flight window.

        If its entries were lost, nothing else would make it respond.
        """
        if not self._inflight_is_full(follower):
            return None
        prev = follower.next - 1
        term = self._log.term_at(prev)
        assert term is not None
        return Append(self.raft.term, self.raft.round, prev, term, self.raft.commit, [])

    def _must_wait(self, follower: Follower) -> bool:
        return (
            self._queued_bytes(follower.node_id) > self._queue_bytes_max
            or self._inflight_is_full(follower)
            or (follower.next <= self.raft.commit and self.throttle_wait_s(follower.node_id) > 0)
        )

    def _inflight_is_full(self, follower: Follower) -> bool:
        """Return whether a follower has too many unacknowledged bytes to be sent more entries.

        Always False for a follower that needs a snapshot because the log no longer has its next entry.
        """
        return follower.inflight_bytes > INFLIGHT_BYTES_MAX and follower.next > self._log.base.index

    def throttle_wait_s(self, peer: str) -> float:
        """Seconds until a peer may be sent more committed entries; 0.0 if the cluster needs it for a majority."""
        wait_s = self.throttle.wait_s(peer)
        if wait_s:
            voters = self.raft.voters
            commit = self.raft.commit
            cutoff = self._context.clock.monotonic() - self._election_max_s
            others_up_to_date = [
                each
                for each in voters
                if each.node_id != peer and each.acknowledged_at > cutoff and each.next > commit
            ]
            if len(others_up_to_date) < (len(voters) + 1) // 2:
                return 0.0

        return wait_s

    def _on_ack(self, peer: str, ack: Ack) -> None:
        """As the leader, record a follower's progress, or go back to where its log matches."""
        raft = self.raft
        if ack.term > raft.term:
            self._election.step_down(ack.term)

        follower = raft.followers.get(peer)
        if ack.term != raft.term or not raft.leads or follower is None:
            return

        if follower.acked_round < ack.round <= raft.round:
            follower.acked_round = ack.round
            self.round_trips += 1
            self.round_trips_s += self._context.clock.boottime() - ack.round / ROUNDS_PER_SECOND

        follower.heard_at = self._context.clock.monotonic()
        if ack.matched:
            raft.synced[peer] = ack.term, ack.index
            follower.acknowledged_at = follower.heard_at
            follower.acknowledged = max(follower.acknowledged, ack.index)
            follower.next = max(follower.next, follower.acknowledged + 1)
            while follower.inflight and follower.inflight[0][0] <= ack.index:
                _last_index, size = follower.inflight.popleft()
                follower.inflight_bytes -= size
            if ack.index > raft.commit:
                self.advance_commit()
        elif ack.index:  # a rejection, with the index to resend from; without an index, only a sign of life
            follower.rewind(ack.index)

        if follower.next <= self._log.last_index and (ack.matched or ack.index):
            self.lagging.add(peer)
            self._changed()

    def advance_commit(self) -> None:
        """Advance the commit index to the last entry that is durable on a majority, including this leader.

        Only entries of the current term are counted; committing one also commits all earlier entries.
        """
        raft = self.raft
        synced_index = self._log.synced_index
        agreed = min(synced_index, quorum_value([each.acknowledged for each in raft.voters], synced_index))
        if agreed > raft.commit and agreed >= raft.term_start:
            raft.commit = agreed

    def _has_active_quorum(self, now: float) -> bool:
        """Whether a majority has responded within an election timeout."""
        return quorum_value([each.heard_at for each in self.raft.voters], now) > now - self._election_max_s

    def send_commit(self) -> None:
        """Send the commit index to followers that have the entries already."""
        self.sent_commit = self.raft.commit
        commit = Commit(self.raft.term, self.raft.commit)
        for peer in self.raft.followers:
            self._send(peer, commit)
