"""A member's samples become a verdict, which reaches its log, its status, its workers and the other members."""

from math import inf
from unittest.mock import AsyncMock, Mock

import msgspec
import pytest

from raftkv_core.errors import Unavailable
from raftkv_core.interfaces.consensus import ConsensusStatus, Member
from raftkv_server.auth.write_checks import NoChecks
from raftkv_server.frontend import worker
from raftkv_server.node.corruption.peer_rpc import query_health
from raftkv_server.node.health.monitor import HealthMonitor
from raftkv_server.node.health.peer_report import HealthReport
from raftkv_server.node.health.sample_aggregation import FactCollector, Sample
from raftkv_server.node.health.verdict import Facts, judge
from raftkv_server.node.status_exchange import ask_members
from tests.support.waiting import until


def sample(role="follower", *, leader="a", term=1, commit=9, last=9, applied=None, figures=(), voters=3, **more):
    engine = ConsensusStatus(role, term, leader, commit, last, dict(figures))
    return Sample(engine, voters, commit if applied is None else applied, **more)


def fsyncs(count, seconds):
    return sample(figures={"log_syncs": count, "log_sync_seconds": seconds})


def verdicts(sample_at, polls=40, logger=None):
    """Return each change of the verdict, by the second of its poll."""
    changes, second = {}, 0
    monitor = HealthMonitor(lambda: sample_at(second), Mock(monotonic=lambda: second), logger or Mock())
    monitor.on_change = lambda reason: changes.update({second: reason})
    while second < polls:
        monitor.poll()
        second += 1
    return changes


