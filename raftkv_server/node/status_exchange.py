"""Exchanges statuses with the other members, over the engine's own connections; see DESIGN.md."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Any, Final

import msgspec

from raftkv_core.errors import Unavailable
from raftkv_core.interfaces.consensus import Consensus
from raftkv_core.values import Finding
from raftkv_server.node.health.peer_report import HealthReport

__all__ = ["AskHealth", "Status", "ask_members", "describe", "member_ids", "query_peer_statuses", "report_health"]

TIMEOUT_S: Final = 2.0
POLL_INTERVAL_S: Final = 0.05
PROMPT_S: Final = 0.3
"""The latency up to which a health report counts as prompt. If it is slower, load can explain a missing status."""

Status = dict[str, Any]
AskHealth = Callable[[str, str], Awaitable[HealthReport | None]]
"""Requests a health report. Takes the member's id, and the id of a member that relays the request, or ""."""


def member_ids(engine: Consensus) -> list[str]:
    """Return the members that have the data: voters and observers."""
    return [member.node_id for member in (*engine.members(), *engine.observers())]


def describe(status: Callable[[], Status], logger: Any) -> bytes:
    """Return this node's status as JSON for a peer, or b"" on an error. Implements `ConsensusContext.describe`."""
    try:
        return msgspec.json.encode(status())
    except Exception:
        # The engine would stop the node after an exception, so one status request could stop all members.
        logger.exception("failed to build the status that another member requested")
        return b""


def report_health(report: Callable[[], HealthReport], logger: Any) -> HealthReport:
    """Return this member's health report, or an empty one if that fails."""
    try:
        return report()
    except Exception:
        # The engine would stop the node after an exception.
        logger.exception("failed to build the health report that another member requested")
        return HealthReport()


async def ask_members(
    engine: Consensus, node_id: str, own: Callable[[], Awaitable[Status]], query_health: AskHealth
) -> dict[str, Status]:
    """Return the statuses of all members that respond within `TIMEOUT_S`. `own` returns this node's status.

    If a member's health report arrives but its status does not, this node's status gets a finding about that.
    """
    survey = _StatusSurvey(engine, node_id, own, query_health)
    responses = await asyncio.gather(*map(survey.query_member, survey.members))
    statuses = {
        member: status for member, status in zip(survey.members, responses, strict=True) if status is not None
    }
    for finding in sorted(survey.findings):
        statuses[node_id]["findings"].append(finding._asdict())
    return statuses


class _StatusSurvey:
    """One concurrent query of all members' statuses, with a common deadline."""

    def __init__(
        self, engine: Consensus, node_id: str, own: Callable[[], Awaitable[Status]], query_health: AskHealth
    ) -> None:
        self._engine = engine
        self._node_id = node_id
        self._own_status = own
        self._query_health = query_health
        self._now = asyncio.get_running_loop().time
        self._started_at = self._now()
        self._deadline = self._started_at + TIMEOUT_S
        self.members = list(dict.fromkeys([node_id, *member_ids(engine)]))
        self.findings: list[Finding] = []
        """Why the statuses of some members are missing."""

    async def query_member(self, member: str) -> Status | None:
        """Return a member's status. If only its health report arrives, record a finding and return None."""
        began = self._now()
        # The small health report goes first, because a status may block a link that drops large packets.
        report = await self._query_health(member, "")
        was_report_prompt = report is not None and report.is_known and self._now() - began < PROMPT_S
        if report is None:
            relays = [each for each in self.members if each not in (self._node_id, member)]
            relayed_report = _query_relays(self._query_health, member, relays)
            status, report = await asyncio.gather(self._poll_status(member), relayed_report)
        elif report.impairment and report.impairment.reason == "no_entries":
            # Log entries do not get through, so a status would probably block the link, and the next report too.
            status = None
        else:
            status = await self._poll_status(member)

        if status is None:
            self._explain_missing_status(member, report, began, was_report_prompt=was_report_prompt)
        return status

    def _explain_missing_status(
        self, member: str, report: HealthReport | None, began: float, *, was_report_prompt: bool
    ) -> None:
        """Record a finding if the health report of a member shows why its status did not arrive."""
        # A request to a member that has just stopped fails at once, whereas dropped packets cause a timeout.
        has_timed_out = self._now() - began > TIMEOUT_S / 2
        if report is not None and report.impairment is not None:
            self.findings.append(report.impairment.finding(f"{member} is impaired, as"))
        elif was_report_prompt and has_timed_out:
            self.findings.append(_large_packets(member))

    async def _poll_status(self, member: str) -> Status | None:
        """Fetch a member's status, and again while its restart check is running; None if it never responds."""
        status = None
        with suppress(Unavailable):
            while True:
                status = await self._fetch_status(member)
                is_complete = status.get("restart_check") != "running"
                if is_complete or self._now() + 2 * POLL_INTERVAL_S > self._deadline:
                    break
                await asyncio.sleep(POLL_INTERVAL_S)
        return status

    async def _fetch_status(self, member: str) -> Status:
        """Fetch a member's status once. Raises Unavailable.

        Adds `survey_start_s`: the earliest and latest time that the member's clock can have shown when the survey
        began. The member read its clock somewhere between the request and the response.
        """
        sent_at = self._now()
        if member == self._node_id:
            status = await self._own_status()
        else:
            status = await _ask_status(self._engine, member, max(POLL_INTERVAL_S, self._deadline - self._now()))
        if "time_s" in status:
            earliest_s = status["time_s"] - (self._now() - self._started_at)
            latest_s = status["time_s"] - (sent_at - self._started_at)
            status["survey_start_s"] = [earliest_s, latest_s]
        return status


async def _query_relays(query_health: AskHealth, member: str, relays: Sequence[str]) -> HealthReport | None:
    """Request a health report through other members, as a large entry may block the leader's own connection."""
    reports = await asyncio.gather(*(query_health(member, via) for via in relays))
    return next((report for report in reports if report is not None and report.is_known), None)


def _large_packets(member: str) -> Finding:
    summary = f"a small response from {member} arrived, but a large one did not"
    return Finding("large_packets", "warning", summary, "If this lasts, check the MTU of the network between the two")


async def query_peer_statuses(engine: Consensus, members: Sequence[str]) -> dict[str, Status]:
    """Query each member's status once, and return the statuses of those that respond."""
    found: dict[str, Status] = {}

    async def ask(member: str) -> None:
        with suppress(Unavailable):
            found[member] = await _ask_status(engine, member, TIMEOUT_S)

    await asyncio.gather(*map(ask, members))
    return found


async def _ask_status(engine: Consensus, member: str, timeout_s: float) -> Status:
    return msgspec.json.decode(await engine.ask_description(member, timeout_s) or b"{}", type=Status)
