"""A member whose peers are slow or dead, or lose single messages."""

import asyncio

import pytest
from raftkv_consensus_pysyncobj.messages import Ack, Answer, Append, Beat, PreVote, PreVoted, ReadIndex

from plugins.consensus_pysyncobj.tests.rig import Reached, entry, node3_answers, on_rig
from raftkv_core.errors import Unavailable


@on_rig
async def test_read_is_retried_when_its_response_is_lost(rig):
    """A follower repeats its request within a second, although the read may wait for twenty."""
    await rig.follow(entry(2, 5), commit=2)
    rig.engine.peers.drop("node2")
    rig.engine.peers.links["node2"] = Reached()
    read, requests = asyncio.ensure_future(rig.engine.read_index("linearizable", 20)), []
    for _ in range(10):
        await rig.hear("node2", Beat(5, 2), wait_s=0.1)
        requests += rig.to("node2", ReadIndex)
    _lost, second = requests
    await rig.hear("node2", Answer(second.id, 2, 0, "", ""))
    assert read.result() == 2


@on_rig
async def test_late_response_completes_a_read_that_was_sent_again(rig):
    """On a link that is only slow, the response to the first request still counts after three seconds."""
    await rig.follow(entry(2, 5), commit=2)
    rig.engine.peers.drop("node2")
    rig.engine.peers.links["node2"] = Reached()
    read, requests = asyncio.ensure_future(rig.engine.read_index("linearizable", 5)), []
    for _ in range(30):
        await rig.hear("node2", Beat(5, 2), wait_s=0.1)
        requests += rig.to("node2", ReadIndex)
    first, _second, _third = requests
    await rig.hear("node2", Answer(first.id, 2, 0, "", ""))
    assert read.result() == 2


@on_rig
async def test_leadership_transfer_to_a_dead_member_does_not_pause_writes(rig):
    """The leader accepts writes while it waits, even if the member had the whole log before it died."""
    term = await rig.lead()
    await rig.hear("node2", Ack(term, rig.engine.raft.round, True, rig.engine.log.last_index))
    transfer = asyncio.ensure_future(rig.engine.transfer_leadership("node2", 1))
    while not transfer.done():
        await node3_answers(rig, term, 0.1)
        assert rig.engine.place(entry(9, term).data) is not None
    with pytest.raises(Unavailable, match="unreachable or behind"):
        await transfer


@on_rig
async def test_linearizable_read_on_the_leader_does_not_wait_for_a_follower_fsync(rig):
    """A follower confirms the term without a durable entry; an acknowledgement of an earlier round does not count."""
    term = await rig.lead()
    await node3_answers(rig, term, 0.1)
    read = asyncio.ensure_future(rig.engine.read_index("linearizable", 5))
    await rig.hear("node2")
    (beat,) = rig.to("node2", Beat)
    await rig.hear("node2", Ack(term, beat.round - 1, False, 0))
    assert not read.done()
    await rig.hear("node2", Ack(term, beat.round, False, 0))
    assert read.result() == rig.engine.raft.commit


@on_rig
async def test_former_leader_grants_prevotes_and_later_requests_its_own(rig):
    """After stepping down, the member sends no heartbeat or pre-vote request for the given time."""
    term = await rig.lead()
    await rig.engine.step_down(5)
    assert await rig.hear("node2", PreVote(term + 1, 99, term), wait_s=5) == [PreVoted(term + 1)]
    await asyncio.sleep(2)
    assert rig.to("node2", PreVote)
    assert not rig.to("node2", Append)
