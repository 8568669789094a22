"""The `Consensus` implementation of the `pysyncobj` plugin: one Raft member on the node's event loop.

This module starts and stops the member, drives its timers, and applies committed entries to the state machine.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final

from raftkv_consensus_pysyncobj.bootstrap import BootstrapCheck
from raftkv_consensus_pysyncobj.clone_detection import CloneDetector
from raftkv_consensus_pysyncobj.confchange import ADD, REMOVE, TRANSFER, ConfChanger
from raftkv_consensus_pysyncobj.dry_run import try_members
from raftkv_consensus_pysyncobj.election import PySyncObjElection
from raftkv_consensus_pysyncobj.heartbeat_rounds import Rounds
from raftkv_consensus_pysyncobj.membership import decode_members, encode_members
from raftkv_consensus_pysyncobj.messages import Answer, Change, Forward, MembersAsked, Message, Question, ReadIndex
from raftkv_consensus_pysyncobj.peer_connection import PeerError
from raftkv_consensus_pysyncobj.peer_status import PeerStatus
from raftkv_consensus_pysyncobj.plugin import PySyncObjSettings
from raftkv_consensus_pysyncobj.proposal_forwarding import forward, handle_forward
from raftkv_consensus_pysyncobj.raft_state import Raft
from raftkv_consensus_pysyncobj.reads import handle_read, read_index
from raftkv_consensus_pysyncobj.replication import Replicator
from raftkv_consensus_pysyncobj.rollback_detection import RollbackDetector
from raftkv_consensus_pysyncobj.shared_state import RUNNING, RaftNode
from raftkv_consensus_pysyncobj.snapshot_transfer import SnapshotTransfer
from raftkv_core.commands import check_entry
from raftkv_core.errors import MachineFault, NotApplied, RequestError, Unavailable
from raftkv_core.interfaces.consensus import (
    Consensus,
    ConsensusContext,
    ConsensusStatus,
    Entry,
    EntryKind,
    Level,
    LogBudget,
    Machine,
    Member,
    MemberStatus,
    Position,
    Refusal,
    Role,
)
from raftkv_core.limits import ENTRY_BYTES_MAX

__all__ = ["PySyncObjConsensus"]

APPLY_BATCH_BYTES: Final = 16 << 10
"""Bytes of entries applied per batch; the event loop serves other tasks between batches.

