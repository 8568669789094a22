"""The node tells its workers when it has lost its leader, and tells an election from being cut off."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from raftkv_core.errors import Unavailable
from raftkv_core.values import LeaderState
from raftkv_server.reads import leader_loss
from raftkv_server.reads.leader_loss import LeaderTimer, Monitor
from tests.server.node.conftest import Run
from tests.support.waiting import until

PRESENT, ELECTION, CUT_OFF = LeaderState
LATER = None
"""In a list of roles: the timeout passes."""
LED = "follower", "node2"


@pytest.mark.parametrize(
    ("roles", "states"),
    [
        ([LED, ("candidate", None), ("leader", "node1"), LATER], [PRESENT, ELECTION, PRESENT]),
        ([LED, ("follower", None), ("candidate", None), LATER, LED], [PRESENT, ELECTION, CUT_OFF, PRESENT]),
        ([LED, ("candidate", None), LATER, ("follower", None), LATER], [PRESENT, ELECTION, CUT_OFF]),
        ([("starting", None), LATER, ("follower", None), LED], [PRESENT]),
        ([("follower", None), LATER], [CUT_OFF]),
        ([LED, ("starting", None), ("follower", None), LED], [PRESENT, PRESENT]),
        ([LED, ("starting", None), LATER], [PRESENT, CUT_OFF]),
        ([LED, ("stopped", None)], [PRESENT]),
    ],
    ids=["election", "cut", "lasting cut", "start", "start alone", "engine restarts", "engine hangs", "stop"],
)
def test_only_prolonged_leader_loss_marks_a_node_partitioned(
    roles: list[Any], states: list[LeaderState], monkeypatch: pytest.MonkeyPatch
) -> None:
    """A start or a stop is no election, because the cluster may well have a leader."""
    monkeypatch.setattr(leader_loss, "CUT_OFF_S", 0.0)
    published: list[LeaderState] = []

    async def work() -> None:
        timer = LeaderTimer(published.append)
        for role in roles:
            if role is LATER:
                await asyncio.sleep(0.001)
            else:
                timer.on_role(*role)
        assert published == states

    asyncio.run(work())


def test_losing_the_leader_fails_waiting_requests_in_the_node_and_its_workers(
    run: Run, connected: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An idle worker hears of the loss without asking, and of the next leader too."""
    monkeypatch.setattr(leader_loss, "CUT_OFF_S", 0.0)

    async def wait(monitor: Monitor) -> None:
        with pytest.raises(Unavailable, match="no leader"), monitor.guard():
            await asyncio.Event().wait()

    async def work() -> None:
        async with connected() as (node, store):
            machine = node.parts.node_machine
            role = machine.role
            waits = asyncio.gather(wait(store.leader_monitor()), wait(node.store.leader_monitor()))
            await asyncio.sleep(0)
            machine.on_role("follower", role[1], None)
            await waits
            machine.on_role(*role)
            await until(lambda: store.leader_monitor().state is PRESENT)

    run(work())
