"""Which rounds a majority has answered, and how long that gives a lease."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest
from raftkv_consensus_pysyncobj.follower_progress import Follower
from raftkv_consensus_pysyncobj.heartbeat_rounds import Rounds
from raftkv_consensus_pysyncobj.messages import Ack, Answer, PreVoted, ReadIndex, Vote
from raftkv_consensus_pysyncobj.plugin import PySyncObjSettings
from raftkv_consensus_pysyncobj.replication import ROUNDS_PER_SECOND

from plugins.consensus_pysyncobj.tests.rig import ELECTION_S, Reached, Rig, on_rig, on_virtual
from raftkv_core.errors import Unavailable
from raftkv_core.interfaces.consensus import Member

LEASE_S = 0.27
"""300 ms minus the clock drift of 10 %."""


def leader_of(others: int) -> Any:
    """A leader at 100 s, with one round that has just begun."""
    voters = [Follower(f"node{number}", 1, 0.0, connected=True) for number in range(2, 2 + others)]
    return SimpleNamespace(voters=voters, round=100 * ROUNDS_PER_SECOND, term=1)


def test_heartbeat_round_is_confirmed_by_a_majority_that_counts_the_leader() -> None:
    """One other member of two is enough, and two of four. A single member agrees to each round at once."""
    clock: Any = SimpleNamespace(boottime=lambda: 100.0)
    for others, agreed in ((0, True), (2, True), (4, False)):
        raft = leader_of(others)
        for voter in raft.voters[:1]:
            voter.acked_round = raft.round
        rounds = Rounds(raft, clock, PySyncObjSettings())
        assert (rounds.quorum_round() == raft.round) == agreed


@on_rig
async def test_acknowledgements_of_future_or_outdated_heartbeat_rounds_are_ignored(rig: Rig) -> None:
    """An older answer does not replace a newer one either."""
    term = await rig.lead()
    newest = rig.engine.raft.round
    await rig.hear("node2", Ack(term, newest + ROUNDS_PER_SECOND, False, 0), wait_s=0)
    assert rig.engine.rounds.quorum_round() == 0
    await rig.hear("node2", Ack(term, newest, False, 0), Ack(term, newest - 1, False, 0), wait_s=0)
    assert rig.engine.rounds.quorum_round() == newest


@on_rig
async def test_simultaneous_rounds_get_distinct_numbers(rig: Rig) -> None:
    """Each read waits for an answer to its own round, however quickly they follow each other."""
    await rig.lead()
    before = rig.engine.raft.round
    rig.engine.replicator.begin_round()
    rig.engine.replicator.begin_round()
    assert rig.engine.raft.round >= before + 2


def test_leader_lease_is_measured_from_when_the_heartbeat_was_sent() -> None:
    """It counts from the start of an answered round, however late the answer came. Giving it up holds for that
    term."""
    now = [100.0 + LEASE_S - 0.01]
    clock: Any = SimpleNamespace(boottime=lambda: now[0])
    raft = leader_of(2)
    rounds = Rounds(raft, clock, PySyncObjSettings())
    assert not rounds.has_lease()
    raft.voters[1].acked_round = raft.round
    assert rounds.has_lease()
    now[0] += 0.02
    assert not rounds.has_lease()
    raft.round = raft.voters[1].acked_round = int(now[0] * ROUNDS_PER_SECOND)
    assert rounds.has_lease()
    rounds.give_up_lease()
    assert not rounds.has_lease()
    raft.term += 1
    assert rounds.has_lease()


def test_more_clock_drift_shortens_the_lease() -> None:
    """Of the 300 ms before an election, `clock_drift_percent` is given up."""
    clock: Any = SimpleNamespace(boottime=lambda: 100.2)
    raft = leader_of(2)
    raft.voters[0].acked_round = raft.round
    assert Rounds(raft, clock, PySyncObjSettings(clock_drift_percent=33)).has_lease()
    assert not Rounds(raft, clock, PySyncObjSettings(clock_drift_percent=34)).has_lease()


@on_rig
async def test_read_index_request_from_a_voter_confirms_leadership(rig: Rig) -> None:
    """A request with the leader's term needs no heartbeat round. One with any other term does."""
    term = await rig.lead()
    last = rig.engine.log.last_index
    await rig.hear("node2", Ack(term, rig.engine.raft.round, True, last))
    for other_term in (0, term - 1, term + 1):
        await rig.hear("node2", ReadIndex(1, False, 1_000, other_term))
        assert rig.to("node2", Answer) == []
    await rig.hear("node2", ReadIndex(2, False, 1_000, term))
    assert rig.to("node2", Answer) == [Answer(2, last, 0, "", "")]


