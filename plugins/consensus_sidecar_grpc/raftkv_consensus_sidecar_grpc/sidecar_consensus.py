"""The engine `sidecar`: a cluster member whose Raft runs in a separate process. See docs-boundary.md.

Modules:

    plugin.py                 settings
    sidecar_config_writer.py  the sidecar's line of configuration
    binary.py                 where the sidecar's program is
    listen_addresses.py       where the two processes serve each other
    process.py                the sidecar's process and its log
    session.py                one sidecar process and the calls to it
    frame_socket.py           the socket for calls made with every batch
    supervisor.py             restarts of the sidecar
    fsm_service.py            the calls that the node serves; also snapshot_transfer.py, legacy_api.py
    apply_batching.py         larger batches for a follower without clients
    proposals.py              entries on their way to the leader
    dry_run.py                checks whether a new sidecar would accept the current files
    proto_conversion.py       conversion between messages and the core's types
    sidecar_consensus.py      the interface to the node

The sidecar has its own log, so this engine never opens the node's (`ConsensusContext.open_log`).
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from dataclasses import replace
from typing import Final, TypeVar

from raftkv_consensus_sidecar_grpc import grpc_fork_support as _fork  # noqa: F401 - before gRPC
from raftkv_consensus_sidecar_grpc.binary import find_program
from raftkv_consensus_sidecar_grpc.dry_run import try_members
from raftkv_consensus_sidecar_grpc.fsm_service import FsmService
from raftkv_consensus_sidecar_grpc.generated import consensus_pb2 as pb
from raftkv_consensus_sidecar_grpc.plugin import SidecarSettings
from raftkv_consensus_sidecar_grpc.proposals import Proposals
from raftkv_consensus_sidecar_grpc.proto_conversion import (
    entries_of,
    finding_of,
    member_status,
    members_of,
    members_to_proto,
    metrics_of,
    observers_of,
    position_of,
    position_to_proto,
    role_of,
    timeout_ms,
)
from raftkv_consensus_sidecar_grpc.session import CallFailed, Session, SidecarExited
from raftkv_consensus_sidecar_grpc.sidecar_config_writer import Configuration
from raftkv_consensus_sidecar_grpc.supervisor import Supervisor, startup_error
from raftkv_core.errors import InvalidRequest, OutcomeUnknown, Unavailable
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
    SurvivingLog,
)
from raftkv_core.limits import ENTRY_BYTES_MAX

__all__ = ["SidecarConsensus"]

WATCH_RETRY_INTERVAL_S: Final = 0.1
STATUS_INTERVAL_S: Final = 1.0
"""Longest interval between two statuses of a healthy sidecar."""
MISSED_STATUSES_MAX: Final = 3
"""Missing statuses before the sidecar counts as silent: after such a pause it has lost leadership, or soon will."""


M = TypeVar("M", Member, MemberStatus)


class SidecarConsensus(Consensus):
    """Runs a member's Raft in a sidecar process; see the module."""

    entry_bytes_max = ENTRY_BYTES_MAX

    def __init__(self, context: ConsensusContext, settings: SidecarSettings) -> None:
        self.context = context
        # The last entry of a segment may extend it, and the next segment is allocated right afterwards.
        self.log_space_bytes = settings.log_segment_bytes + ENTRY_BYTES_MAX
        self.fsm_service = FsmService(context, self._on_applied, settings.token_file)
        self._batcher = self.fsm_service.batcher
        self._is_watched = False
        self.proposals = Proposals(context, self._require_session)
        self.supervisor = Supervisor(context, settings, self.fsm_service, watch=self._watch, lost=self._clear_role)
        self._status = pb.Status(role=pb.ROLE_STARTING)
        """The sidecar's newest status."""
        self._status_metrics: Mapping[str, int | float] = {}
        """The metrics of that status. They are converted once, because `status` is called far more often."""
        self._missed_statuses = 0
        """Number of statuses in a row that did not arrive."""
        self._applied_membership_index = 0
        """Index of the newest membership entry applied here."""
        self._keep = settings.keep_entries, settings.keep_bytes
        self._budget: tuple[Session, LogBudget] | None = None
        """The budget that was last sent, and to which sidecar."""
        self._has_status = asyncio.Event()
        self._reported_role: tuple[Role, int, str | None] | None = None

    # ---------------------------------------------------------------- before a start

    async def ask_before_bootstrap(self, members: Sequence[Member]) -> bool:
        """Have the Raft sidecar query the other founding members, and return whether to bootstrap a new cluster."""
        request = pb.AskBeforeBootstrapRequest(members=members_to_proto(members))
        while True:
            session, hello = await self.supervisor.spawn_first()
            has_raft_state = hello.begun
            if has_raft_state:
                # An earlier bootstrap was interrupted after it had written the log.
                return False

            try:
                response: pb.AskBeforeBootstrapResponse = await session.call(
                    session.stub.AskBeforeBootstrap, request, timeout_s=None
                )
            except SidecarExited as error:
                # The other members may take hours to respond, so a crash meanwhile must not end the wait.
                await self.supervisor.prepare_respawn(error)
            except CallFailed as error:
                raise startup_error(error) from error
            else:
                return bool(response.bootstrap)

    async def bootstrap(self, members: Sequence[Member], base: Position) -> None:
        session, _hello = await self.supervisor.spawn_first()
        request = pb.BootstrapRequest(members=members_to_proto(members), base=position_to_proto(base))
        try:
            await session.call(session.stub.Bootstrap, request, None)
        except CallFailed as error:
            raise startup_error(error) from error

    async def forget_witness(self, confirm: Callable[[Refusal], None]) -> Refusal | None:
        session, _hello = await self.supervisor.spawn_first()
        try:
            found: pb.Refusal = await session.call(session.stub.ForgetWitness, pb.ForgetWitnessRequest(), None)
            if not found.reason:
                return None

            stored = Refusal(found.reason, found.witness, found.address)
            confirm(stored)
            await session.call(session.stub.ForgetWitness, pb.ForgetWitnessRequest(confirmed=True), None)
        except CallFailed as error:
            raise startup_error(error) from error
        return stored

    async def surviving_members(self, engine_state: bytes) -> Sequence[Member]:
        membership = pb.Membership()
        if engine_state:
            membership.ParseFromString(engine_state)
        else:
            # The membership has not changed since the cluster was bootstrapped, or migrated to this engine.
            _session, hello = await self.supervisor.spawn_first()
            membership = hello.membership
        return [
            Member(each.node_id, each.address, each.directory_id) for each in membership.members if not each.learner
        ]

    async def surviving_log(self) -> SurvivingLog | None:
        session, hello = await self.supervisor.spawn_first()

        async def read(from_index: int) -> AsyncIterator[Sequence[Entry]]:
            try:
                async for part in session.stream(session.stub.ReadLog, pb.ReadLogRequest(from_index=from_index)):
                    yield entries_of(part.entries)
            except CallFailed as error:
                raise startup_error(error) from error

        return SurvivingLog(
            begun=hello.begun,
            first_index=hello.first.index or hello.last.index + 1,
            last=position_of(hello.last),
            read=read,
            base=position_of(hello.base),
            # The sidecar knows whether a snapshot was under way, and checks the end of the log itself.
            may_lag=True,
        )

    # ---------------------------------------------------------------- lifecycle

    async def start(self, machine: Machine) -> None:
        session, hello = await self.supervisor.spawn_first()
        self.fsm_service.machine = machine
        self._status.membership.CopyFrom(hello.membership)
        try:
            await self.supervisor.start(session)
        except CallFailed as error:
            raise startup_error(error) from error
        await self.supervisor.keep_running(self._has_status)

    async def stop(self, *, transfer: bool, deadline_s: float) -> None:
        await self.supervisor.stop(transfer=transfer, deadline_s=deadline_s)
        await self.fsm_service.close()
        self._status.role = pb.ROLE_STOPPED
        self._has_status.set()
        self._report_role()
        self.fsm_service.machine = None

    def _require_session(self) -> Session:
        """Return the sidecar's session.

        Raises Unavailable if it is down, or unresponsive and would run requests late.
        """
        session = self.supervisor.serving
        if session is None or self.fsm_service.machine is None or self._is_silent():
            reason = "the node is stopping" if self.supervisor.stopping else self._explain_no_leader()
            raise Unavailable(f"{reason}; retry")
        return session

    async def _watch(self, session: Session) -> None:
        """Consume the sidecar's status stream, and reopen it whenever it ends, until the process exits."""
        self.context.spawn(self._detect_silence(session), "silence")
        while not session.has_exited:
            try:
                async for status in session.stream(session.stub.Watch, pb.WatchRequest()):
                    self._on_status(session, status)
            except CallFailed as error:
                # The supervisor reports an exit of the process.
                if not session.has_exited:
                    self.context.logger.warning("cannot read the sidecar's status; retrying", reason=str(error))
            await self.context.clock.sleep(WATCH_RETRY_INTERVAL_S)

    async def _detect_silence(self, session: Session) -> None:
        """Log a warning and forget the known leader when the sidecar stops sending its periodic status.

        This counts missed statuses instead of time: if this process was suspended, statuses are waiting to be read.
        """
        self._missed_statuses = 0
        while True:
            exited, _running = await asyncio.wait((session.child.ended,), timeout=STATUS_INTERVAL_S)
            if exited:
                return

            # `_on_status` resets this count.
            self._missed_statuses += 1
            if (
                self._missed_statuses == MISSED_STATUSES_MAX
                and self.supervisor.serving is session
                and not self.supervisor.stopping
            ):
                self.context.logger.warning("the sidecar is not responding", pid=session.child.pid, check="stalls")
                self._clear_role()

    def _is_silent(self) -> bool:
        return self._missed_statuses >= MISSED_STATUSES_MAX

    def _on_status(self, session: Session, status: pb.Status) -> None:
        """Cache a periodic status from the Raft sidecar, without going back to an older term or membership."""
        is_current_sidecar = self.supervisor.serving is session
        if not is_current_sidecar or self.supervisor.stopping:
            return

        if self._is_silent():
            self.context.logger.info("the sidecar is responding again", pid=session.child.pid)
        self._missed_statuses = 0

        status.term = max(status.term, self._status.term)
        has_outdated_membership = status.commit_index < self._applied_membership_index
        if has_outdated_membership:
            status.membership.CopyFrom(self._status.membership)
        self._status_metrics = metrics_of(status.figures)
        self._status = status
        if status.leader:
            # The last failed handshake is kept only to explain why there is no leader.
            session.child.refusal = ""

        self._report_role()
        self._has_status.set()

    def _clear_role(self) -> None:
        """Clear the known role and leader until the next status, because the sidecar exited or is unresponsive."""
        self._status.role = pb.ROLE_STARTING
        self._status.leader = ""
        for status in self._status.members:
            if not status.member.observer:
                status.role = pb.ROLE_UNSPECIFIED
        self._report_role()

    def _report_role(self) -> None:
        """Report changes of role, term and leader to the state machine."""
        known = self._status
        reported = (role_of(known.role) or "starting", known.term, self._leader())
        if reported != self._reported_role and self.fsm_service.machine is not None:
            self._reported_role = reported
            self._update_batching()
            self.fsm_service.machine.on_role(*reported)

    def _leader(self) -> str | None:
        return (self._status.leader or None) if self._status.role != pb.ROLE_STOPPED else None

    def _on_applied(self, entries: Sequence[Entry]) -> None:
        """Update the cached member list from any membership changes among the entries just applied."""
        for entry in entries:
            if entry.kind == EntryKind.CONFIG:
                self._status.membership.ParseFromString(entry.data)
                self._applied_membership_index = entry.index

    # ---------------------------------------------------------------- requests

    async def submit(self, entry: bytes, timeout_s: float) -> Position | None:
        with self._batcher:
            position = await self.proposals.submit(entry, timeout_s)
            self._batcher.skip_pauses_until(position.index)
        return position

    async def read_index(self, level: Level, timeout_s: float) -> int:
        """Get from the Raft sidecar the log index that must be applied before a read is served."""
        if level != "linearizable":
            raise Unavailable(f"consensus 'sidecar' has no {level} reads; use linearizable ones")
        session = self._require_session()
        request = pb.ReadIndexRequest(timeout_ms=timeout_ms(timeout_s))
        try:
            # An idle follower pauses between batches of entries, which would delay this read.
            with self._batcher:
                response = await session.call_framed(pb.FRAME_READ_INDEX, request, pb.ReadIndexResponse, timeout_s)
                self._batcher.skip_pauses_until(response.index)
        except CallFailed as error:
            raise Unavailable(f"{error}; retry") from error

        was_refused = response.index == 0
        if was_refused:
            raise Unavailable(response.reason if "; retry" in response.reason else f"{response.reason}; retry")
        return int(response.index)

    def set_watched(self, is_watched: bool) -> None:
        self._is_watched = is_watched
        self._update_batching()

    def _update_batching(self) -> None:
        follows = self._status.role in (pb.ROLE_FOLLOWER, pb.ROLE_OBSERVER) and bool(self._status.leader)
        self._batcher.allow(follows and not self._is_watched)

    # ---------------------------------------------------------------- status

    def status(self) -> ConsensusStatus:
        known = self._status
        # The sidecar's status may be older than the entries that it has delivered.
        applied = 0 if self.fsm_service.machine is None else self.fsm_service.machine.applied.index
        commit = max(known.commit_index, applied)
        last = max(known.last_index, commit)
        metrics = {**self._status_metrics, **self._metrics(last)}
        role = role_of(known.role) or "starting"
        findings = tuple(map(finding_of, known.findings))
        return ConsensusStatus(
            role, known.term, self._leader(), commit, last, metrics, self._explain_no_leader(), findings
        )

    def _explain_no_leader(self) -> str:
        """Explain to the operator why no leader is known; "" if one is, or there is no clue."""
        running_sidecar = self.supervisor.serving
        if running_sidecar is None:
            return self.supervisor.reason
        if self._is_silent():
            return f"the sidecar, process {running_sidecar.child.pid}, is not responding"
        if self._status.leader:
            return ""
        certificate_left_s = self._status.figures.get("certificate_left_seconds")
        if certificate_left_s is not None and certificate_left_s <= 0:
            return "this member's certificate or its CA has expired; replace the files, no restart is needed"
        return running_sidecar.child.refusal

    def _metrics(self, last_index: int) -> dict[str, int | float]:
        """Return the metrics counted by the node. Those in `Status.figures` restart with each sidecar."""
        return {
            "last_index": last_index,
            "sidecar_restarts": self.supervisor.restarts,
            "submitted_entries": self.proposals.sent,
            "applied_runs": self.fsm_service.batches,
            "streams_installed": self.fsm_service.restores,
        }

    def members(self) -> Sequence[Member]:
        return self._with_configured_addresses(members_of(self._status.membership))

    def observers(self) -> Sequence[Member]:
        return self._with_configured_addresses(observers_of(self._status.membership))

    def member_statuses(self) -> Sequence[MemberStatus]:
        """Return the members' statuses, adding members missing from the sidecar's list, which may be a second old."""
        reported = map(member_status, self._status.members)
        found = {each.node_id: each for each in (*super().member_statuses(), *reported)}
        ordered = sorted(found.values(), key=lambda each: (each.role in ("observer", "learner"), each.node_id))
        return self._with_configured_addresses(ordered)

    def _with_configured_addresses(self, members: Sequence[M]) -> Sequence[M]:
        """Replace addresses by those in the configuration: the log has a member's address from when it was added."""
        configured = {member.node_id: member.address for member in self.context.members}
        found = []
        for member in members:
            address = configured.get(member.node_id, member.address)
            found.append(member if address == member.address else replace(member, address=address))
        return found

    async def ask_member_statuses(self, timeout_s: float) -> Sequence[MemberStatus]:
        try:
            session = self._require_session()
            request = pb.ListMembersRequest(timeout_ms=timeout_ms(timeout_s))
            response: pb.ListMembersResponse = await session.call(session.stub.ListMembers, request, timeout_s)
        except (CallFailed, Unavailable):
            return self.member_statuses()
        return self._with_configured_addresses([member_status(status) for status in response.members])

    async def ask_description(self, node_id: str, timeout_s: float) -> bytes:
        return await self.ask_member(node_id, b"", timeout_s)

    async def ask_member(self, node_id: str, request: bytes, timeout_s: float) -> bytes:
        session = self._require_session()
        asked = pb.DescribeMemberRequest(node_id=node_id, timeout_ms=timeout_ms(timeout_s), question=request)
        try:
            response: pb.Description = await session.call(session.stub.DescribeMember, asked, timeout_s)
        except CallFailed as error:
            raise Unavailable(f"{error}; retry") from error
        return bytes(response.data)

    async def try_connections(self, context: ConsensusContext, settings: SidecarSettings) -> Mapping[str, str] | None:
        """Dial the other members with a dry run of a second sidecar, which needs no session or sockets."""
        membership = self._status.membership
        members = [*members_of(membership), *observers_of(membership)] or context.members
        others = {each.node_id: each.address for each in members if each.node_id != context.identity.node_id}
        unused = "unix:/unused"
        line = Configuration(context, settings).line(
            session=32 * "0", cluster_id=b"", sidecar_address=unused, node_address=unused
        )
        return await asyncio.to_thread(try_members, find_program(settings.program_file), line, others)

    # ---------------------------------------------------------------- members

    async def add_member(self, member: Member, timeout_s: float) -> None:
        added = pb.Member(node_id=member.node_id, address=member.address, observer=member.is_observer)
        await self._request_change(pb.ChangeRequest(add=added), timeout_s)

    async def remove_member(self, node_id: str, timeout_s: float) -> None:
        await self._request_change(pb.ChangeRequest(remove=node_id), timeout_s)

    async def transfer_leadership(self, node_id: str | None, timeout_s: float) -> None:
        await self._request_change(pb.ChangeRequest(transfer=node_id or ""), timeout_s)

    async def _request_change(self, request: pb.ChangeRequest, timeout_s: float) -> None:
        """Send a membership change or leadership transfer to the Raft sidecar, which forwards it to the leader.

        Raises InvalidRequest or Unavailable if nothing was changed, and OutcomeUnknown if that is not certain.
        """
        session = self._require_session()
        request.timeout_ms = timeout_ms(timeout_s)
        try:
            # An idle follower pauses between batches of entries, which would delay the change.
            with self._batcher:
                response: pb.ChangeResponse = await session.call(session.stub.Change, request, timeout_s)
        except CallFailed as error:
            if error.refused:
                raise Unavailable(str(error)) from error
            raise OutcomeUnknown(f"{error}; list the members to see if the change was made") from error

        if response.outcome == pb.OUTCOME_DONE:
            return
        if response.outcome != pb.OUTCOME_NOT_APPLIED:
            raise OutcomeUnknown(response.reason)
        is_invalid_request = bool(response.code)
        if is_invalid_request:
            raise InvalidRequest(response.reason, code=response.code)
        raise Unavailable(response.reason)

    def refuse_to_lead(self, reason: str) -> None:
        self.supervisor.refuse_to_lead(reason)

    async def step_down(self, abstain_s: float) -> None:
        session = self._require_session()
        try:
            await session.call(session.stub.StepDown, pb.StepDownRequest(abstain_ms=timeout_ms(abstain_s)), abstain_s)
        except CallFailed as error:
            raise Unavailable(f"{error}; retry") from error

    def trim(self, index: int) -> None:
        session = self.supervisor.serving
        if session is not None:
            self.context.spawn(self._trim(session, pb.TrimRequest(index=index)), "trim")

    def set_log_budget(self, budget: LogBudget) -> None:
        """Send the sidecar its log budget, unless it already has about the same one."""
        session = self.supervisor.serving
        # `keep_entries` and `keep_bytes`, unless they are -1, cap the budget's first two fields.
        away = (given if own < 0 else min(own, given) for own, given in zip(self._keep, budget, strict=False))
        budget = LogBudget(*map(_round_down, (*away, budget.copy_bytes)))
        if session is not None and self._budget != (session, budget):
            self._budget = session, budget
            self.context.spawn(self._trim(session, pb.TrimRequest(budget=pb.LogBudget(**budget._asdict()))), "trim")

    async def _trim(self, session: Session, request: pb.TrimRequest) -> None:
        try:
            await session.call(session.stub.Trim, request, None)
        except CallFailed as error:
            if not session.has_exited:
                self.context.logger.warning(
                    "failed to compact the Raft log", index=request.index, reason=str(error), check="log_growth"
                )


def _round_down(number: int) -> int:
    """Round down to four significant bits, so that small fluctuations do not change the result."""
    shift = max(0, number.bit_length() - 4)
    return number >> shift << shift
