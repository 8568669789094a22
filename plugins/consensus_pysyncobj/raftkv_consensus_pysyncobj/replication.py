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
        self._start_snapshot = needs_snapshot
        self._wake_engine = changed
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
        self.is_round_due = False
        """Whether a round is due because there are unsent entries."""
        self.sent_commit = 0
        self._followed_leader: tuple[Any, ...] = ()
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
        """Handle Raft's AppendEntries as a follower: store the entries, and acknowledge them once they are synced.

        An `Ack` with `matched=False` and `index=0` only tells the leader that this node is alive.
        """
        if not self._follow(peer, append.term):
            return
        log = self._log
        raft = self.raft
        entries = append.entries
        # Rollback detection tracks what each member has synced, and a leader commits only what it has synced.
        raft.synced[peer] = append.term, append.commit
        if append.marks:
            self._rollback.merge(peer, append.marks)

        if self.installing_snapshot:
            self._send(peer, Ack(append.term, append.round, matched=False, index=0))
            return

        last_sent_index = append.prev_index + len(entries)
        continues_log = (append.prev_index, append.prev_term) == log.last
        if not continues_log:
            missing_entries = self._resolve_conflicts(peer, append)
            if missing_entries is None:
                return
            entries = missing_entries

        if entries:
            log.append(entries)
            for entry in entries:
                if entry.kind == EntryKind.CONFIG:
                    raft.on_config(entry)

        if self._matched_term != append.term:
            # What matched the previous leader's log may not match this leader's.
            self._matched_term = append.term
            self._matched_index = 0
        self._matched_index = max(last_sent_index, self._matched_index)
        raft.commit = max(raft.commit, min(append.commit, last_sent_index))

        if log.waiting_s > self._election_max_s / 4:
            # The disk is slow, and the leader would take a late acknowledgement for a dead follower.
            self._send(peer, Ack(append.term, append.round, matched=False, index=0))
        ack = self._newest_ack = Ack(append.term, append.round, True, last_sent_index)
        self._once_synced(partial(self._acknowledge, peer, ack))

    def _resolve_conflicts(self, peer: str, append: Append) -> list[Entry] | None:
        """Run Raft's log consistency check: truncate conflicting entries, and return the new ones in `append`.

        Returns None if the append is rejected. A conflict with a committed entry means that the logs have diverged.
        """
        log = self._log
        raft = self.raft
        prev_index = append.prev_index
        committed_index = max(raft.commit, raft.earlier_commit)
        if not self._has_entry(prev_index, append.prev_term):
            if prev_index <= committed_index:
                self._rollback.refuse_divergence(peer, prev_index)
            else:
                resend_from = self._conflict_index(prev_index)
                self._send(peer, Ack(append.term, append.round, matched=False, index=resend_from))
            return None

        new_entries = self._skip_known_entries(append.entries)
        if not new_entries:
            return []
        first_new_index = new_entries[0].index
        if first_new_index <= committed_index:
            self._rollback.refuse_divergence(peer, first_new_index)
            return None
        if first_new_index <= log.last_index:
            raft.truncate(first_new_index)
        return new_entries

    def _has_entry(self, index: int, term: int) -> bool:
        """Return whether the log has this entry. A trimmed entry counts as present, because it was committed."""
        log = self._log
        return index <= log.last_index and (index < log.base.index or log.term_at(index) == term)

    def _skip_known_entries(self, entries: list[Entry]) -> list[Entry]:
        """Return `entries` from the first one that is neither trimmed from the log nor present in it."""
        log = self._log
        for offset, entry in enumerate(entries):
            if entry.index > log.base.index and log.term_at(entry.index) != entry.term:
                return entries[offset:]
        return []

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
        return Beat(raft.term, 0) if is_due and self._followed_leader[:2] == (peer, raft.term) else None

    def _on_commit(self, peer: str, commit: Commit) -> None:
        raft = self.raft
        if self._followed_leader == (peer, commit.term, self._election.state) and self._matched_term == commit.term:
            raft.commit = max(raft.commit, min(commit.index, self._matched_index))
            raft.synced[peer] = commit.term, commit.index

    def _follow(self, peer: str, term: int) -> bool:
        """Accept a peer as the Raft leader of `term`, and record the contact. Return False for an invalid claim."""
        raft = self.raft
        clock = self._context.clock
        is_already_followed = self._followed_leader == (peer, term, self._election.state)
        if not is_already_followed:
            if term < raft.term:
                self._send(peer, Newer(raft.term))
                return False
            if raft.leads and term == raft.term:
                # Raft allows one leader per term, so the peer is a clone of a member, or safety is already lost.
                if not self._rollback.reject_if_clone(peer):
                    self._fatal(f"two leaders in term {term}: this node and {peer}")
                return False
            self._is_transfer_election = False
            self._election.follow(peer, term)
            self._followed_leader = peer, term, self._election.state

        # The leader's read lease runs on boot time, and the election timer on monotonic time.
        self._leader_heard_at = clock.boottime()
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
            # A member is catching up, and new writes add to its allowance.
            if self.throttle.buckets:
                self.throttle.written(len(data))
            self.is_round_due = True
            self._wake_engine()

        return position

    def begin_round(self) -> None:
        """Send every connected follower the entries that it lacks, or a heartbeat if it lacks none or must wait."""
        raft = self.raft
        clock = self._context.clock
        self.is_round_due = False
        self.sent_commit = raft.commit
        raft.sent_at = clock.monotonic()
        self._next_round()
        append = None
        size_bytes = 0
        for peer, follower in raft.followers.items():
            if not follower.connected:
                continue
            # This cheap test saves the flow control check for a follower that is up to date.
            is_behind = follower.inflight_bytes or follower.next <= raft.commit
            if is_behind and self._is_flow_controlled(follower):
                self.lagging.add(peer)
                self._send(peer, self._build_probe(follower) or Beat(raft.term, raft.round))
                continue

            # Most followers lack the same entries, so the previous follower's message is reused if it fits.
            if append is None or append.prev_index != follower.next - 1:
                append, size_bytes = self._build_append(follower.next)
                if self.marks_due and append is not None:
                    # About once a second, the message also lists what each member has synced, to detect rollbacks.
                    append.marks = self._rollback.collect()
            self._send_append(follower, append, size_bytes)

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
            if not self._is_flow_controlled(follower):
                self.lagging.discard(peer)
                append, size = self._build_append(follower.next)
                needs_snapshot = append is None
                if follower.connected and (needs_snapshot or size):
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

    def _send_append(self, follower: Follower, append: Append | None, size_bytes: int) -> None:
        """Send an AppendEntries message to a follower, and track its entries as in flight until acknowledged.

        `append` is None if the log no longer has the follower's next entry: it gets a heartbeat and a snapshot.
        """
        peer = follower.node_id
        if append is None:
            self._send(peer, Beat(self.raft.term, self.raft.round))
            self._start_snapshot(peer)
            return

        if append.entries:
            last_index = append.entries[-1].index
            follower.next = last_index + 1
            follower.inflight.append((last_index, size_bytes))
            follower.inflight_bytes += size_bytes
            is_catching_up = append.prev_index < self.raft.commit
            if is_catching_up:
                self.throttle.sent(peer, size_bytes)
            has_more_to_send = last_index < self._log.last_index
            if has_more_to_send:
                self.lagging.add(peer)
                self._wake_engine()

        self._send(peer, append)

    def _build_probe(self, follower: Follower) -> Append | None:
        """Return an empty append to probe a follower with a full in-flight window.

        If its entries were lost, nothing else would make it respond.
        """
        if not self._inflight_is_full(follower):
            return None
        prev = follower.next - 1
        term = self._log.term_at(prev)
        assert term is not None
        return Append(self.raft.term, self.raft.round, prev, term, self.raft.commit, [])

    def _is_flow_controlled(self, follower: Follower) -> bool:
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
        """Handle a follower's response to entries or a heartbeat, as the Raft leader.

        If `ack.matched`, the follower has synced the log up to `ack.index`. Otherwise it needs the entries from
        `ack.index` on, and an index of 0 only shows that it is alive.
        """
        raft = self.raft
        if ack.term > raft.term:
            self._election.step_down(ack.term)

        follower = raft.followers.get(peer)
        if ack.term != raft.term or not raft.leads or follower is None:
            return

        is_first_ack_of_round = follower.acked_round < ack.round <= raft.round
        if is_first_ack_of_round:
            follower.acked_round = ack.round
            self.round_trips += 1
            # A round's number is the time at which it was sent.
            self.round_trips_s += self._context.clock.boottime() - ack.round / ROUNDS_PER_SECOND

        follower.heard_at = self._context.clock.monotonic()
        if ack.matched:
            raft.synced[peer] = ack.term, ack.index
            follower.acknowledged_at = follower.heard_at
            follower.acknowledged = max(follower.acknowledged, ack.index)
            follower.next = max(follower.next, follower.acknowledged + 1)
            # Release the acknowledged batches, each a (last index, size) pair, from the flow control window.
            while follower.inflight and follower.inflight[0][0] <= ack.index:
                _last_index, size_bytes = follower.inflight.popleft()
                follower.inflight_bytes -= size_bytes
            if ack.index > raft.commit:
                self.advance_commit()
        elif ack.index:
            follower.rewind(ack.index)
        else:
            return

        has_more_to_send = follower.next <= self._log.last_index
        if has_more_to_send:
            self.lagging.add(peer)
            self._wake_engine()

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
