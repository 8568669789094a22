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
    except Exception:  # the engine would stop the node, so one status request could stop all members
        logger.exception("failed to build the status that another member requested")
        return b""


def report_health(report: Callable[[], HealthReport], logger: Any) -> HealthReport:
    """Return this member's health report, or an empty one if that fails."""
    try:
        return report()
    except Exception:  # as in `describe`
        logger.exception("failed to build the health report that another member requested")
        return HealthReport()


async def ask_members(
    engine: Consensus, node_id: str, own: Callable[[], Awaitable[Status]], query_health: AskHealth
) -> dict[str, Status]:
    """Collect the statuses of all members, for `Store.statuses`.

    A member that is checking its files or connections is asked again, until `TIMEOUT_S` has passed. If a member's
    health report arrives but its status does not, this node gets a finding about that member.

    Each status gets `survey_start_s`: the earliest and latest time that its member's clock can have shown when this
    call began.
    """
    now = asyncio.get_running_loop().time
    started = now()
    deadline = started + TIMEOUT_S
    members = list(dict.fromkeys([node_id, *member_ids(engine)]))
    findings: list[Finding] = []

    async def ask_status(member: str) -> Status | None:
        """Fetch a member's status, again while its restart check runs; None if it never responds."""
        status = None
        with suppress(Unavailable):
            while True:
                sent = now()
                if member == node_id:
                    status = await own()
                else:
                    status = await _ask_status(engine, member, max(POLL_INTERVAL_S, deadline - now()))
                if "time_s" in status:  # the member read its clock somewhere between the request and the response
                    status["survey_start_s"] = [status["time_s"] - (each - started) for each in (now(), sent)]
                if status.get("restart_check") != "running" or now() + 2 * POLL_INTERVAL_S > deadline:
                    break
                await asyncio.sleep(POLL_INTERVAL_S)

        return status

    async def ask(member: str) -> Status | None:
        """Fetch a member's health report and status. If only the report arrives, add a finding."""
        began = now()
        report = await query_health(member, "")  # first, as a status may block a link that drops large packets
        is_prompt = report is not None and report.is_known and now() - began < PROMPT_S
        if report is None:
            relays = [each for each in members if each not in (node_id, member)]
            status, report = await asyncio.gather(ask_status(member), _query_relays(query_health, member, relays))
        elif report.impairment and report.impairment.reason == "no_entries":
            status = None  # it would probably block this connection, and with it the next report
        else:
            status = await ask_status(member)

        if status is None and report is not None and report.impairment is not None:
            findings.append(report.impairment.finding(f"{member} is impaired, as"))
        elif status is None and is_prompt and now() - began > TIMEOUT_S / 2:  # not a member that has just stopped
            findings.append(_large_packets(member))
        return status

    answers = await asyncio.gather(*map(ask, members))
    statuses = {member: status for member, status in zip(members, answers, strict=True) if status is not None}
    for finding in sorted(findings):
        statuses[node_id]["findings"].append(finding._asdict())
    return statuses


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
