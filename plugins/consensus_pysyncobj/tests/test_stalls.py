"""A process that is suspended between any two of its steps."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

import pytest
from raftkv_consensus_pysyncobj.election import PySyncObjElection
from raftkv_consensus_pysyncobj.messages import Ack, Append
from raftkv_consensus_pysyncobj.plugin import PySyncObjSettings

from plugins.consensus_pysyncobj.tests.rig import Rig, entry, on_rig
from raftkv_core.interfaces.consensus import Entry
from raftkv_testing.simulation.context import Simulation
from raftkv_testing.simulation.virtual import run_virtual


@pytest.mark.parametrize("members", [[], ["node1"], ["node1", "node2", "node3"]])
def test_process_pause_during_a_tick_starts_no_election(members: list[str]) -> None:
    """The process may be suspended between any two reads of the clock. No member may become a candidate without
    pre-votes, least of all a node that knows no members, as it would elect itself."""

    async def work() -> None:
        node = Simulation(1).add_nodes(1)["node1"]
        life = node.begin(members=[], on_fatal=lambda _reason: None)
        clock = iter(range(0, 1 << 30, 10))
        due: list[int] = []
        election = PySyncObjElection(
            "node1",
            life.context.open_log(),
            PySyncObjSettings(),
            choice=life.context.random,
            monotonic=lambda: float(next(clock)),
        )
        election.set_members(members)
        for peer in ("node2", "node3"):
            election.set_connected(peer, True)
        election.on_timeout = lambda: due.append(1)
        for _ in range(20):
            election.tick()
        assert (election.role, election.term) == ("follower", 0)
        assert bool(due) == bool(members)
        node.end()

    run_virtual(work())


@on_rig
async def test_follower_with_a_busy_disk_still_responds_to_heartbeats(rig: Rig) -> None:
    """Otherwise a leader whose followers share a disk would step down. Entries are acknowledged once they are
    durable."""
    await rig.follow(entry(2, 5))
    rig.node.executor.stalled = True
    assert await rig.hear("node2", Append(5, 2, 2, 5, 2, [entry(3, 5)]), wait_s=0.3) == []
    assert await rig.hear("node2", Append(5, 3, 3, 5, 2, [])) == [Ack(5, 3, False, 0)]
    rig.node.executor.stalled = False
    assert await rig.hear("node2", wait_s=0.3) == [Ack(5, 3, True, 3)], "one for all that was synced at once"


@on_rig
async def test_log_replay_yields_to_the_event_loop(rig: Rig) -> None:
    """At most a few hundred entries are applied at once, however small they are. Otherwise nobody would hear the
    leader, and elections would repeat until the replay ends."""
    runs: list[int] = []
    apply = rig.machine.apply

    def noted(prev_index: int, entries: Sequence[Entry]) -> None:
        runs.append(len(entries))
        apply(prev_index, entries)

    rig.machine.apply = noted  # type: ignore[method-assign]
    last = 2_000
    await rig.follow(*(entry(index, 5) for index in range(2, last + 1)), commit=last)
    assert rig.machine.applied.index == last
    assert max(runs) <= 500


@on_rig
async def test_nothing_is_applied_after_a_stop(rig: Rig) -> None:
    """The log is closed then; entries that were waiting for room are replayed at the next start."""
    rig.machine.room = 0
    await rig.follow(entry(2, 5), entry(3, 5), commit=3)
    applied = rig.machine.applied
    assert applied.index < 3
    await rig.engine.stop(transfer=False, deadline_s=1.0)
    rig.machine.room = 1 << 30
    await asyncio.sleep(1.0)
    assert (rig.machine.applied, rig.faults) == (applied, [])
