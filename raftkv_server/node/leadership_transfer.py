"""Decides all automatic changes of leadership, with any engine; `health/DESIGN.md` gives the reasons.

An impaired leader gives up leadership, and the healthy member with the highest `node.leader_priority` requests it.
Each member acts only for itself, so a healthy cluster without priorities sends no message for this.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from math import inf
from pathlib import Path
from typing import Any, Final, NamedTuple

from raftkv_core.config import NodeSettings
from raftkv_core.errors import RequestError
from raftkv_core.interfaces.consensus import Clock, Consensus
from raftkv_core.values import Finding
from raftkv_server.node.health.monitor import HealthMonitor
from raftkv_server.node.health.peer_report import HealthReport
from raftkv_server.node.health.verdict import SLOW_FSYNC_S, SLOW_POLLS, STALL_S, Facts, Impairment
from raftkv_server.node.status_exchange import query_peer_statuses
from raftkv_server.reads.status_fields import NodeFacts

__all__ = ["LeadershipTransfers", "Move", "can_lead", "choose_move"]

POLL_INTERVAL_S: Final = 5.0
STABLE_S: Final = 30.0
"""Required quiet period before a priority transfer: no election, and no member starting, stopping or lagging."""
STABLE_S_MAX: Final = 3_600.0
"""The quiet period doubles with each attempt, up to this limit. It resets once the member has led for this long."""
HOLD_S: Final = 600.0
"""How long an operator's transfer remains in force, and how long a member that is not healthy may be part of a
deploy.
"""
LAG_ENTRIES_MAX: Final = 1_000
TRANSFER_TIMEOUT_S: Final = 10.0

IMPAIRED_POLL_INTERVAL_S: Final = 0.5
FASTER_FACTOR: Final = 5
"""How many times faster than a slow leader's disk the disks of a majority must be."""
TRANSFER_FSYNC_S_MAX: Final = 1.0
"""A transfer stops writes for two of the leader's fsyncs. If each takes longer than this, an election is quicker."""
AFTER_SNAPSHOT_S: Final = 5.0
"""For this long after a snapshot or backup, the newest fsyncs may still be those that it slowed."""
IDLE_S: Final = 3
STUCK_S: Final = 30
"""How long a leader waits for a busy voter without progress. On a slow link, one chunk can take many seconds."""
ABSTAIN_S: Final = 5.0
BACKOFF_S: Final = 5.0
BACKOFF_S_MAX: Final = 300.0
"""The backoff after an impaired leader's move doubles up to this, and is reset after `RECOVERED_S` of good health."""
RECOVERED_S: Final = 60.0

Reports = Mapping[str, HealthReport | None]
"""The report of every other voter; None if it did not respond."""


class Move(NamedTuple):
    """How a leader gives up leadership: by stepping down, or by a transfer to `successor` (None: to any voter)."""

    successor: str | None = None
    steps_down: bool = False


def choose_move(reason: str, facts: Facts, reports: Reports, *, tolerates_slowness: bool) -> Move | None:
    """Decide how a leader that is impaired for `reason` gives up leadership; None if it should remain the leader.

    `facts` are its own measurements, and `reports` the other voters'. `tolerates_slowness` excuses a slow disk.
    """
    voters = _OtherVoters(reports)
    if reason == "hung_storage":
        return _move_for_hung_storage(voters)
    if reason in ("cannot_commit", "unreachable"):
        return _move_for_stall(facts, voters, is_unreachable=reason == "unreachable")
    if reason == "slow_disk" and not tolerates_slowness:
        return _move_for_slow_disk(facts, voters)
    return None


class _OtherVoters:
    """The health reports of the other voters, grouped by what the leader can learn from them."""

    def __init__(self, reports: Reports) -> None:
        self.count = len(reports)
        self.majority = (self.count + 1) // 2 + 1
        """The size of a majority of all voters, including the leader."""
        self.responding = {member: report for member, report in reports.items() if report is not None}
        self.known = {member: report for member, report in self.responding.items() if report.is_known}
        """Those whose release sends health reports."""
        self.eligible = {member: report for member, report in self.known.items() if report.can_lead}

    def is_majority(self, better_off: int) -> bool:
        """Return whether the `better_off` voters, which would gain from another leader, form a majority.

        Members whose release sends no health report count as healthy.
        """
        return better_off > 0 and better_off + len(self.responding) - len(self.known) >= self.majority