That is about two hundred small entries. Applying thousands at once would silence the leader for longer than an
election timeout when all nodes replay at the same time, as after a start with storage in memory.
"""
SCAN_BYTES: Final = 1 << 20
TIMER_S: Final = 0.001
"""Margin added to a sleep. A timer that fired early would find nothing due, and a second timer would be needed."""
DISK_STALL_TIMEOUTS: Final = 3
"""Election timeouts for which a leader's disk may stall before it steps down. A busy disk stalls for one of them now
and then, and the next leader may well share it."""
MARKS_INTERVAL_S: Final = 1.0
"""How often the high-water marks are saved, and sent by the leader."""
SELF_DIAL_INTERVAL_S: Final = 1.0
STEP_DOWN_TIMEOUT_S: Final = 2.0
"""Timeout for the leadership transfer at shutdown; after it, the other members hold an election."""


class PySyncObjConsensus(RaftNode, Consensus):
    """A Raft member whose elections PySyncObj decides; see the module `raftkv_consensus_pysyncobj`."""

    entry_bytes_max = ENTRY_BYTES_MAX

    def __init__(self, context: ConsensusContext, settings: PySyncObjSettings) -> None:
        super().__init__(context, settings)
        self.snapshots = SnapshotTransfer(self)
        self.confchange = ConfChanger(self)
        self.statuses = PeerStatus(self)
        self.bootstrap_check = BootstrapCheck(self)
        self.rollback = self.peers.handshaker.rollback = RollbackDetector(context, self.log, self)
        self.clones = CloneDetector(self.peers, self.rollback, self.dial_addresses)

        self.peers.handshaker.check_clone = self.clones.check
        self.peers.handshaker.directory_of = lambda peer: self.membership.directories.get(peer, "")
        self.peers.handshaker.is_alone = lambda: list(self.membership.latest) == [self.me]
        self.peers.handshaker.history_id = lambda: self.log.history_id
        self.peers.bootstrap_status = self.bootstrap_check.encode_status
        self.peers.is_wanted = self._is_wanted
        self.peers.is_member = lambda peer: peer in self.membership.latest

        self._handlers: Mapping[type[Any], Callable[[str, Any], object]]
        self._reported_election_state: tuple[Any, ...] = ()
        """The role, term and leader last reported to the node."""
        self._step_is_due = False
        self._has_timer_fired = False
        self._ticks_fast = False
        self._applied = 0
        """Committed entries up to this index have been applied."""
        self._is_applying = False
        """Whether a background task is applying the entries that did not fit the first batch."""
        self._trim_to = 0
        """The index of the last `trim` while lagging members still need some of its entries; otherwise 0."""
        self._is_stepping_down = False
        """Whether this node is transferring leadership because it may not lead."""

    # ---------------------------------------------------------------- lifecycle

    async def ask_before_bootstrap(self, members: Sequence[Member]) -> bool:
        if self.log.last_index:
            # An earlier bootstrap was interrupted after its first entry.
            return False
        self.peers.handshaker.closed_reason = f"{self.me} is starting"
        await self.peers.listen()
        return await self.bootstrap_check.run(members)

    async def surviving_members(self, engine_state: bytes) -> Sequence[Member]:
        addresses, directories = decode_members(engine_state)
        return [Member(node_id, addresses[node_id], directories.get(node_id, "")) for node_id in addresses]

    async def forget_witness(self, confirm: Callable[[Refusal], None]) -> Refusal | None:
        return await self.rollback.forget_witness(confirm)

    async def bootstrap(self, members: Sequence[Member], base: Position) -> None:
        """Start the log at `base`, and write its first entry: the initial membership."""
        log = self.log
        if log.last != base and log.last_index <= base.index:
            log.reset(base)
        elif log.last_index > base.index:
            # An earlier bootstrap was interrupted after its first entry.
            return

        term = max(1, base.term)
        log.set_state(term, self.me)
        directories = self.bootstrap_check.directories
        # Every member writes this entry itself, so it may hold only configuration that all members share.
        if base.index:
            directories = {member.node_id: member.directory_id for member in members}

        state = encode_members({member.node_id: member.address for member in members}, directories)
        first = Entry(base.index + 1, term, EntryKind.CONFIG, state)
        log.append([first])
        # Peers may request the members while the entry is being synced.
        self.membership.observe(first)
        await log.wait_flushed()

    async def start(self, machine: Machine) -> None:
        """Load the membership, connect the parts of the engine, listen for peers, and start the timers."""
        self.machine = machine
        self.membership.reset(max(self.log.base, min(machine.applied, self.log.last)), machine.engine_state)
        self._scan_log()
        monotonic = self.context.clock.monotonic
        election = PySyncObjElection(
            self.me, self.log, self.settings, choice=self.context.random, monotonic=monotonic
        )
        self.raft = Raft(election, self.log, monotonic, machine.applied.index)
        self.rollback.start(self.raft, self._stop_participating)

        self.replicator = Replicator(
            self.context,
            self.log,
            self.raft,
            self.settings,
            rollback=self.rollback,
            send=self.send,
            queued_bytes=self.peers.queued_bytes,
            needs_snapshot=self.snapshots.start_sending,
            changed=self.wake,
            fatal=machine.fatal,
        )
        self.append = self.replicator.append
        self.rounds = Rounds(self.raft, self.context.clock, self.settings)
        election.on_timeout = self.replicator.request_prevotes
        self.raft.on_config = self._on_config
        self.raft.on_truncate = self._on_truncate

        self._handlers = {
            **self.replicator.handlers,
            Answer: self._on_response,
            Forward: partial(handle_forward, self),
            ReadIndex: lambda peer, asked: self.context.spawn(handle_read(self, peer, asked), "read for a peer"),
            Change: lambda peer, asked: self.context.spawn(self.confchange.serve(peer, asked), "change for a peer"),
            MembersAsked: self.statuses.handle_request,
            Question: lambda peer, asked: self.context.spawn(self._serve_member(peer, asked), "answer for a peer"),
        }
        self.log.on_synced = self._on_synced
        self.peers.on_connected = self._on_link_changed
        self.peers.on_message = self._received
        self.peers.on_message_part = self._received_part
        self.peers.on_inbound = self._on_inbound
        self.peers.on_snapshot = self.snapshots.receive

        self._role = RUNNING
        # A sole member may use any address, and a member with only the first entry has no clone yet.
        if self.others() and self.log.last_index > 1:
            self.dial_addresses.check_own_address()

        # Listen before dialling: a peer that is dialled connects back, perhaps only once.
        await self.peers.listen()
        if self.dial_addresses.unverified_address:
            self.context.spawn(self._verify_own_address(), "own address")

        self.apply_membership()
        self.peers.handshaker.closed_reason = ""
        election.reset_timer()
        self.context.spawn(self._run_ticks(), "ticks")
        self.context.spawn(self._save_marks_loop(), "marks")
        # Tasks may have begun to wait before the start.
        self.start_fast_ticks()
        self._report_role()

    async def stop(self, *, transfer: bool, deadline_s: float) -> None:
        """Shut the Raft engine down within `deadline_s` seconds. With `transfer`, a leader hands over first."""
        if transfer and self.leads and self.others():
            # If the transfer fails, the other members hold an election.
            with suppress(RequestError):
                await self.confchange.transfer(None, min(STEP_DOWN_TIMEOUT_S, deadline_s / 2))

        had_started = self._role != "starting"
        self._role = "stopped"
        if had_started:
            self.replicator.stop()
            self._report_role()

        self._abort_waits_and_calls()
        self.peers.close()
        self.log.close(deadline_s)
        try:
            await self.peers.with_timeout(self.rollback.save(), deadline_s / 4)
        except PeerError:
            self.context.logger.warning("cannot save the rollback detection state", reason="disk I/O timed out")

    def _abort_waits_and_calls(self) -> None:
        """Make every waiting `until` return False, and every waiting `call` return None."""
        for _condition, _deadline, future in self._waits:
            if not future.done():
                future.set_result(False)
        for _peer, response in self._pending_calls.values():
            if not response.done():
                response.set_result(None)

    def _stop_participating(self, reason: str) -> None:
        """Stop the node, and neither vote nor change the log until it has exited."""
        self.replicator.stop()
        self.peers.on_message = lambda _node_id, _message: None
        self.peers.handshaker.closed_reason = f"{self.me} is stopping"
        self.machine.fatal(reason)

    def _scan_log(self) -> None:
        index = self.log.first_index
        while index <= self.log.last_index:
            for entry in self.log.read(index, SCAN_BYTES):
                self.membership.observe(entry)
                index = entry.index + 1

    # ---------------------------------------------------------------- timers and events

    async def _run_ticks(self) -> None:
        """Wake a follower when its election timeout expires.

        An event may pick a new random timeout, but never one below the minimum.
        """
        shortest_s = self.settings.election_min_ms / 1_000
        while True:
            if self.raft.leads:
                await self.context.clock.sleep(shortest_s)
            else:
                await self._tick_within(shortest_s)

    async def _save_marks_loop(self) -> None:
        while True:
            await self.context.clock.sleep(MARKS_INTERVAL_S)
            self.replicator.marks_due = True
            await self.rollback.save()

    def start_fast_ticks(self) -> None:
        if not self._ticks_fast and self.started:
            self._ticks_fast = True
            self.context.spawn(self._run_fast_ticks(), "heartbeats")

    async def _run_fast_ticks(self) -> None:
        while True:
            await self._tick_within(self.settings.heartbeat_ms / 1_000)
            if not (self.leads or self._waits):
                self._ticks_fast = False
                return

    async def _tick_within(self, limit_s: float) -> None:
        left = self.replicator.next_deadline - self.context.clock.monotonic()
        await self.context.clock.sleep(min(limit_s, max(0.0, left)) + TIMER_S)
        self._has_timer_fired = True
        self.wake()

    def wake(self) -> None:
        if not self._step_is_due:
            self._step_is_due = True
            self._loop.call_soon(self._step)

    def _step(self) -> None:
        """Do the Raft engine's pending work once: handle timeouts, apply entries and, as the leader, replicate."""
        self._step_is_due = False
        if self._role == "stopped":
            return

        try:
            if self._has_timer_fired:
                self._has_timer_fired = False
                self._tick()

            self._advance()
            replicator = self.replicator
            if not self.raft.leads:
                return

            if not replicator.may_lead and not self._is_stepping_down:
                # This node's data was found to be faulty, so another member must lead.
                self._is_stepping_down = True
                self.context.spawn(self._give_up_leadership(), "handing over")

            # A round of messages to all followers also carries the commit index.
            if replicator.is_round_due:
                replicator.begin_round()
            elif self.raft.commit != replicator.sent_commit:
                replicator.send_commit()

            if replicator.lagging:
                replicator.send_to_lagging()
        except Exception as error:  # noqa: BLE001 - `fail` logs it
            self.replicator.fail("an event loop step", error)

    def _tick(self) -> None:
        raft = self.raft
        if raft.leads and self.log.waiting_s > DISK_STALL_TIMEOUTS * self.settings.election_max_ms / 1_000:
            self.context.logger.warning("leader is stepping down: Raft log blocked on disk I/O", check="stalls")
            raft.election.step_down(raft.term)
        self.replicator.tick()

    def _advance(self) -> None:
        """Report any change of role, apply one batch of committed entries, and wake the tasks whose condition holds.

        A background task applies any further batches.
        """
        raft = self.raft
        if raft.election.state != self._reported_election_state:
            self._report_role()
        if raft.commit > self._applied and not self._is_applying and self._apply_batch():
            self._is_applying = True
            self.context.spawn(self._apply_rest(), "apply")
        if self._waits:
            self._check_waits()

    def _on_synced(self, _index: int) -> None:
        """After a log sync, commit what the leader can; a follower schedules applying its synced entries."""
        if self.raft.leads:
            try:
                # Followers' acknowledgements that were ahead of this node's disk count now.
                self.replicator.advance_commit()
                self._advance()
            except Exception as error:  # noqa: BLE001 - `fail` logs it
                self.replicator.fail("a sync of the log", error)
        elif self.raft.commit > self._applied:
            # Applying in a later step lets the acknowledgement to the leader leave first.
            self.wake()

    def _apply_batch(self) -> bool:
        """Apply one batch of entries that are committed and synced on this node; return whether more are left."""
        raft = self.raft
        machine = self.machine
        applied_index = machine.applied.index
        last_applicable = min(raft.commit, self.log.synced_index)
        self._applied = applied_index
        if applied_index >= last_applicable or self.replicator.installing_snapshot:
            return False
        if not machine.room:
            # The state machine's buffer is full, so the caller must wait and try again.
            return True

        entries = self.log.read(applied_index + 1, APPLY_BATCH_BYTES)
        if entries[-1].index > last_applicable:
            entries = [entry for entry in entries if entry.index <= last_applicable]

        for entry in entries:
            if entry.kind == EntryKind.CONFIG:
                machine.set_engine_state(entry.data, Position(entry.index, entry.term))
                self.membership.applied(entry.index)

        machine.apply(applied_index, entries)
        self._applied = entries[-1].index
        if raft.leads and raft.followers:
            # The next step sends the commit index to the followers, after local clients have been served.
            self.wake()
        elif raft.leads and not self._is_only_member:
            # A leader counts as the only member once it has applied its first entry and the latest membership.
            self.report_alone()
        return self._applied < last_applicable

    async def _apply_rest(self) -> None:
        """Apply the remaining entries, letting other tasks run in between."""
        while self._role != "stopped" and self._apply_batch():
            if not self.machine.room:
                await self.machine.wait_for_room()
            elif self.machine.applied.index != self._applied:
                # Applying failed, and the state machine has called `fatal`.
                return
            else:
                self._check_waits()
                await self.context.clock.sleep(0)
        self._is_applying = False

    def _report_role(self) -> None:
        """Report role, term and leader to the node."""
        raft = self.raft
        self._reported_election_state = raft.election.state
        role = self._role if self._role == "stopped" else raft.election.role
        leader = None if role == "stopped" else raft.election.leader
        self.snapshots.on_leader_change(leader)
        if role == "leader":
            self.start_fast_ticks()
        self.machine.on_role(role, raft.term, leader)
        self.report_alone()

    # ---------------------------------------------------------------- requests

    async def submit(self, entry: bytes, timeout_s: float) -> Position | None:
        try:
            check_entry(entry)
        except MachineFault as error:
            raise NotApplied(str(error), retryable=False) from error

        deadline = self.deadline(timeout_s)
        boottime = self.context.clock.boottime
        late_at = boottime() + timeout_s
        leader = await self.find_leader(deadline)
        # This node was suspended, and its client may have written a newer value through another node.
        if boottime() >= late_at:
            raise Unavailable("no leader was found in time; retry")
        if leader == self.me:
            return self.append(EntryKind.COMMAND, entry)
        return await forward(self, leader, entry, deadline)

    def place(self, entry: bytes) -> Position | None:
        """Append an entry at once if this node leads; otherwise return None, and `submit` handles it."""
        if self._role != RUNNING or not self.raft.leads or self.transferring:
            return None
        try:
            check_entry(entry)
        except MachineFault:
            return None
        return self.append(EntryKind.COMMAND, entry)

    async def read_index(self, level: Level, timeout_s: float) -> int:
        return await read_index(self, level, self.deadline(timeout_s))

    # ---------------------------------------------------------------- called by the peer transport

    def _received(self, peer: str, message: Message) -> None:
        """Dispatch a peer's Raft message, then apply newly committed entries and wake any waiting tasks."""
        if self._role == "stopped":
            return
        try:
            self._handlers[type(message)](peer, message)
            if self.raft.leads:
                # Clients are waiting for the commit, so the leader acts at once.
                self._advance()
            elif (
                self.raft.commit > self._applied
                or self._waits
                or self.raft.election.state != self._reported_election_state
            ):
                # A follower defers the work to its next step, to handle the other messages of this batch first.
                self.wake()
        except Exception as error:  # noqa: BLE001 - `fail` logs it
            self.replicator.fail(f"a message from {peer}", error)

    def _received_part(self, peer: str) -> None:
        heartbeat = self.replicator.substitute_heartbeat(peer)
        if heartbeat is not None:
            # The call goes through `peers.on_message`, because `_stop_participating` disables that callback.
            self.peers.on_message(peer, heartbeat)

    def _on_response(self, peer: str, answer: Answer) -> None:
        # A request for a node's description travels with its id inverted; see `MembersAsked`.
        request_id = answer.id if answer.id >= 0 else ~answer.id
        call = self._pending_calls.get(request_id)
        if call is None:
            return
        called_peer, response = call
        if called_peer == peer and not response.done():
            response.set_result(answer)

    def _on_link_changed(self, peer: str, connected: bool) -> None:
        """Update the Raft state after the outbound connection to a peer has opened or closed."""
        if self._role == "stopped":
            return
        self.raft.set_connected(peer, connected)
        if connected:
            link = self.peers.links[peer]
            self.rollback.record_link(peer, link.address, link.process)
            self.record_meeting(link)
        else:
            if peer == self.raft.election.leader:
                self._hurry_election(peer)
            # What the peer has synced can only be recorded within the current term, which may be about to end.
            self.rollback.collect()
            self._abort_calls_to(peer)
        self.send_soon()

    def _abort_calls_to(self, peer: str) -> None:
        """Make every `call` that waits for a response from `peer` return None."""
        for called_peer, response in self._pending_calls.values():
            if called_peer == peer and not response.done():
                response.set_result(None)

    def _hurry_election(self, leader: str) -> None:
        """Shorten the election timeout after the leader disconnects.

        Members campaign in id order, the first as soon as the leader's lease expires. Pre-votes still protect a live
        leader.
        """
        rivals = sorted(self.membership.latest.keys() - {leader})
        if self.me in rivals:
            # Each rival gets a slot of the timeout's range, and campaigns just after its slot begins.
            self.raft.election.shorten_timeout((rivals.index(self.me) + 0.1) / (len(rivals) + 1))
            self.context.spawn(self._tick_within(self.settings.election_max_ms / 1_000), "early election")

    def _on_inbound(self, node_id: str, address: str) -> None:
        """Open a connection back to a peer that has authenticated with the cluster secret, unless one is open."""
        if self._role == "stopped":
            return
        self._advertised = {each: at for each, at in self._advertised.items() if each in self.peers.links}
        self._advertised[node_id] = address
        self._confirm_own_address()
        # A node that is being added already has a link, to the address given to `add_member`.
        if node_id not in self.adding:
            self.link(node_id)

    async def _verify_own_address(self) -> None:
        """Dial this node's listed address, which may be an alias, until it is confirmed to reach this process."""
        has_warned = False
        while (listed := self.dial_addresses.unverified_address) and not await self.clones.is_own_address(listed):
            if self.dial_addresses.unverified_address and not has_warned:
                finding = self.dial_addresses.wrong_address()
                has_warned = True
                self.context.logger.warning(finding.summary, remedy=finding.remedy)
            await self.context.clock.sleep(SELF_DIAL_INTERVAL_S)
        self._confirm_own_address()

    def _confirm_own_address(self) -> None:
        was_unverified = bool(self.dial_addresses.unverified_address)
        self.dial_addresses.confirm_own_address()
        if was_unverified and self.started:
            self.link_members()

    # ---------------------------------------------------------------- members

    def member_statuses(self) -> Sequence[MemberStatus]:
        return self.statuses.local_view()

    def connected_peers(self) -> Sequence[str]:
        return [node_id for node_id, link in self.peers.links.items() if link.connected]

    async def ask_member_statuses(self, timeout_s: float) -> Sequence[MemberStatus]:
        return await self.statuses.leader_view(timeout_s)

    async def ask_description(self, node_id: str, timeout_s: float) -> bytes:
        return await self.statuses.description_of(node_id, timeout_s)

    async def ask_member(self, node_id: str, request: bytes, timeout_s: float) -> bytes:
        answer = await self.call(node_id, lambda number: Question(number, request), self.deadline(timeout_s))
        if answer is None:
            raise Unavailable(f"{node_id} did not answer; retry")
        return answer.data

    async def _serve_member(self, peer: str, question: Question) -> None:
        if self.context.answer_member is not None:
            self.send(peer, Answer(question.id, 0, 0, "", "", await self.context.answer_member(question.data)))

    async def try_connections(self, context: ConsensusContext, settings: PySyncObjSettings) -> Mapping[str, str]:
        configured = {member.node_id: [member.address] for member in context.members}
        members = {each: configured.get(each) or self.addresses(each) for each in self.membership.latest}
        others = {node_id: addresses for node_id, addresses in (members or configured).items() if node_id != self.me}
        return await try_members(context, settings, others)

    async def add_member(self, member: Member, timeout_s: float) -> None:
        await self.confchange.request(ADD, member.node_id, member.address, timeout_s)

    async def remove_member(self, node_id: str, timeout_s: float) -> None:
        await self.confchange.request(REMOVE, node_id, "", timeout_s)

    async def transfer_leadership(self, node_id: str | None, timeout_s: float) -> None:
        await self.confchange.request(TRANSFER, node_id or "", "", timeout_s)

    def _is_wanted(self, node_id: str) -> bool:
        """Whether to keep connecting to a node: members and those being added, or any node while the members are
        unknown."""
        members = self.membership.latest
        return not members or node_id in members or node_id in self.adding

    def _on_config(self, entry: Entry) -> None:
        if self.membership.observe(entry):
            self.apply_membership()

    def _on_truncate(self, index: int) -> None:
        if self.membership.truncate(index):
            self.apply_membership()

    # ---------------------------------------------------------------- the rest

    def status(self) -> ConsensusStatus:
        """Return this node's Raft role, log position and metrics, and any problems found with its peers."""
        log = self.log
        if self._role == "starting":
            # `self.raft` does not exist yet, so there is no leader and no commit index.
            return ConsensusStatus(self._role, log.term, None, 0, log.last_index, log.figures())

        raft = self.raft
        is_stopped = self._role == "stopped"
        role: Role = "stopped" if is_stopped else raft.election.role
        metrics = {**log.figures(), **self.statuses.metrics()}
        leader = None if is_stopped else raft.election.leader
        why_no_leader = self._explain_no_leader() if leader is None else ""
        connection_errors = {node_id: link.refusal for node_id, link in self.peers.links.items()}
        findings = (
            *self.rollback.findings(),
            *self.clones.findings(),
            *self.dial_addresses.findings(),
            *self.peers.handshaker.findings(connection_errors),
        )
        return ConsensusStatus(role, raft.term, leader, raft.commit, log.last_index, metrics, why_no_leader, findings)

    def _explain_no_leader(self) -> str:
        """Return a message for the operator that explains why this node knows no leader; "" if there is no clue."""
        awaited = self.rollback.awaited_witnesses()
        if awaited:
            return f"it does not vote until it has checked its log against {', '.join(awaited)}"

        links = list(self.peers.links.values())
        is_waiting_to_join = not links and not self.membership.latest
        if is_waiting_to_join:
            refusal = self.peers.handshaker.refusal
            if refusal:
                return f"a connection from a member was refused: {refusal}"
            return (
                f"no member has connected to {self.me} yet: that happens when the cluster is bootstrapped or "
                "`raftkv members add` names it, unless another node has the same id"
            )

        if links and all(link.connected for link in links):
            return "the other members are reachable and are electing a leader"
        return self._describe_unreachable_peer()

    def _describe_unreachable_peer(self) -> str:
        """Return the most informative error among the connections to peers, or "" if none has failed."""
        failed_links = [link for link in self.peers.links.values() if link.refusal]
        if not failed_links:
            return ""
        # A failed handshake, whose error begins with the peer's id, is more informative than a closed port.
        failed_handshakes = (link for link in failed_links if link.refusal.startswith(f"{link.node_id} "))
        reported = next(failed_handshakes, failed_links[0])
        return f"{reported.node_id} is unreachable: {reported.refusal}"

    def refuse_to_lead(self, reason: str) -> None:
        self.context.logger.warning("this node will not campaign for leadership: its data is faulty", reason=reason)
        # During `raftkv recover` the engine is not started, and only its log is read.
        if self.started:
            self.replicator.may_lead = False
            self.wake()

    async def step_down(self, abstain_s: float) -> None:
        if self.leads and self.others():
            self.replicator.abstains_until = self.deadline(abstain_s + self.settings.election_max_ms / 1_000)
            self.raft.election.step_down(self.raft.term)
            self.wake()

    async def _give_up_leadership(self) -> None:
        """Give up leadership because this node must not lead: transfer it, or step down if that fails."""
        term = self.raft.term
        # If the transfer fails, the other members hold an election.
        with suppress(RequestError):
            await self.confchange.transfer(None, STEP_DOWN_TIMEOUT_S)
        if self.leads_in(term):
            self.raft.election.step_down(term)
        self._is_stepping_down = False

    def trim(self, index: int) -> None:
        trimmable = self.snapshots.trimmable(index)
        self._trim_to = index if trimmable < index else 0
        self.log.trim(trimmable)

    def set_log_budget(self, budget: LogBudget) -> None:
        self.snapshots.budget = budget
        self.resume_trim()

    def resume_trim(self) -> None:
        if self._trim_to:
            self.trim(self._trim_to)
