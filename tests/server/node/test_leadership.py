"""Leadership moves to the member with the highest priority, once the cluster is calm."""

import asyncio
import json
import os
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from raftkv_core.errors import Unavailable
from raftkv_server.node.preferred_leader import PreferredLeader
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
        preferred = PreferredLeader(2, engine, clock, Mock(), transfer_file, now_s=1_000)
        task = asyncio.ensure_future(preferred.run(lambda: status("b")))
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
        pytest.param(lambda now: {"c": {"uptime_s": now % 25}}, [], id="members restart"),
        pytest.param(lambda _now: {"c": None}, [605], id="a member stays away"),
        pytest.param(lambda now: {"c": {"leader_held_s": 600 * (now < 7)}}, [605], id="an operator has chosen"),
    ],
)
def test_when_a_member_asks_to_lead(changes, tries, tmp_path):
    """The times are simulated."""
    assert tries_of(changes, tmp_path / "transferred") == tries


def test_an_operators_choice_outlasts_a_restart(tmp_path):
    """The operator may have asked the preferred member itself, so that no other member knows of the choice."""
    file = tmp_path / "transferred"
    PreferredLeader(2, Mock(), Mock(monotonic=lambda: 0), Mock(), file, now_s=1_000).hold()
    os.utime(file, (2_000, 2_000))  # the time of day was set back, which must not lengthen the wait
    assert tries_of(lambda _now: {}, file) == [600]
    os.utime(file, (0, 0))
    assert tries_of(lambda _now: {}, file)[0] == 35