def _move_for_hung_storage(voters: _OtherVoters) -> Move | None:
    """Transfer leadership to any voter that may do better than a leader whose storage hangs, even a slow one."""
    slow = {member: report for member, report in voters.known.items() if _has_slow_disk(report)}
    successor = _highest_priority(voters.eligible or slow)
    has_voter_of_unknown_health = len(voters.known) < voters.count
    return Move(successor) if successor or has_voter_of_unknown_health else None


def _move_for_stall(facts: Facts, voters: _OtherVoters, *, is_unreachable: bool) -> Move | None:
    """Step down if a majority is waiting for this leader, which cannot commit or which the others cannot reach."""
    # A follower that is still receiving, syncing or applying entries would delay the next leader too.
    idle = sum(report.idle_s >= IDLE_S for report in voters.known.values())
    waiting = len(voters.known) if is_unreachable else idle
    if _counts_silent_voters(facts, voters, waiting):
        waiting += voters.count - len(voters.responding)
    return Move(steps_down=True) if voters.is_majority(waiting) else None


def _counts_silent_voters(facts: Facts, voters: _OtherVoters, waiting: int) -> bool:
    """Return whether voters that sent no report count as waiting, because the fault may block their reports too.

    They may simply be down, so they do not count while this leader commits, or will once a busy voter catches up.
    """
    is_cut_off = facts.no_requests_s >= 2 * STALL_S and not voters.responding
    is_overdue = facts.commit_stalled_s >= 2 * STALL_S or is_cut_off
    progressing = sum(report.stuck_s < STUCK_S for report in voters.responding.values())
    needs_busy_voter = 1 + waiting < voters.majority <= 1 + progressing
    return is_overdue and not needs_busy_voter


def _move_for_slow_disk(facts: Facts, voters: _OtherVoters) -> Move | None:
    """Give up leadership if a majority has much faster disks, unless an operator has chosen this leader."""
    is_operators_choice = any(report.leader_held_s for report in voters.known.values())
    if is_operators_choice:
        return None

    own_best_fsync_s = min(facts.fsyncs_s[-SLOW_POLLS:])
    faster = {
        member: report
        for member, report in voters.eligible.items()
        if FASTER_FACTOR * _worst_recent_fsync_s(report) < own_best_fsync_s
    }
    is_still_slow = own_best_fsync_s > SLOW_FSYNC_S
    if not is_still_slow or not voters.is_majority(len(faster)):
        return None
    is_election_quicker = facts.fsyncs_s[-1] > TRANSFER_FSYNC_S_MAX
    return Move(_highest_priority(faster), steps_down=is_election_quicker)


def _worst_recent_fsync_s(report: HealthReport) -> float:
    return max(report.fsyncs_s[-SLOW_POLLS:], default=inf)


def _has_slow_disk(report: HealthReport) -> bool:
    return report.impairment is not None and report.impairment.reason == "slow_disk"


def _highest_priority(reports: Mapping[str, HealthReport]) -> str | None:
    return max(sorted(reports), key=lambda member: reports[member].leader_priority, default=None)


class _RecentReports:
    """Caches health reports, so that a follower behind a saturated link is not mistaken for a partitioned one."""

    def __init__(self) -> None:
        self._newest: dict[str, tuple[float, HealthReport]] = {}

    def fill_gaps(self, reports: Reports, now: float) -> Reports:
        """Cache the members' health `reports`, and return them with each missing one (None) taken from the cache.

        A cached report is used only if it is less than `STALL_S` old.
        """
        filled = dict(reports)
        for member, report in reports.items():
            if report is not None:
                self._newest[member] = now, report
            elif member in self._newest:
                received_at, cached_report = self._newest[member]
                if now - received_at < STALL_S:
                    filled[member] = cached_report
        return filled


class _Backoff:
    """Spaces out an impaired leader's attempts to give up leadership, until it has been healthy for a while."""

    def __init__(self) -> None:
        self._delay_s = BACKOFF_S
        self._impaired_at = -inf
        self.next_attempt_at = -inf

    def record_impairment(self, now: float) -> None:
        had_recovered = now - self._impaired_at >= RECOVERED_S
        if had_recovered:
            self._delay_s = BACKOFF_S
            self.next_attempt_at = -inf
        self._impaired_at = now

    def record_attempt(self, now: float) -> None:
        self.next_attempt_at = now + self._delay_s
        self._delay_s = min(2 * self._delay_s, BACKOFF_S_MAX)


