"""A node that lacks committed entries is not ready, and reports how many it lacks."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest

from raftkv_core.errors import Unavailable
from raftkv_core.interfaces.consensus import Position
from raftkv_server.node.reads.catch_up_check import LagMonitor
from raftkv_testing.simulation.virtual import run_virtual


class Cluster:
    """The cluster as this node's engine reports it, and the node's own progress."""

    def __init__(self) -> None:
        self.committed: int | None = None
        self.leader: str | None = "a"
        self.paused_s = 0.0
        self.machine: Any = SimpleNamespace(applied=Position(0, 0))
        loop = asyncio.get_running_loop()
        clock: Any = SimpleNamespace(
            monotonic=loop.time, boottime=lambda: loop.time() + self.paused_s, sleep=asyncio.sleep
        )
        self.catching_up = LagMonitor(self.machine, self, clock, alone=False, timeout_s=5)  # type: ignore[arg-type]
        self.task = loop.create_task(self.catching_up.run())

    async def read_index(self, _level: str, _timeout_s: float) -> int:
        if self.committed is None:
            raise Unavailable("no leader")
        return self.committed

    def status(self) -> Any:
        """A follower hears of commits only as far as its own log goes."""
        return SimpleNamespace(commit_index=self.machine.applied.index, leader=self.leader)

    async def after(self, seconds: float, applied: int) -> tuple[str, int]:
        self.machine.applied = Position(applied, 1)
        await asyncio.sleep(seconds)
        return self.catching_up.reason(), self.catching_up.lag


def test_restarted_node_is_ready_only_after_catching_up() -> None:
    """Replaying its own log is not enough, nor is falling behind new writes. The same holds after an absence."""

    async def told() -> None:
        cluster = Cluster()
        assert await cluster.after(1.0, 120) == ("catching up", 0)
        cluster.committed = 900
        assert await cluster.after(0.1, 120) == ("catching up: 120 of 900", 780)
        assert await cluster.after(5.0, 440) == ("catching up: 440 of 900", 460)
        cluster.committed = 2_000
        assert await cluster.after(0.1, 900) == ("catching up: 900 of 2000", 1_100)
        assert await cluster.after(0.1, 2_000) == ("", 0)
        cluster.committed = 2_010  # new writes alone do not make it unready
        assert await cluster.after(0.9, 2_010) == ("", 0)
        cluster.committed = 5_000
        assert await cluster.after(2.0, 2_010) == ("", 2_990)  # a disk may be busy
        assert await cluster.after(3.0, 2_010) == ("catching up: 2010 of 5000", 2_990)
        cluster.task.cancel()

    run_virtual(told())


def test_node_is_not_ready_after_ten_seconds_without_a_read_barrier() -> None:
    """Shorter failures leave the node ready, and one successful barrier makes it ready again."""

    async def scenario() -> None:
        cluster = Cluster()
        cluster.committed = 1
        assert await cluster.after(0.5, 1) == ("", 0)
        cluster.committed = None
        assert await cluster.after(9.0, 1) == ("", 0)
        assert await cluster.after(2.0, 1) == ("the leader has confirmed no read for over 10 s", 0)
        cluster.committed = 1
        assert await cluster.after(0.1, 1) == ("", 0)
        cluster.task.cancel()

    run_virtual(scenario())


@pytest.mark.parametrize(
    ("absence", "is_catching_up"), [({}, False), ({"leader": None}, True), ({"paused_s": 60}, True)]
)
def test_node_without_a_read_index_is_catching_up_only_after_an_absence(absence: Any, is_catching_up: bool) -> None:
    """Without a pause or a lost leader, its failing reads have no such excuse."""

    async def scenario() -> None:
        cluster = Cluster()
        cluster.committed = 1
        await cluster.after(0.5, 1)
        cluster.committed = None
        vars(cluster).update(absence)
        await cluster.after(2.0, 1)
        cluster.leader = "a"
        await cluster.after(20.0, 1)
        assert cluster.catching_up.is_catching_up == is_catching_up
        cluster.committed = 1
        await cluster.after(0.1, 1)
        assert not cluster.catching_up.is_catching_up
        cluster.task.cancel()

    run_virtual(scenario())


def test_single_node_is_always_caught_up() -> None:
    """Solo has nobody to ask."""
    assert LagMonitor(None, None, None, alone=True, timeout_s=5).reason() == ""  # type: ignore[arg-type]


def test_stuck_read_index_does_not_stop_the_lag_monitor() -> None:
    """The node becomes ready although its first request never returns."""

    async def scenario() -> None:
        cluster = Cluster()
        cluster.read_index = lambda *_arguments: asyncio.sleep(3_600)
        assert await cluster.after(1.0, 120) == ("catching up", 0)
        del cluster.read_index
        cluster.committed = 120
        assert await cluster.after(5.0, 120) == ("", 0)
        cluster.task.cancel()

    run_virtual(scenario())
