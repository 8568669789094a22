"""Runs a test on three whole nodes, in simulated time and without random faults."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from raftkv_testing.simulation.virtual import run_virtual
from tests.simulation.node import Host
from tests.simulation.world import World

SETTLE_S = 4.0
"""Simulated time for an election, and for marks to be sent and saved."""


def on_three(scene: Callable[[Host, Host, Host], Awaitable[None]]) -> Callable[[], None]:
    """Run a test with the leader and the two followers of a new cluster."""

    async def run() -> None:
        world = World(1, 0, {"founders": 3, "unreliable": 0.0})
        try:
            await start(*world.hosts.values())
            await scene(*sorted(world.hosts.values(), key=lambda host: host.node_id != leader_at(host)))
        finally:
            world.end()

    def test() -> None:
        run_virtual(run())

    test.__name__, test.__doc__ = scene.__name__, scene.__doc__
    return test


async def start(*hosts: Host) -> None:
    for host in hosts:
        host.start()
    await asyncio.sleep(SETTLE_S)


def leader_at(host: Host) -> str | None:
    return host.parts.engine.status().leader