def test_leader_plus_one_voter_is_a_majority_only_in_clusters_of_up_to_three() -> None:
    """An observer never completes a quorum."""
    clock: Any = SimpleNamespace(boottime=lambda: 100.0)
    for others, is_majority in ((1, True), (2, True), (3, False), (4, False)):
        rounds = Rounds(leader_of(others), clock, PySyncObjSettings())
        assert rounds.is_majority_with("node2") == is_majority
        assert not rounds.is_majority_with("observer")


@on_rig
async def test_lease_read_needs_a_majority_once_the_lease_has_expired(rig: Rig) -> None:
    """The leader has not stepped down yet, but the others may already have elected its successor."""
    term = await rig.lead()
    last = rig.engine.log.last_index
    await rig.hear("node2", Ack(term, rig.engine.raft.round, True, last))
    assert await rig.engine.read_index("lease", 0.05) == last

    await asyncio.sleep(LEASE_S)
    assert rig.engine.raft.leads
    with pytest.raises(Unavailable, match="cannot reach a majority"):
        await rig.engine.read_index("lease", 0.05)


@on_rig
async def test_follower_serves_no_read_that_the_leader_has_refused(rig: Rig) -> None:
    """A refusal carries the index 0, at which the read would see stale data."""
    rig.engine.peers.links["node2"].close()
    rig.engine.peers.links["node2"] = Reached()  # type: ignore[assignment]
    await rig.follow()
    reading = asyncio.ensure_future(rig.engine.read_index("linearizable", 0.04))
    (request,) = await rig.hear("node2", wait_s=0.01)
    assert not request.lease, "a linearizable read must not rely on clocks"
    await rig.hear("node2", Answer(request.id, 0, 0, "no longer the leader", ""))
    with pytest.raises(Unavailable, match="no longer the leader"):
        await reading


@on_rig
async def test_new_leader_serves_no_read_before_its_first_commit(rig: Rig) -> None:
    """Until then, its commit index may lack writes that its predecessor has acknowledged."""
    term = await rig.lead()
    sent = await rig.hear("node2", ReadIndex(1, False, 10, term), wait_s=0.1)
    (answer,) = [each for each in sent if isinstance(each, Answer)]
    assert "has not committed an entry yet" in answer.refused


@on_virtual
async def test_read_of_a_follower_needs_a_heartbeat_round_among_five_members(rig: Rig) -> None:
    """The leader and that follower are no majority, so the other three may have a new leader."""
    rig.members += [Member("node4", "127.0.0.1:4"), Member("node5", "127.0.0.1:5")]
    await rig.start()
    await asyncio.sleep(ELECTION_S)
    term, first = rig.engine.raft.term + 1, rig.engine.log.last_index + 1
    for message in (PreVoted(term), Vote(term), Ack(term, 0, True, first)):
        await rig.hear("node2", message)
        await rig.hear("node3", message)

    await rig.hear("node2", ReadIndex(1, False, 1_000, term))
    assert rig.to("node2", Answer) == []
    confirmation = Ack(term, rig.engine.raft.round, False, 0)
    await rig.hear("node2", confirmation)
    await rig.hear("node3", confirmation)
    assert rig.to("node2", Answer) == [Answer(1, first, 0, "", "")]
