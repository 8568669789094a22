"""A fault of one link is blamed on the right member, and moves no leader that still serves best."""

import asyncio
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from raftkv_core import commands
from raftkv_core.config import NodeSettings
from raftkv_core.errors import Unavailable
from raftkv_core.interfaces.consensus import Member
from raftkv_server.node.corruption.peer_rpc import query_health
from raftkv_server.node.health.peer_report import HealthReport
from raftkv_server.node.health.verdict import Facts, judge
from raftkv_server.node.leadership_transfer import LeadershipTransfers
from raftkv_server.node.removal_detection import RemovalCheck
from raftkv_server.node.status_exchange import ask_members
from raftkv_server.reads.leader_loss import LeaderTimer
from raftkv_testing.simulation.clock import SimulatedClock
from raftkv_testing.simulation.virtual import run_virtual

BUSY = HealthReport(is_known=True, can_lead=True, fsyncs_s=(0.002,) * 3)
IDLE = HealthReport(is_known=True, idle_s=9)
STARVED = HealthReport(is_known=True, impairment=judge(Facts(no_entries_s=5)))


def first_move_s(directory, facts, reports_at, backup_s=0):
    """Return the simulated second in which the leader first gives up leadership; None if it stays for a minute."""
    moves = []

    async def scenario():
        clock = SimulatedClock()
        began = clock.monotonic()

        def second():
            return int(clock.monotonic() - began + 0.01)

        class Engine:
            def status(self):
                return SimpleNamespace(role="leader", term=1)

            async def step_down(self, *_arguments):
                moves.append(second())

            transfer_leadership = step_down

        async def ask():
            return dict(zip("bcde", reports_at(second()), strict=False))

        leadership = LeadershipTransfers(NodeSettings(), Engine(), clock, Mock(), directory / "transferred", now_s=0)
        health = Mock(impairment=judge(facts), reason=judge(facts).reason, collector=Mock(facts=facts))
        task = asyncio.ensure_future(leadership.leave_when_impaired(health, ask, lambda: second() < backup_s, Mock()))
        await asyncio.sleep(60)
        assert task.cancel()

    run_virtual(scenario())
    return min(moves, default=None)


STALLED, UNREACHABLE = Facts(commit_stalled_s=10), Facts(no_requests_s=10)
MOVES = {
    "saturated link loses most reports": (STALLED, lambda t: [None if t % 4 else BUSY] * 2, None),
    "snapshot crowds out an idle voter's reports": (
        STALLED,
        lambda t: [None, None, None if t % 4 else IDLE, BUSY],
        None,
    ),
    "needed voter stops making progress": (STALLED, lambda t: [None, None, IDLE, BUSY if t < 20 else IDLE], 20),
    "reports stop": (STALLED, lambda t: [BUSY if t < 10 else None] * 2, 14),
    "firewalled while a member is down": (UNREACHABLE, lambda _: [BUSY, None], None),
    "no connection works but those for heartbeats": (UNREACHABLE, lambda _: [None, None], 0),
}


@pytest.mark.parametrize(("facts", "reports_at", "second"), MOVES.values(), ids=MOVES)
def test_missing_health_reports_make_the_leader_step_down_only_when_necessary(facts, reports_at, second, tmp_path):
    """A missing report causes no step-down while the followers make progress, or could elect no other leader."""
    assert first_move_s(tmp_path, facts, reports_at) == second


def test_slow_disk_is_tolerated_just_after_a_backup(tmp_path):
    """When a backup ends, the newest fsyncs are still the slow ones."""
    assert first_move_s(tmp_path, Facts(fsyncs_s=(0.4,) * 3), lambda _: [BUSY, BUSY], backup_s=10) == 14


def test_follower_with_intermittent_leader_contact_is_not_considered_leaderless():
    """Behind a link that drops large packets, a follower hears its leader only for a moment after each reconnect."""

    async def scenario():
        timer = LeaderTimer(Mock())
        timer.set_starved(True)
        for _ in range(3):
            timer.on_role("follower", "a")
            timer.on_role("follower", None)
            await asyncio.sleep(2.5)
            assert not timer.is_leaderless()
        await asyncio.sleep(1)
        assert timer.is_leaderless()

    run_virtual(scenario())


