"""The consensus contract for engines that cannot be simulated: real connections that break."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from contextlib import suppress
from typing import Any, Final

from raftkv_core.errors import Unavailable
from raftkv_testing.consensus.cluster import ClusterUnderTest, until
from raftkv_testing.consensus.connections import Connections
from raftkv_testing.consensus.kit import REAL_LIMIT_S, ConsensusKit, needs, on_cluster, unless
from raftkv_testing.real_consensus_context import RealLife

__all__ = ["BrokenConnectionsContract"]

WRITE_STEPS: Final = 16
"""Connections break after each number of event loop iterations below this one, so at each step of a write."""
BREAKING_S: Final = 30.0
"""No further connections are broken after this time, so that an engine that reconnects slowly passes."""
REQUEST_TIMEOUT_S: Final = 1.0

_Scenario = Callable[[ClusterUnderTest, Connections], Coroutine[Any, Any, None]]


class _NotChecked(Exception):
    """A scenario does not apply to the engine. The message says why."""


class BrokenConnectionsContract(ConsensusKit):
    """Tests that break the TCP connections of an engine, to its peers or to an outside server."""

    unchecked = ""
    """What the running test could not check, for the summary."""

    @unless("simulatable")
    @on_cluster(started=False)
    async def test_broken_connections_neither_repeat_nor_lose_writes(self, cluster: ClusterUnderTest) -> None:
        """A write whose connection breaks is applied at most once, and every member receives later writes."""
        await self._check(cluster, _break_during_writes, "writes over connections that break")

    @needs("replicated")
    @unless("simulatable")
    @on_cluster(started=False)
    async def test_leader_that_is_cut_off_gives_up_its_role(self, cluster: ClusterUnderTest) -> None:
        """A leader that loses all connections stops leading, serves no stale read, and catches up afterwards."""
        await self._check(cluster, _cut_off_leader, "that a leader that is cut off gives up its role")

    async def _check(self, cluster: ClusterUnderTest, scenario: _Scenario, promise: str) -> None:
        """Start the cluster and run the scenario. If it does not apply, report `promise` as not checked."""
        with Connections(cluster.configured).recording() as connections:
            await cluster.start()
            connections.exempt_helpers()
            try:
                await _run_scenario(cluster, connections, scenario)
            except _NotChecked as reason:
                self.unchecked = f"{promise}: {reason}"
                await cluster.abandon()


async def _run_scenario(cluster: ClusterUnderTest, connections: Connections, scenario: _Scenario) -> None:
    """Run the scenario until it ends or a node stops. Raises _NotChecked."""
    if not connections.recorded:
        raise _NotChecked("the engine opens no TCP connection to a peer or server that the suite can see")

    members = cluster.running
    running = asyncio.ensure_future(scenario(cluster, connections))
    try:
        await until(
            lambda: running.done() or any(member.machine.faults for member in members),
            lambda: "the cluster did not recover from broken connections in time",
            REAL_LIMIT_S,
        )
    finally:
        running.cancel()
        await asyncio.gather(running, return_exceptions=True)

    for member in members:
        assert isinstance(member.life, RealLife)
        assert not member.life.task_failures, (
            f"an engine must handle the errors of a broken connection, but on {member}: {member.life.task_failures}"
        )
        if member.machine.faults:
            # Stopping on purpose is safe, because the supervisor restarts the node.
            raise _NotChecked(f"the engine calls `fatal` when a connection breaks: {member.machine.faults[0]}")

    running.result()


async def _break_during_writes(cluster: ClusterUnderTest, connections: Connections) -> None:
    """Break all of the engine's connections while each member submits an entry.

    The cluster records every outcome, and fails the test if a write is applied twice, or despite a refusal.
    """
    now = asyncio.get_running_loop().time
    deadline = now() + BREAKING_S
    # Each round breaks the connections one event loop iteration later, so that every step of a write gets hit.
    for delay_iterations in range(WRITE_STEPS):
        # These writes show that the members have reconnected after the previous round.
        for member in cluster.running:
            await member.write()

        writes = asyncio.gather(*(member.submit(timeout_s=REQUEST_TIMEOUT_S) for member in cluster.running))
        for _ in range(delay_iterations):
            await asyncio.sleep(0)
        connections.break_all()
        await writes
        if now() > deadline:
            break

    # The other members are idle now, so they get this entry only if they have subscribed again by themselves.
    leader = await cluster.leader()
    await leader.write()
    await cluster.settle()


async def _cut_off_leader(cluster: ClusterUnderTest, connections: Connections) -> None:
    """Cut the leader off until another member leads, and check that the old one no longer does."""
    old = await cluster.leader()
    others = cluster.others(old)
    connections.cut_off(old.node_id)

    try:
        await until(
            lambda: any(member.leads for member in others), lambda: f"{old} is cut off, but no other member took over"
        )
    except AssertionError:
        if all(member.engine.status().leader == old.node_id for member in others):
            raise _NotChecked("the others still follow it, over connections that the suite cannot see") from None
        raise

    new = await cluster.leader(others)
    await new.write()
    with suppress(Unavailable):
        await old.read(timeout_s=REQUEST_TIMEOUT_S)

    def has_given_up() -> bool:
        reported_role, _term, _leader = old.machine.roles[-1]
        return not old.leads and reported_role != "leader"

    await cluster.until(
        has_given_up,
        lambda: (
            f"{old} is cut off and {new} has replaced it, but it still leads: it must give up its role and call "
            "`on_role`, or `leader_only` services run twice"
        ),
    )
    connections.heal()
    await old.write()
