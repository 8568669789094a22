"""Leadership moves away from an impaired member, and to the highest priority once the cluster is calm."""

import asyncio
import json
import os
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest
from msgspec.structs import replace

from raftkv_core.config import NodeSettings
from raftkv_core.errors import Unavailable
from raftkv_server.node.health.peer_report import HealthReport
from raftkv_server.node.health.verdict import Facts, judge
from raftkv_server.node.leadership_transfer import LeadershipTransfers, Move, choose_move
from raftkv_testing.simulation.clock import SimulatedClock
from raftkv_testing.simulation.virtual import run_virtual


def tries_of(changes, transfer_file):
    """Return when `b`, of priority 2, asks `a` in vain. `changes(now)` alters statuses; None: that member is away."""
    tries = []

    async def scenario():
        loop = asyncio.get_running_loop()
        began = loop.time()

        def status(member):
            if (changed := changes(loop.time() - began).get(member, {})) is None:
                raise Unavailable("away")
            usual = {"node_id": member, "leader": "a", "term": 1, "ready": True, "uptime_s": 9_999}
            return (
                usual
                | (
                    {"leader_priority": preferred._priority, "leader_held_s": preferred.held_s()}
                    if member == "b"
                    else {}
                )
                | changed
            )

        async def describe(member, _timeout_s):
            return json.dumps(status(member)).encode()

        async def transfer(_member, _timeout_s):
            tries.append(round(loop.time() - began))
            raise Unavailable("it declines")

        engine = SimpleNamespace(
            status=lambda: SimpleNamespace(role="follower", term=1),
            members=lambda: [SimpleNamespace(node_id=each) for each in "abc"],
            ask_description=describe,
            transfer_leadership=transfer,
        )
        clock = SimpleNamespace(monotonic=lambda: round(loop.time() - began), sleep=asyncio.sleep)
        preferred = LeadershipTransfers(
            NodeSettings(leader_priority=2), engine, clock, Mock(), transfer_file, now_s=1_000
        )
        task = asyncio.ensure_future(preferred.request_by_priority(lambda: status("b")))
        await asyncio.sleep(660)
        assert task.cancel()

    run_virtual(scenario())
    return tries


@pytest.mark.parametrize(
    ("changes", "tries"),
    [
        pytest.param(lambda _now: {}, [35, 100, 225, 470], id="backs off"),
        pytest.param(lambda _now: {"a": {"leader_priority": 2}}, [], id="the leader is as high"),
        pytest.param(lambda _now: {"c": {"leader_priority": 3}}, [], id="another is higher"),
        pytest.param(lambda _now: {"b": {"lag": 5_000}}, [], id="it is behind"),
        pytest.param(lambda _now: {"b": {"impaired": True}}, [], id="it is impaired"),
        pytest.param(lambda now: {"c": {"uptime_s": now % 25}}, [], id="members restart"),
        pytest.param(lambda _now: {"c": None}, [605], id="a member stays away"),
        pytest.param(lambda now: {"c": {"leader_held_s": 600 * (now < 7)}}, [605], id="an operator has chosen"),
    ],
)
def test_preferred_member_requests_leadership_when_eligible(changes, tries, tmp_path):
    """The times are simulated."""
    assert tries_of(changes, tmp_path / "transferred") == tries


def test_manual_leader_choice_survives_a_restart(tmp_path):
    """The operator may have asked the preferred member itself, so that no other member knows of the choice."""
    file = tmp_path / "transferred"
    leadership = LeadershipTransfers(
        NodeSettings(), AsyncMock(), Mock(monotonic=lambda: 0), Mock(), file, now_s=1_000
    )
    run_virtual(leadership.transfer_for_operator("a", 1))
    os.utime(file, (2_000, 2_000))  # the time of day was set back, which must not lengthen the wait
    assert tries_of(lambda _now: {}, file) == [600]
    os.utime(file, (0, 0))
    assert tries_of(lambda _now: {}, file)[0] == 35


def test_refused_manual_transfer_does_not_block_automatic_transfers(tmp_path):
    """An operator's transfer to a dead member changed nothing, so there is no choice to protect."""
    engine, file = Mock(transfer_leadership=AsyncMock(side_effect=Unavailable("down"))), tmp_path / "transferred"
    leadership = LeadershipTransfers(NodeSettings(), engine, Mock(monotonic=lambda: 0), Mock(), file, now_s=0)
    with pytest.raises(Unavailable):
        run_virtual(leadership.transfer_for_operator("a", 1))
    assert (leadership.held_s(), file.exists()) == (0, False)