class LeadershipTransfers:
    """Moves Raft leadership away from a degraded leader, and to the healthy member with the highest priority.

    Run `leave_when_impaired` and `request_by_priority` as background tasks for these two jobs.
    """

    def __init__(
        self, node: NodeSettings, engine: Consensus, clock: Clock, logger: Any, transfer_file: Path, *, now_s: float
    ) -> None:
        """Set up automatic leadership transfers according to the settings `node`.

        The mtime of `transfer_file` records the last manual transfer, so that it stays in force across a restart.
        """
        self._is_enabled = node.auto_transfer
        self._priority = node.leader_priority
        self._engine = engine
        self._clock = clock
        self._logger = logger
        self._transfer_file = transfer_file
        self._held_until = self._others_hold_until = -inf
        if transfer_file.exists():
            age_s = max(0, now_s - transfer_file.stat().st_mtime)
            self._held_until = clock.monotonic() + HOLD_S - age_s

        self._stable_s = STABLE_S
        self._seen: object = None
        self._seen_at = 0.0
        self._settled_term = -1
        """A term whose leader has at least this member's priority."""

    async def transfer_for_operator(self, node_id: str | None, timeout_s: float) -> None:
        """Transfer leadership. Unless the transfer is refused, the operator's choice stays in force for `HOLD_S`."""
        previous = self._held_until
        self._held_until = self._clock.monotonic() + HOLD_S
        try:
            await self._engine.transfer_leadership(node_id, timeout_s)
        except RequestError as error:
            if error.outcome != "unknown":
                self._held_until = previous
            raise
        finally:
            if self._held_until != previous:
                self._save_hold()

    def _save_hold(self) -> None:
        try:
            self._transfer_file.touch(0o600)
        except OSError as error:
            # A bad disk may be the very reason for the transfer, so this error must not fail it.
            self._logger.warning("cannot save the leadership transfer; a restart will forget it", reason=str(error))

    def held_s(self) -> int:
        """Return the seconds for which the last manual leadership transfer remains in force."""
        return round(max(0, self._held_until - self._clock.monotonic()))

    # ---------------------------------------------------------------- an impaired leader

    async def leave_when_impaired(
        self,
        health: HealthMonitor,
        query_reports: Callable[[], Awaitable[Reports]],
        is_sending_snapshot: Callable[[], bool],
        record_finding: Callable[[Finding], None],
    ) -> None:
        """Give up leadership, with backoff, whenever this leader is impaired and other voters would do better.

        `is_sending_snapshot` includes backups. `record_finding` keeps a finding for `raftkv doctor`.
        """
        backoff = _Backoff()
        recent_reports = _RecentReports()
        last_snapshot_at = -inf
        while self._is_enabled:
            await self._clock.sleep(IMPAIRED_POLL_INTERVAL_S)
            now = self._clock.monotonic()
            if is_sending_snapshot():
                last_snapshot_at = now
            is_impaired = bool(health.reason)
            if not is_impaired:
                continue

            backoff.record_impairment(now)
            term = self._term_if_leader()
            if term is None or now < backoff.next_attempt_at:
                continue

            reports = await query_reports()
            if health.impairment is None or self._term_if_leader() != term:
                # This node recovered, or lost its leadership, while it waited for the reports.
                continue
            if health.reason == "cannot_commit":
                # A saturated link drops some reports, and must not be mistaken for a partition.
                reports = recent_reports.fill_gaps(reports, now)

            # A merely slow leader stays if an operator has just chosen it, or if sending a snapshot explains that.
            is_operators_choice = self.held_s() > 0
            is_slowed_by_snapshot = now - last_snapshot_at < AFTER_SNAPSHOT_S
            tolerates_slowness = is_operators_choice or is_slowed_by_snapshot
            move = choose_move(health.reason, health.collector.facts, reports, tolerates_slowness=tolerates_slowness)
            if move is not None:
                await self._give_up_leadership(move, health.impairment, record_finding)
                backoff.record_attempt(self._clock.monotonic())

    def _term_if_leader(self) -> int | None:
        status = self._engine.status()
        return status.term if status.role == "leader" else None

    async def _give_up_leadership(self, move: Move, impairment: Impairment, note: Callable[[Finding], None]) -> None:
        """Give up leadership because of an impairment: transfer it, or step down."""
        self._logger.warning("this member gives up leadership: a health check failed", **impairment._asdict())
        can_step_down = type(self._engine).step_down is not Consensus.step_down
        try:
            if move.steps_down and (can_step_down or move.successor is None):
                await self._engine.step_down(ABSTAIN_S)
            else:
                await self._engine.transfer_leadership(move.successor, TRANSFER_TIMEOUT_S)
        except RequestError as error:
            self._logger.warning("leadership transfer may have failed", reason=str(error))
            return

        # As a follower, this member may show no symptom of these faults, so it must not soon ask to lead again.
        if impairment.reason in ("cannot_commit", "unreachable"):
            self._stable_s = max(self._stable_s, HOLD_S)
            finding = impairment.finding("it recently stepped down, for this reason:")
            note(finding._replace(check="stepped_down", severity="warning"))

    # ---------------------------------------------------------------- the member with the highest priority

    async def request_by_priority(self, own: Callable[[], NodeFacts]) -> None:
        """Periodically check whether this follower should request leadership. `own` returns its status."""
        while self._priority and self._is_enabled:
            await self._clock.sleep(POLL_INTERVAL_S)
            status = self._engine.status()
            if status.role == "leader" and self._stable_for_s(status.term) >= STABLE_S_MAX:
                self._stable_s = STABLE_S
            if status.role == "follower" and status.term != self._settled_term:
                await self._check_priority(own())

    async def _check_priority(self, own: NodeFacts) -> None:
        """Request leadership if this member has the highest priority, and the cluster has been stable."""
        me = own["node_id"]
        members = [member.node_id for member in self._engine.members()]
        statuses: dict[str, Mapping[str, Any]] = {
            **await query_peer_statuses(self._engine, [each for each in members if each != me]),
            me: own,
        }
        now = self._clock.monotonic()
        # Remember how long a manual transfer stays in force, because the member that reports it may be removed.
        self._others_hold_until = max(
            self._others_hold_until, *(now + each.get("leader_held_s", 0) for each in statuses.values())
        )
        healthy = {each: status for each, status in statuses.items() if can_lead(status)}
        priorities = {each: status.get("leader_priority", 0) for each, status in sorted(healthy.items())}
        leader_priority = priorities.get(own["leader"] or "", 0)
        if leader_priority >= self._priority:
            self._settled_term = own["term"]
            return

        unchanged_s = self._stable_for_s((own["term"], priorities))
        uptimes_s = [each["uptime_s"] for each in healthy.values()]
        stable_s = min([unchanged_s, *uptimes_s])
        required_s = self._stable_s if len(healthy) == len(members) else max(self._stable_s, HOLD_S)

        preferred = max(priorities, key=priorities.__getitem__, default=None)
        if preferred == me and stable_s >= required_s and now >= self._others_hold_until:
            await self._take_over(me)

    def _stable_for_s(self, seen: object) -> float:
        """Return for how many seconds this method has been called with an equal `seen`."""
        if seen != self._seen:
            self._seen = seen
            self._seen_at = self._clock.monotonic()
        return self._clock.monotonic() - self._seen_at

    async def _take_over(self, me: str) -> None:
        """Request leadership for this member, and double the quiet period before the next attempt."""
        self._seen = None
        self._stable_s = min(2 * self._stable_s, STABLE_S_MAX)
        self._logger.info("requesting leadership, as this member has the highest leader_priority")
        try:
            await self._engine.transfer_leadership(me, TRANSFER_TIMEOUT_S)
        except RequestError as error:
            self._logger.warning("leadership transfer failed", reason=str(error), retry_s=self._stable_s)


def can_lead(status: Mapping[str, Any]) -> bool:
    """Return whether a member with this status may be given leadership."""
    is_caught_up = status.get("ready") and (status.get("lag") or 0) <= LAG_ENTRIES_MAX
    return bool(is_caught_up and not status.get("impaired") and not status.get("scrub", {}).get("damage"))
