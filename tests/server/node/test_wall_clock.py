"""A wrong wall clock removes no token early, and shows in the members' statuses."""

import asyncio
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from raftkv_core import commands
from raftkv_core.interfaces.consensus import Member
from raftkv_server.node.health.peer_report import HealthReport
from raftkv_server.node.status_exchange import ask_members
from raftkv_server.node.writes import token_expiry
from raftkv_testing.simulation.virtual import run_virtual


@pytest.mark.parametrize(
    ("readings", "removed"),
    [
        pytest.param([(0, 0), (100, 100)], b"aaaa", id="gradual expiry"),
        pytest.param([(0, 0), (1, 9_000), (3_600, 12_599)], None, id="within an hour of a jump"),
        pytest.param([(0, 0), (1, 9_000), (3_601, 12_600)], b"aaaa", id="an hour after a jump"),
        pytest.param([(0, 0), (1, 9_000), (2, 2), (100, 100)], b"aaaa", id="gradual expiry after a correction"),
        pytest.param([(0, 0), (1, 9_000), (3_601, 99_000)], None, id="second jump"),
        pytest.param([(0, 150), (1, 151)], None, id="expired before the start"),
        pytest.param([(0, 150), (50, 200)], b"bbbb", id="gradual expiry behind a token that waits"),
    ],
)
def test_removal_of_expired_tokens_is_delayed_after_a_clock_jump_or_node_start(
    run, start_node, monkeypatch, readings, removed
):
    """Tokens expire at 100 and 200. Each reading is a monotonic and a wall-clock time."""
    proposals = Mock(in_flight=False)
    clock = SimpleNamespace(reading=readings[0])

    async def work():
        async with start_node() as node:
            for letter, expires_s in (b"a", 100), (b"b", 200):
                await node.parts.store.propose(commands.name_add("red", digest=letter * 32, expires_s=expires_s))
            monkeypatch.setattr(token_expiry, "InternalCommands", lambda _propose: proposals)
            expirer = token_expiry.TokenExpirer(
                node.parts.machine,
                Mock(),
                monotonic=lambda: clock.reading[0],
                now_s=lambda: clock.reading[1],
                audit=Mock(),
            )
            expirer.leads = True
            for reading in readings:
                clock.reading = reading
                expirer.poll()

    run(work())
    expected = [commands.name_remove("red", token_id=removed)] if removed else []
    assert [call.args[0] for call in proposals.send.call_args_list] == expected


def test_clock_offset_estimate_is_bounded_by_the_round_trip():
    """A member of an older release sends no time, and gets no bounds."""

    async def describe(member, _timeout_s):
        await asyncio.sleep(1.5)
        return b'{"time_s": 500}' if member == "b" else b"{}"

    engine = Mock(
        members=lambda: [Member(each, "host:1") for each in "abc"], observers=tuple, ask_description=describe
    )
    own = AsyncMock(return_value={"time_s": 100})
    statuses = run_virtual(ask_members(engine, "a", own, AsyncMock(return_value=HealthReport())))
    assert statuses["a"]["survey_start_s"] == pytest.approx([100, 100], abs=0.01)
    assert statuses["b"]["survey_start_s"] == pytest.approx([498.5, 500], abs=0.01)
    assert statuses["c"] == {}