@pytest.mark.parametrize(
    ("reports", "report_s", "failure_s", "checks"),
    [
        pytest.param({"": BUSY}, 0, 2, ["large_packets"], id="only the status is lost"),
        pytest.param({"": BUSY}, 0.8, 1.2, [], id="overloaded"),
        pytest.param({"": BUSY}, 0, 0, [], id="just stopped"),
        pytest.param({"": HealthReport()}, 0, 2, [], id="older release"),
        pytest.param({"c": STARVED}, 1, 1, ["impaired"], id="relayed impairment"),
        pytest.param({"c": BUSY}, 0, 2, [], id="relayed good health"),
        pytest.param({}, 1, 1, [], id="hung"),
    ],
)
def test_health_reports_are_used_to_diagnose_why_a_member_status_did_not_arrive(reports, report_s, failure_s, checks):
    """Member `a` gets no status from `b`. `reports` has the reports of `b`, by the member that relays them."""

    async def describe(member, _timeout_s):
        if member == "b":
            await asyncio.sleep(failure_s)
            raise Unavailable("no response")

    async def report(member, via):
        await asyncio.sleep(report_s)
        return reports.get(via) if member == "b" else BUSY

    engine = Mock(
        members=lambda: [Member(each, "host:1") for each in "abc"], observers=tuple, ask_description=describe
    )
    statuses = run_virtual(ask_members(engine, "a", AsyncMock(return_value={"findings": []}), report))
    assert [finding["check"] for finding in statuses["a"]["findings"]] == checks


def test_member_that_receives_no_entries_is_not_asked_for_its_status():
    """A status would block the last connection on which its reports arrive."""
    engine = Mock(members=lambda: [Member("b", "host:1")], observers=tuple)
    report = AsyncMock(side_effect=lambda member, _via: STARVED if member == "b" else HealthReport())
    statuses = run_virtual(ask_members(engine, "a", AsyncMock(return_value={"findings": []}), report))
    assert statuses["a"]["findings"][0]["summary"].startswith("b is impaired")
    engine.ask_description.assert_not_called()


@pytest.mark.parametrize("is_starved", [False, True])
def test_member_that_receives_no_entries_does_not_check_whether_it_was_removed(is_starved):
    """The statuses that it would request could block the connections on which it is asked for its report."""

    async def scenario():
        removal = RemovalCheck(NodeSettings(), Mock(), SimulatedClock())
        removal.check = AsyncMock()
        task = asyncio.ensure_future(removal.run(lambda: is_starved))
        await asyncio.sleep(10)
        assert task.cancel()
        assert removal.check.called != is_starved

    run_virtual(scenario())


def test_member_relays_another_members_health_report(run, start_node):
    """A relay returns the third member's report or an empty one, but never its own."""

    async def scenario():
        async with start_node() as node:
            service = node.parts.damage.member_service
            peer = Mock(ask_member=lambda _id, request, _s: service.answer(request))
            assert await query_health(peer, "stranger", 1, via="node1") == HealthReport()
            service.health_of = AsyncMock(side_effect={"b": STARVED}.get)
            assert await query_health(peer, "b", 1, via="node1") == STARVED
            assert await query_health(peer, "down", 1, via="node1") == HealthReport()

    run(scenario())


def test_health_report_can_be_requested_from_a_non_voting_observer(run, start_node, monkeypatch):
    """A member that has reported its formats is asked, although it has no vote."""

    async def scenario():
        async with start_node() as node:
            parts = node.parts
            with monkeypatch.context() as patched:
                patched.setattr(type(parts.engine), "ask_member", AsyncMock())
                patched.setattr("raftkv_server.node.assembly.consensus.query_health", AsyncMock(return_value=STARVED))
                patched.setitem(parts.machine.members, "observer", Mock(formats=[8]))
                assert await parts.consensus.query_health("observer") == STARVED
                assert parts.consensus.queryable_ids() == []

    run(scenario())


def test_slow_fsync_is_logged(run, start_node, logger, monkeypatch):
    """A node logs a write to its log with the duration, if it takes longer than the threshold."""
    monkeypatch.setattr(logger, "warning", warning := Mock())

    async def durations_logged(threshold_s):
        monkeypatch.setattr("raftkv_server.node.storage.sync_times.SLOW_SYNC_S", threshold_s)
        async with start_node() as node:
            await node.parts.proposer.propose(commands.put(b"key", b"value"), 60)
        return [call.kwargs["duration_s"] for call in warning.mock_calls if call.args == ("slow fsync of the log",)]

    assert not run(durations_logged(3_600))
    assert run(durations_logged(-1))