CASES = {
    "engine without facts": (lambda _: sample("leader"), {}),
    "fast disk": (lambda t: fsyncs(100 * t, t), {}),
    "slow disk after a fast past": (lambda t: fsyncs(10**6 + 2 * t, 100 + t), {3: "slow_disk"}),
    "rare writes to a slow disk": (lambda t: fsyncs(t // 5, t // 5), {15: "slow_disk"}),
    "one slow fsync": (lambda t: fsyncs(t, t / 100 + (t > 5)), {}),
    "one fsync that three polls see": (
        lambda t: fsyncs(1, 1.2) if t > 1 else sample(figures={"waiting_s": t + 0.15}),
        {},
    ),
    "fsync that still runs": (lambda t: sample(figures={"waiting_s": t}), {3: "slow_disk"}),
    "disk recovers": (lambda t: fsyncs(t, t / 100 + min(t, 5)), {3: "slow_disk", 8: ""}),
    "slow disk becomes idle": (lambda t: fsyncs(min(t, 3), min(t, 3)), {3: "slow_disk", 31: ""}),
    "sidecar restarts": (lambda t: fsyncs(100 * (t % 2), t % 2), {}),
    "commits stall": (lambda t: sample("leader", last=10 + t), {4: "cannot_commit"}),
    "overloaded leader": (lambda t: sample("leader", commit=t // 3, last=1_000 * t), {}),
    "leader applies a large entry": (lambda _: sample("leader", last=10, applied=8), {}),
    "leader waits for its disk": (lambda t: sample("leader", last=10, figures={"waiting_s": t}), {3: "slow_disk"}),
    "firewalled leader": (lambda _: sample("leader", figures={"peer_probes": 7}), {4: "unreachable"}),
    "probed leader": (lambda t: sample("leader", figures={"peer_probes": t // 2}), {}),
    "only voter": (lambda _: sample("leader", voters=1, figures={"peer_probes": 0}), {}),
    "entries do not arrive": (lambda _: sample(leader_commit_index=10), {4: "no_entries"}),
    "large entry arrives": (lambda t: sample(leader_commit_index=10, figures={"bulk_bytes_received": t}), {}),
    "snapshot arrives": (lambda _: sample(leader_commit_index=10, is_installing=True), {}),
    "barriers fail": (lambda t: sample(last=9 + t, barrier_wait_s=t), {6: "no_read_barrier"}),
    "no leader": (lambda t: sample(leader=None, barrier_wait_s=t, behind_s=t, is_leaderless=t > 3), {}),
    "flapping link": (lambda t: sample(leader=None if t % 5 else "a", barrier_wait_s=t), {6: "no_entries"}),
    "applies late": (lambda t: sample(applied=1, behind_s=t), {8: "lagging"}),
    "resumed after a suspension": (lambda t: sample(behind_s=600 * (t == 5), barrier_wait_s=600 * (t == 5)), {}),
    "hung storage": (lambda _: sample(hung_storage="it hangs"), {0: "hung_storage"}),
}


@pytest.mark.parametrize(("sample_at", "changes"), CASES.values(), ids=CASES)
def test_impairment_detection_reports_each_fault_and_ignores_normal_load(sample_at, changes):
    """Each fault is named within seconds, and ordinary load or an election impairs no member."""
    assert verdicts(sample_at) == changes


PROGRESS = {
    "idle": (lambda _: sample(), 0),
    "snapshot arrives": (lambda t: sample(is_installing=True, snapshot_left_bytes=100 - t), 0),
    "snapshot is being installed": (lambda _: sample(is_installing=True, snapshot_left_bytes=0), 0),
    "snapshot stalls": (lambda _: sample(is_installing=True, snapshot_left_bytes=100), 5),
    "snapshot is refused": (lambda t: sample(refuses_snapshot=True, figures={"bulk_bytes_received": t}), inf),
    "space was added": (lambda t: sample(is_installing=True, refuses_snapshot=t < 4, snapshot_left_bytes=9 - t), 0),
    "backlog is applied": (lambda t: sample(applied=t), 0),
    "storage hangs": (lambda _: sample(applied=1), 5),
    "fsync hangs": (lambda t: sample(figures={"waiting_s": 2 + t}), 5),
}


@pytest.mark.parametrize(("sample_at", "stuck_s"), PROGRESS.values(), ids=PROGRESS)
def test_busy_member_without_progress_is_reported_as_stuck(sample_at, stuck_s):
    """Only work that does not advance counts."""
    collector = FactCollector()
    for second in range(5):
        collector.add(sample_at(second))
    assert collector.stuck_s == stuck_s


def test_flapping_impairment_is_logged_once_a_minute():
    """Each warning is followed by one line about the recovery."""
    logger = Mock()
    verdicts(lambda t: sample(hung_storage="it hangs" * (t % 2)), 120, logger)
    assert (logger.warning.call_count, logger.info.call_count) == (2, 2)


def test_member_that_receives_no_entries_is_reported_as_impaired_but_ready(run, start_node, layout, monkeypatch):
    """Workers learn the verdict and its end. The status and the report for other members name it."""
    impairment = judge(Facts(no_entries_s=5))

    async def scenario():
        async with start_node() as node:
            store = worker.SocketStore(worker.resolved_config(layout.resolved_file), layout, NoChecks)
            await store.start()
            monitor = store.leader_monitor()
            with monkeypatch.context() as patched:
                patched.setattr("raftkv_server.node.health.monitor.judge", lambda _facts: impairment)
                await until(lambda: monitor.impairment == "no_entries")
                status = await store.status()
                with pytest.raises(Unavailable, match="receives no entries"):
                    monitor.raise_if_cut_off()
                assert (status["ready"], status["impaired"], status["impairment"]) == (
                    True,
                    True,
                    impairment._asdict(),
                )
                assert "impaired" in [finding["check"] for finding in status["findings"]]
                peer = Mock(ask_member=lambda _id, request, _s: node.parts.damage.member_service.answer(request))
                report = await query_health(peer, "node1", 1)
                assert (report.impairment, report.can_lead) == (impairment, False)
                assert len(msgspec.msgpack.encode(report)) < 500
            node.parts.reads.health.poll()
            await store.status()
            monitor.raise_if_cut_off()
            await store.close()

    run(scenario())


def test_health_is_unknown_for_a_member_whose_release_has_no_health_reports(run):
    """Release 0.1.7 refuses the request for a report."""
    engine = Mock(ask_member=AsyncMock(return_value=msgspec.msgpack.encode([b"", "Invalid value 'health'"])))
    assert not run(query_health(engine, "b", 1)).is_known


def test_impaired_member_is_reported_even_if_its_status_request_times_out(run):
    """The asked node names the member and the cause from its small report."""
    engine = Mock(members=lambda: [Member("b", "b:1")], observers=tuple)
    engine.ask_description = AsyncMock(side_effect=Unavailable("timeout"))
    report = HealthReport(is_known=True, impairment=judge(Facts(commit_stalled_s=5)))
    statuses = run(ask_members(engine, "a", AsyncMock(return_value={"findings": []}), AsyncMock(return_value=report)))
    (finding,) = statuses["a"]["findings"]
    assert finding["severity"] == "critical"
    assert finding["summary"].startswith("b is impaired, as writes cannot commit")


def test_health_is_reported_as_unknown_if_collecting_the_status_raises(run, start_node, monkeypatch):
    """An engine stops the node for an exception, so one run of `doctor` could stop all members."""

    async def scenario():
        async with start_node() as node:
            peer = Mock(ask_member=lambda _id, request, _s: node.parts.damage.member_service.answer(request))
            with monkeypatch.context() as patched:
                patched.setattr(node.parts.status, "findings", Mock(side_effect=OSError("too many open files")))
                assert await query_health(peer, "node1", 1) == HealthReport()

    run(scenario())