FAST = HealthReport(is_known=True, can_lead=True, fsyncs_s=(0.002,) * 3, idle_s=5)
OLDER = HealthReport()
BUSY, UNFIT, HELD = replace(FAST, idle_s=0), replace(FAST, can_lead=False), replace(FAST, leader_held_s=9)
SLOW, STALLED, HUNG = Facts(fsyncs_s=(0.4,) * 3), Facts(commit_stalled_s=5), Facts(hung_storage="it hangs")
STEP_DOWN = Move(steps_down=True)
MOVES = {
    "slow disk": (SLOW, [FAST, FAST], Move("b")),
    "highest priority succeeds": (SLOW, [FAST, replace(FAST, leader_priority=1)], Move("c")),
    "too slow to transfer": (Facts(fsyncs_s=(2.5,) * 3), [FAST, FAST], Move("b", steps_down=True)),
    "disk has just recovered": (Facts(fsyncs_s=(0.4, 0.4, 0.4, 0.05)), [FAST, FAST], None),
    "others are not much faster": (SLOW, [replace(FAST, fsyncs_s=(0.09,))] * 2, None),
    "others report no fsync": (SLOW, [replace(FAST, fsyncs_s=())] * 2, None),
    "majority needs the slow disk": (SLOW, [FAST, None], None),
    "second member is impaired": (SLOW, [FAST, UNFIT], None),
    "two voters": (SLOW, [FAST], None),
    "three of five are fast": (SLOW, [None, FAST, FAST, FAST], Move("c")),
    "older member is no successor": (SLOW, [OLDER, FAST], Move("c")),
    "only older members": (SLOW, [OLDER, OLDER], None),
    "operator chose the slow leader": (SLOW, [FAST, HELD], None),
    "commits stall": (STALLED, [UNFIT, UNFIT], STEP_DOWN),
    "operator chose the stalled leader": (STALLED, [FAST, HELD], STEP_DOWN),
    "followers receive a large entry": (STALLED, [BUSY, BUSY], None),
    "one follower is down and one catches up": (Facts(commit_stalled_s=60), [None, BUSY], None),
    "two of five are down and one catches up": (Facts(commit_stalled_s=60), [None, None, FAST, BUSY], None),
    "needed voter is stuck": (Facts(commit_stalled_s=10), [None, None, FAST, replace(BUSY, stuck_s=30)], STEP_DOWN),
    "one follower is down and one is stuck": (Facts(commit_stalled_s=60), [None, replace(BUSY, stuck_s=60)], None),
    "needed older member may be catching up": (Facts(commit_stalled_s=60), [None, None, FAST, OLDER], None),
    "three of five are cut off and one is busy": (Facts(commit_stalled_s=10), [None, None, None, BUSY], STEP_DOWN),
    "two of five are cut off and none is busy": (Facts(commit_stalled_s=10), [None, None, FAST, FAST], STEP_DOWN),
    "majority does not need the busy voter": (Facts(commit_stalled_s=10), [None, FAST, FAST, BUSY], STEP_DOWN),
    "no reports yet": (STALLED, [None, None], None),
    "no reports for long": (Facts(commit_stalled_s=10), [None, None], STEP_DOWN),
    "firewalled port": (Facts(no_requests_s=5), [BUSY, BUSY], STEP_DOWN),
    "hung storage": (HUNG, [UNFIT, HELD], Move("c")),
    "hung storage among older members": (HUNG, [OLDER, OLDER], Move()),
    "hung storage among slow disks": (HUNG, [UNFIT, replace(UNFIT, impairment=judge(SLOW))], Move("c")),
    "all storages hang": (HUNG, [UNFIT, UNFIT], None),
    "single node": (HUNG, [], None),
}


@pytest.mark.parametrize(("facts", "others", "move"), MOVES.values(), ids=MOVES)
def test_impaired_leader_gives_up_leadership_only_if_a_majority_would_benefit(facts, others, move):
    """A leader moves only if a majority would be better off."""
    reports = dict(zip("bcde", others, strict=False))
    assert choose_move(judge(facts).reason, facts, reports, tolerates_slowness=False) == move


@pytest.mark.parametrize(
    ("facts", "is_enabled", "is_sending", "calls"),
    [
        pytest.param(SLOW, True, False, ["b"] * 4, id="transfers"),
        pytest.param(HUNG, True, True, ["b"] * 4, id="hung storage"),
        pytest.param(STALLED, True, True, ["step down"] * 4, id="steps down even during a backup"),
        pytest.param(SLOW, True, True, [], id="slow during a backup"),
        pytest.param(STALLED, False, False, [], id="turned off"),
    ],
)
def test_automatic_leadership_transfer_is_retried_with_backoff(facts, is_enabled, is_sending, calls, tmp_path):
    """A member that stays the leader tries four times in a minute: at once, and after 5, 10 and 20 s."""
    made, findings = [], []

    class Engine:
        def status(self):
            return SimpleNamespace(role="leader", term=1)

        async def step_down(self, _abstain_s):
            made.append("step down")

        async def transfer_leadership(self, member, _timeout_s):
            made.append(member)

    async def scenario():
        node = NodeSettings(auto_transfer=is_enabled)
        leadership = LeadershipTransfers(node, Engine(), SimulatedClock(), Mock(), tmp_path / "transferred", now_s=0)
        health = Mock(impairment=judge(facts), reason=judge(facts).reason, collector=Mock(facts=facts))
        ask = AsyncMock(return_value={"b": FAST, "c": FAST})
        task = asyncio.ensure_future(leadership.leave_when_impaired(health, ask, lambda: is_sending, findings.append))
        await asyncio.sleep(60)
        assert task.cancel() == is_enabled

    run_virtual(scenario())
    assert made == calls
    assert [finding.check for finding in findings] == ["stepped_down"] * calls.count("step down")
