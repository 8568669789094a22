"""Whom one real member votes for, and when it campaigns; the test plays the others."""

from __future__ import annotations

import asyncio

from raftkv_consensus_pysyncobj.membership import encode_members
from raftkv_consensus_pysyncobj.messages import Beat, Newer, PreVote, PreVoted, Takeover, Vote, VoteRequest

from plugins.consensus_pysyncobj.tests.rig import ELECTION_S, Rig, entry, on_rig, on_virtual
from raftkv_core.interfaces.consensus import Entry, EntryKind, Position


@on_rig
async def test_only_a_candidate_with_a_current_log_gets_a_vote(rig: Rig) -> None:
    """The last term decides, then the last index. An equal log is enough, or an idle cluster elects no leader."""
    await rig.follow(entry(2, 5), entry(3, 5))
    await asyncio.sleep(ELECTION_S)
    candidates = [((2, 5), False), ((9, 4), False), ((3, 5), True), ((2, 6), True)]
    for term, (last, is_current) in enumerate(candidates, 7):
        responses = await rig.hear("node3", PreVote(term, *last), VoteRequest(term, *last, False))
        assert (PreVoted(term) in responses, Vote(term) in responses) == (is_current, is_current)


@on_rig
async def test_vote_for_the_same_candidate_in_a_later_term_is_recorded(rig: Rig) -> None:
    """It is no repetition of the earlier vote: a rival in the later term gets none."""
    await asyncio.sleep(ELECTION_S)
    for term in (6, 7):
        assert Vote(term) in await rig.hear("node3", VoteRequest(term, 9, 5, False))
    assert Vote(7) not in await rig.hear("node2", VoteRequest(7, 9, 5, False))


@on_rig
async def test_member_votes_for_one_candidate_in_a_term(rig: Rig) -> None:
    """The order of the candidates' ids does not matter."""
    await asyncio.sleep(ELECTION_S)
    for term, first, second in [(6, "node2", "node3"), (7, "node3", "node2")]:
        assert Vote(term) in await rig.hear(first, VoteRequest(term, 9, 5, False))
        assert Vote(term) not in await rig.hear(second, VoteRequest(term, 9, 5, False))


@on_rig
async def test_candidate_of_an_outdated_term_learns_the_current_one(rig: Rig) -> None:
    """A pre-vote is for the next term, so one for the current term is outdated too."""
    await rig.follow()
    await asyncio.sleep(ELECTION_S)
    assert Newer(5) in await rig.hear("node3", VoteRequest(4, 9, 4, False))
    assert Newer(5) in await rig.hear("node3", PreVote(5, 9, 4))


@on_rig
async def test_leader_refuses_votes(rig: Rig) -> None:
    """Its own vote could elect a rival while it still serves lease reads."""
    term = await rig.lead()
    await rig.hear("node3", PreVote(term + 1, 9, term), VoteRequest(term + 1, 9, term, False))
    assert not rig.to("node3", PreVoted)
    assert (rig.engine.raft.leads, rig.engine.raft.term) == (True, term)


@on_rig
async def test_late_notice_of_its_own_term_does_not_depose_a_leader(rig: Rig) -> None:
    """A peer may respond to an outdated pre-vote request after the election."""
    term = await rig.lead()
    await rig.hear("node3", Newer(term))
    assert rig.engine.raft.leads


@on_rig
async def test_prevotes_count_only_from_members_and_for_the_next_term(rig: Rig) -> None:
    """Otherwise a member without a majority would raise its term, and depose the leader when it reconnects."""
    await asyncio.sleep(ELECTION_S)
    term = rig.engine.raft.term
    await rig.hear("node9", PreVoted(term + 1))
    await rig.hear("node2", PreVoted(term), PreVoted(term + 2))
    assert rig.engine.raft.term == term


@on_rig
async def test_late_prevote_starts_no_election_once_the_leader_is_back(rig: Rig) -> None:
    """The member has just confirmed that leader's lease."""
    await rig.follow()
    await asyncio.sleep(ELECTION_S)
    await rig.follow()
    await rig.hear("node3", PreVoted(6))
    assert rig.engine.raft.term == 5


@on_virtual
async def test_single_member_leads_only_after_its_term_is_synced(rig: Rig) -> None:
    """After a crash, it would otherwise lead twice in one term."""
    del rig.members[1:]
    await rig.engine.bootstrap(rig.members, Position(0, 0))
    await rig.engine.start(rig.machine)
    await asyncio.sleep(ELECTION_S)
    rig.engine.raft.election.resign()
    rig.node.executor.stalled = True
    rig.engine.replicator.request_prevotes()
    assert not rig.engine.raft.leads

    rig.node.executor.stalled = False
    await asyncio.sleep(0.05)
    assert rig.engine.raft.leads


@on_rig
async def test_member_that_refuses_to_lead_does_not_campaign(rig: Rig) -> None:
    """Neither an election timeout nor a leadership transfer makes it a candidate."""
    await rig.follow()
    rig.engine.replicator.may_lead = False
    assert await rig.hear("node2", Takeover(5), wait_s=ELECTION_S) == []


@on_rig
async def test_member_declines_leadership_while_it_installs_a_snapshot(rig: Rig) -> None:
    """The snapshot would replace the log that it leads with."""
    await rig.follow()
    rig.engine.replicator.installing_snapshot = True
    assert await rig.hear("node2", Takeover(5)) == []


@on_rig
async def test_removed_member_declines_leadership(rig: Rig) -> None:
    """It would count its own vote."""
    others = encode_members({each.node_id: each.address for each in rig.members[1:]})
    await rig.follow(Entry(2, 5, EntryKind.CONFIG, others))
    assert await rig.hear("node2", Takeover(5), wait_s=ELECTION_S) == []


@on_rig
async def test_leader_that_steps_down_keeps_its_vote_in_that_term(rig: Rig) -> None:
    """A second vote could elect a second leader for the term."""
    term = await rig.lead()
    await rig.engine.step_down(0.0)
    assert Vote(term) not in await rig.hear("node3", VoteRequest(term, 9, term, False))


@on_rig
async def test_election_after_a_timeout_does_not_claim_to_be_a_transfer(rig: Rig) -> None:
    """Members would vote in a transfer although their leader's read lease is still valid."""
    await asyncio.sleep(ELECTION_S)
    await rig.hear("node2", PreVoted(rig.engine.raft.term + 1))
    assert [request.takeover for request in rig.to("node3", VoteRequest)] == [False]


@on_rig
async def test_follower_cannot_request_a_leadership_transfer(rig: Rig) -> None:
    """Only the leader can give up its read lease."""
    await rig.hear("node3", Beat(5, 1))
    assert await rig.hear("node2", Takeover(5)) == []


@on_rig
async def test_leader_that_steps_down_abstains_for_the_requested_time(rig: Rig) -> None:
    """Otherwise it would win the next election, however slow its disk is."""
    await rig.lead()
    await rig.engine.step_down(3.0)
    assert await rig.hear("node2", wait_s=3.0) == []
    await asyncio.sleep(2 * ELECTION_S)
    assert rig.to("node2", PreVote)
