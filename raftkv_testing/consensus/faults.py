"""The consensus contract, part six: random combinations of faults, reproducible by their seed."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

from raftkv_core.errors import Unavailable
from raftkv_core.interfaces.consensus import Level
from raftkv_testing.consensus.cluster import ClusterMember, ClusterUnderTest
from raftkv_testing.consensus.kit import ConsensusKit, needs, on_cluster

__all__ = ["FaultsContract"]

SECONDS: Final = 6.0
"""Simulated seconds with random faults."""


class FaultsContract(ConsensusKit):
    """Tests under random faults in a simulation that checks every entry, outcome, read and term."""

    @needs("simulatable")
    @on_cluster(seeds=3)
    async def test_random_faults_break_nothing(self, cluster: ClusterUnderTest) -> None:
        """Despite crashes, partitions, and slow or frozen nodes during writes and reads, nothing is lost."""
        await _inject_faults(self, cluster, SECONDS)

    @needs("simulatable")
    def test_the_same_seed_does_the_same(self) -> None:
        """The engine takes time, randomness, files, sockets and tasks only from its context, so seeds are
        reproducible."""

        async def work(cluster: ClusterUnderTest) -> None:
            await _inject_faults(self, cluster, 2.0)

        once, again = (self.run(work, seed=7).referee.trace for _ in range(2))
        for number, (one, other) in enumerate(zip(once, again, strict=False)):
            assert one == other, (
                f"two runs from the same seed differ at event {number}: {_short(one)} and {_short(other)}; an engine "
                "that claims `simulatable` takes time, randomness, files, sockets and tasks from its context only"
            )
        assert len(once) == len(again), f"two runs from the same seed had {len(once)} and {len(again)} events"


async def _inject_faults(kit: ConsensusKit, cluster: ClusterUnderTest, seconds: float) -> None:
    """Run four clients while random faults strike; then heal the cluster, and check what was applied."""
    deadline = asyncio.get_running_loop().time() + seconds
    levels = _claimed_read_levels(kit)
    clients = [asyncio.ensure_future(_run_client(cluster, levels, deadline)) for _ in range(4)]
    await _strike_at_random(cluster, deadline)

    # A read may wait until the faults have ended, so the clients are awaited only after that.
    _end_faults(cluster)
    await asyncio.gather(*clients)
    await cluster.restart()
    await cluster.leader()
    for member in cluster.members.values():
        await member.write_at_last()
    cluster.referee.check()


def _claimed_read_levels(kit: ConsensusKit) -> list[Level]:
    levels: list[Level] = []
    if "linearizable_reads" in kit.capabilities():
        levels.append("linearizable")
    if "lease_reads" in kit.capabilities():
        levels.append("lease")
    return levels


async def _run_client(cluster: ClusterUnderTest, levels: list[Level], deadline: float) -> None:
    """Send random reads and writes to random running members until `deadline`."""
    choice = cluster.simulation.random
    while asyncio.get_running_loop().time() < deadline:
        await asyncio.sleep(choice.uniform(0, 0.05))
        if not cluster.running:
            continue
        member = choice.choice(cluster.running)
        with suppress(Unavailable):
            if levels and choice.random() < 0.4:
                await member.read(choice.choice(levels), timeout_s=0.5)
            else:
                size = choice.choice((10, 10, 1_000))
                await member.submit(cluster.new_entry(member, size), timeout_s=0.5)


async def _strike_at_random(cluster: ClusterUnderTest, deadline: float) -> None:
    """Inflict random faults on random members until `deadline`, and restart some of those that are down."""
    choice = cluster.simulation.random
    faults = [*_NODE_FAULTS, *(_CLUSTER_FAULTS if len(cluster.members) > 1 else ())]
    while asyncio.get_running_loop().time() < deadline:
        await asyncio.sleep(choice.uniform(0.05, 0.6))
        fault = choice.choice(faults)
        fault(cluster, choice.choice(list(cluster.members.values())))
        for member in cluster.members.values():
            if not member.running and choice.random() < 0.6:
                await member.start()


def _end_faults(cluster: ClusterUnderTest) -> None:
    """Heal the network, cancel planned crashes, and let paused nodes and stalled disks continue."""
    cluster.network.heal()
    for member in cluster.members.values():
        member.node.disk.crash_at = None
        if member.running:
            member.node.clock.thaw()
            member.node.executor.stalled = False


def _power(_cluster: ClusterUnderTest, member: ClusterMember) -> None:
    if member.running:
        member.power_loss()


def _power_of_all(cluster: ClusterUnderTest, _member: ClusterMember) -> None:
    cluster.lose_power()


def _kill(_cluster: ClusterUnderTest, member: ClusterMember) -> None:
    if member.running:
        member.kill()


def _crash_soon(cluster: ClusterUnderTest, member: ClusterMember) -> None:
    member.node.disk.crash_at = member.node.disk.calls + cluster.simulation.random.randrange(12)


def _freeze(cluster: ClusterUnderTest, member: ClusterMember) -> None:
    """Pause the member for up to a second, as a stopped process or as a suspended machine."""
    clock = member.node.clock
    clock.freeze()
    suspended = cluster.simulation.random.random() < 0.5
    asyncio.get_running_loop().call_later(
        cluster.simulation.random.uniform(0.01, 1.0), lambda: clock.thaw(suspended=suspended)
    )


def _stall(cluster: ClusterUnderTest, member: ClusterMember) -> None:
    if member.running:
        executor = member.node.executor
        executor.stalled = True
        asyncio.get_running_loop().call_later(
            cluster.simulation.random.uniform(0.01, 0.8), lambda: setattr(executor, "stalled", False)
        )


def _store_and_trim(_cluster: ClusterUnderTest, member: ClusterMember) -> None:
    if member.running:
        member.machine.store()
        member.engine.trim(member.machine.durable.index)


def _fill(_cluster: ClusterUnderTest, member: ClusterMember) -> None:
    if member.running:
        machine = member.machine
        machine.room = 0
        asyncio.get_running_loop().call_later(0.1, lambda: setattr(machine, "room", 1 << 30))


def _isolate(cluster: ClusterUnderTest, member: ClusterMember) -> None:
    cluster.network.isolate(member.node_id)


def _cut(cluster: ClusterUnderTest, member: ClusterMember) -> None:
    cluster.network.cut(member.node_id, cluster.simulation.random.choice(cluster.others(member)).node_id)


def _heal(cluster: ClusterUnderTest, _member: ClusterMember) -> None:
    cluster.network.heal()


def _break(cluster: ClusterUnderTest, member: ClusterMember) -> None:
    cluster.network.break_connections(member.node_id, deliver=cluster.simulation.random.random() < 0.5)


def _slow(cluster: ClusterUnderTest, member: ClusterMember) -> None:
    for other in cluster.others(member):
        cluster.network.slow(member.node_id, other.node_id, (0.005, 0.05))


_Fault = Callable[[ClusterUnderTest, ClusterMember], None]
_NODE_FAULTS: Final[tuple[_Fault, ...]] = (_power, _kill, _crash_soon, _freeze, _stall, _store_and_trim, _fill)
_CLUSTER_FAULTS: Final[tuple[_Fault, ...]] = (_power_of_all, _isolate, _cut, _heal, _heal, _break, _slow)


def _short(event: tuple[Any, ...]) -> str:
    text = repr(event)
    return text if len(text) < 200 else f"{text[:200]}…"
