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

__all__ = ["Leadership", "Move", "can_lead", "choose_move"]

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
    """Decide how a leader impaired for `reason` gives up leadership; None unless a majority would be better off."""
    majority = (len(reports) + 1) // 2 + 1
    responses = {member: report for member, report in reports.items() if report is not None}
    known = {member: report for member, report in responses.items() if report.is_known}
    eligible = {member: report for member, report in known.items() if report.can_lead}

    def is_majority(better: int) -> bool:
        """Return whether the `better` members, which would gain from another leader, form a majority.

        Members whose release sends no health report count as healthy.
        """
        return better > 0 and better + len(responses) - len(known) >= majority

    if reason == "hung_storage":
        successor = _best(eligible or {member: report for member, report in known.items() if _has_slow_disk(report)})
        has_unknown_voter = len(known) < len(reports)
        return Move(successor) if successor or has_unknown_voter else None

    if reason in ("cannot_commit", "unreachable"):
        # A follower that is still receiving, syncing or applying entries would delay the next leader too.
        waiting = sum(reason == "unreachable" or report.idle_s >= IDLE_S for report in known.values())
        # The fault may block reports too. But a leader that still commits must not count on a member that is down.
        is_overdue = facts.commit_stalled_s >= 2 * STALL_S or (facts.no_requests_s >= 2 * STALL_S and not responses)
        # Nor must a leader that will commit again once a busy voter has caught up, as from a snapshot.
        working = sum(report.stuck_s < STUCK_S for report in responses.values())
        needs_busy_voter = 1 + waiting < majority <= 1 + working
        if is_overdue and not needs_busy_voter:
            silent_voters = len(reports) - len(responses)
            waiting += silent_voters
        return Move(steps_down=True) if is_majority(waiting) else None

    is_operators_choice = any(report.leader_held_s for report in known.values())
    if reason != "slow_disk" or tolerates_slowness or is_operators_choice:
        return None

    own_s = min(facts.fsyncs_s[-SLOW_POLLS:])
    faster = {
        member: report
        for member, report in eligible.items()
        if FASTER_FACTOR * max(report.fsyncs_s[-SLOW_POLLS:], default=inf) < own_s
    }
    if own_s > SLOW_FSYNC_S and is_majority(len(faster)):
        return Move(_best(faster), steps_down=facts.fsyncs_s[-1] > TRANSFER_FSYNC_S_MAX)
    return None


def _has_slow_disk(report: HealthReport) -> bool:
    return report.impairment is not None and report.impairment.reason == "slow_disk"


def _best(reports: Mapping[str, HealthReport]) -> str | None:
    return max(sorted(reports), key=lambda member: reports[member].leader_priority, default=None)


class _RecentReports:
    """Caches health reports, so that a follower behind a saturated link is not mistaken for a partitioned one."""

    def __init__(self) -> None:
        self._newest: dict[str, tuple[float, HealthReport]] = {}

    def fill_gaps(self, reports: Reports, now: float) -> Reports:
        """Return the members' health `reports`, substituting a cached report for a member that did not respond.

        A cached report is used only if it is less than `STALL_S` old.
        """
        filled = dict(reports)
        for member, report in reports.items():
            if report is not None:
                self._newest[member] = now, report
            elif member in self._newest:
                received_at, newest = self._newest[member]
                if now - received_at < STALL_S:
                    filled[member] = newest
        return filled


class Leadership:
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
        except OSError as error:  # a bad disk may be the reason for the transfer
            self._logger.warning("cannot save the leadership transfer; a restart will forget it", reason=str(error))

    def held_s(self) -> int:
        """Return the seconds for which the last manual leadership transfer remains in force."""
        return round(max(0, self._held_until - self._clock.monotonic()))

    # ---------------------------------------------------------------- an impaired leader

    async def leave_when_impaired(
        self,
        health: HealthMonitor,
        ask_reports: Callable[[], Awaitable[Reports]],
        is_sending_snapshot: Callable[[], bool],
        note: Callable[[Finding], None],
    ) -> None:
        """Give up leadership, with backoff, whenever this leader is impaired and others would do better.

        `is_sending_snapshot` includes backups. `note` records a finding for `raftkv doctor`.
        """
        backoff_s = BACKOFF_S
        impaired_at = -inf
        next_move_at = -inf
        sending_at = -inf
        recent = _RecentReports()
        while self._is_enabled:
            await self._clock.sleep(IMPAIRED_POLL_INTERVAL_S)
            now = self._clock.monotonic()
            if is_sending_snapshot():
                sending_at = now
            if not health.reason:
                continue

            if now - impaired_at >= RECOVERED_S:
                backoff_s = BACKOFF_S
                next_move_at = -inf

            impaired_at = now
            term = self._led_term()
            if term is None or now < next_move_at:
                continue

            reports = await ask_reports()
            if health.impairment is None or self._led_term() != term:
                continue
            if health.reason == "cannot_commit":
                reports = recent.fill_gaps(reports, now)

            tolerates_slowness = self.held_s() > 0 or now - sending_at < AFTER_SNAPSHOT_S
            move = choose_move(health.reason, health.collector.facts, reports, tolerates_slowness=tolerates_slowness)
            if move is not None:
                await self._leave(move, health.impairment, note)
                next_move_at = self._clock.monotonic() + backoff_s
                backoff_s = min(2 * backoff_s, BACKOFF_S_MAX)

    def _led_term(self) -> int | None:
        status = self._engine.status()
        return status.term if status.role == "leader" else None

    async def _leave(self, move: Move, impairment: Impairment, note: Callable[[Finding], None]) -> None:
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

        if impairment.reason in ("cannot_commit", "unreachable"):  # as a follower it may show no symptom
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
