"""How one real member handles each message that stock PySyncObj gets wrong; the test plays the two others.

The letters are those of README.md.
"""

from __future__ import annotations

import asyncio
import itertools
from typing import Any

import msgspec
import pytest
from raftkv_consensus_pysyncobj.membership import encode_members
from raftkv_consensus_pysyncobj.messages import (
    Ack,
    Append,
    Beat,
    Commit,
    Mark,
    Newer,
    PreVote,
    PreVoted,
    Takeover,
    Vote,
    VoteRequest,
)

from plugins.consensus_pysyncobj.tests.rig import (
    ELECTION_S,
    Reached,
    Rig,
    entry,
    node3_answers,
    on_rig,
    on_virtual,
)
from raftkv_core.errors import OutcomeUnknown, Unavailable
from raftkv_core.interfaces.consensus import Entry, EntryKind, Member, Position


@on_rig
async def test_heartbeat_without_a_log_position_commits_nothing(rig: Rig) -> None:
    """A leader that must send a stream says nothing about this log, so its heartbeat commits no entries."""
    await rig.follow(entry(2, 5))
    assert rig.engine.raft.commit == 1
    assert await rig.hear("node3", Beat(6, 3)) == [Ack(6, 3, False, 0)]
    assert rig.engine.raft.commit == 1


@on_rig
async def test_repeated_append_does_not_truncate_the_log(rig: Rig) -> None:
    """Defect C: repeated entries and older messages change nothing, and are acknowledged as far as they go."""
    await rig.follow(entry(2, 5), entry(3, 5), entry(4, 5), commit=4)
    assert await rig.hear("node2", Append(5, 2, 1, 1, 4, [entry(2, 5)])) == [Ack(5, 2, True, 2)]
    assert rig.engine.log.last == Position(4, 5)
    assert await rig.hear("node2", Append(5, 3, 1, 1, 4, [])) == [Ack(5, 3, True, 1)]
    assert rig.engine.log.last == Position(4, 5)


@on_rig
async def test_overlapping_append_adds_only_new_entries(rig: Rig) -> None:
    """Defect C: an overlapping message adds its new entries; different ones replace only uncommitted entries."""
    await rig.follow(entry(2, 5), entry(3, 5))
    assert Ack(5, 2, True, 4) in await rig.hear("node2", Append(5, 2, 1, 1, 1, [entry(n, 5) for n in (2, 3, 4)]))
    assert Ack(6, 3, True, 3) in await rig.hear("node3", Append(6, 3, 2, 5, 1, [entry(3, 6)]))
    assert rig.engine.log.last == Position(3, 6)


@on_rig
async def test_leader_at_an_unknown_address_cannot_overwrite_committed_entries(rig: Rig) -> None:
    """A leader that may be a copy stops no node, changes no committed entry, and leaves no marks to accuse others."""
    await rig.follow(entry(2, 5), entry(3, 5), commit=3)
    rig.engine.rollback.record_link("node3", "127.0.0.1:1", b"copy")
    await rig.hear("node3", Append(6, 2, 1, 1, 1, [entry(2, 6)], {"node2": Mark("directory", 9, 6, True)}))
    assert rig.engine.log.last == Position(3, 5)
    assert "node2" not in rig.engine.rollback.collect()
    await rig.hear("node3", Beat(await rig.lead(), 1))
    assert not rig.machine.faults


@on_rig
async def test_conflict_with_a_committed_entry_stops_the_node(rig: Rig) -> None:
    """If a leader's log contradicts committed entries, the node stops with an error instead of changing data."""
    await rig.follow(entry(2, 5), entry(3, 5), commit=3)
    await rig.hear("node3", Append(6, 2, 1, 1, 1, [entry(2, 6)]))
    assert "diverged" in rig.machine.faults[0]
    assert f"The witness is node3 at {rig.members[2].address}" in rig.machine.faults[0]
    assert rig.engine.log.last == Position(3, 5)


@on_rig
async def test_append_after_a_gap_is_rejected_with_the_next_index(rig: Rig) -> None:
    """Entries after a gap or after a different entry are refused, and the answer says from where to send."""
    await rig.follow(entry(2, 5))
    assert await rig.hear("node2", Append(5, 2, 7, 5, 1, [entry(8, 5)])) == [Ack(5, 2, False, 3)]
    assert await rig.hear("node3", Append(7, 3, 2, 6, 1, [entry(3, 7)])) == [Ack(7, 3, False, 2)]
    assert rig.engine.log.last == Position(2, 5)


@on_rig
async def test_follower_with_a_log_conflict_tells_the_leader_to_go_back_a_whole_term(rig: Rig) -> None:
    """Whole terms are skipped, not single entries, as each step takes a round trip."""
    await rig.follow(*(entry(index, 5) for index in range(2, 40)))
    assert await rig.hear("node3", Append(7, 2, 39, 6, 1, [])) == [Ack(7, 2, False, 2)]


@on_rig
async def test_acknowledgements_and_votes_wait_for_the_log_sync(rig: Rig) -> None:
    """Defect F: while the disk does not respond, no message that promises durability is sent."""
    await asyncio.sleep(ELECTION_S)
    rig.node.executor.stalled = True
    assert await rig.hear("node3", VoteRequest(8, 9, 7, False)) == []
    assert await rig.hear("node2", Append(8, 1, 1, 1, 1, [entry(2, 8)])) == []
    rig.node.executor.stalled = False
    await asyncio.sleep(0.05)
    assert rig.to("node2", Ack) == [Ack(8, 1, True, 2)]


@on_rig
async def test_leader_does_not_commit_before_its_own_sync(rig: Rig) -> None:
    """Defect F: an acknowledgement that is ahead of the leader's own disk counts once the disk has caught up."""
    term = await rig.lead()
    rig.node.executor.stalled = True
    position = rig.engine.append(EntryKind.COMMAND, entry(9, 9)[3])
    await rig.hear("node2", Ack(term, rig.engine.raft.round, True, position.index))
    assert rig.engine.raft.commit < position.index
    rig.node.executor.stalled = False
    await asyncio.sleep(0.05)
    assert rig.engine.raft.commit == position.index
    assert rig.machine.applied == position


@on_rig
async def test_new_leader_advances_the_commit_index_without_scanning_entries_of_old_terms(rig: Rig) -> None:
    """A long log must not delay the first commit, or the other members would start another election."""
    await rig.follow(*(entry(index, 5) for index in range(2, 2_000)))
    term = await rig.lead()
    raft, own = rig.engine.raft, rig.engine.log.last_index
    read, term_at = [], rig.engine.log.term_at

    def noted(index: int) -> int | None:
        read.append(index)
        return term_at(index)

    rig.engine.log.term_at = noted  # type: ignore[method-assign]
    await rig.hear("node2", Ack(term, raft.round, True, own - 1))
    assert raft.commit == 1, "a majority has all of the earlier terms, which commits nothing"
    await rig.hear("node2", Ack(term, raft.round, True, own))
    assert raft.commit == own
    assert min(read) > own - 10
    await asyncio.sleep(0.05)
    assert rig.machine.applied == Position(own, term)


@on_rig
async def test_acknowledgement_of_an_earlier_term_is_ignored(rig: Rig) -> None:
    """Defect G: a peer's log under an earlier leader says nothing about its log now."""
    term = await rig.lead()
    last = rig.engine.log.last_index
    await rig.hear("node2", Ack(term - 1, 1, True, last))
    assert rig.engine.raft.match("node2") == 0
    await rig.hear("node2", Ack(term, 1, True, last))
    assert rig.engine.raft.match("node2") == last


@on_virtual
async def test_repeated_vote_is_counted_once(rig: Rig) -> None:
    """Defect H: among five members, a candidate needs the votes of two others, however often one of them votes."""
    rig.members += [Member("node4", "127.0.0.1:4"), Member("node5", "127.0.0.1:5")]
    await rig.start()
    await asyncio.sleep(ELECTION_S)
    term = rig.engine.raft.term + 1
    await rig.hear("node2", PreVoted(term), PreVoted(term))
    assert not rig.to("node2", VoteRequest)
    await rig.hear("node3", PreVoted(term))
    await rig.hear("node2", Vote(term), Vote(term))
    assert rig.engine.raft.election.role == "candidate"
    await rig.hear("node3", Vote(term))
    assert rig.engine.raft.leads


@on_rig
async def test_votes_count_only_from_members_and_for_the_current_term(rig: Rig) -> None:
    """Defect H: votes from non-members and from other terms elect no leader."""
    await asyncio.sleep(ELECTION_S)
    term = rig.engine.raft.term + 1
    await rig.hear("node2", PreVoted(term))
    await rig.hear("node9", Vote(term), Vote(term))
    await rig.hear("node3", Vote(term - 1), Vote(term + 1))
    assert rig.engine.raft.election.role == "candidate"
    await rig.hear("node3", Vote(term))
    assert rig.engine.raft.leads


@on_rig
async def test_term_does_not_advance_without_a_prevote_majority(rig: Rig) -> None:
    """A member that nobody hears keeps asking for pre-votes, and its term stays the same."""
    term = rig.engine.raft.term
    await asyncio.sleep(5 * ELECTION_S)
    assert rig.engine.raft.term == term
    assert {message.term for message in rig.to("node2", PreVote)} == {term + 1}
    assert not rig.to("node2", VoteRequest)


@on_rig
async def test_follower_with_a_live_leader_refuses_votes(rig: Rig) -> None:
    """The exception is a member that the leader itself asked to stand."""
    await rig.follow(entry(2, 5))
    last = 2, 5
    assert await rig.hear("node3", PreVote(6, *last)) == []
    assert await rig.hear("node3", VoteRequest(6, *last, False)) == []
    assert await rig.hear("removed", VoteRequest(6, *last, True)) == []
    assert rig.engine.raft.term == 5
    assert await rig.hear("node3", VoteRequest(6, *last, True)) == [Vote(6)]


@on_rig
async def test_member_refuses_votes_for_one_election_timeout_after_a_restart(rig: Rig) -> None:
    """Before its restart, it may have confirmed a leader's lease."""
    assert await rig.hear("node3", VoteRequest(6, 9, 5, False)) == []
    await asyncio.sleep(ELECTION_S)
    assert await rig.hear("node3", VoteRequest(6, 9, 5, False)) == [Vote(6)]


@on_rig
async def test_repeated_vote_request_is_granted_again(rig: Rig) -> None:
    """The first answer may have been lost. Another candidate in that term still gets no vote."""
    await asyncio.sleep(ELECTION_S)
    for _ in range(2):
        assert await rig.hear("node3", VoteRequest(6, 9, 5, False)) == [Vote(6)]
    assert await rig.hear("node2", VoteRequest(6, 9, 5, False)) == []


@on_rig
async def test_leader_steps_down_on_a_newer_term(rig: Rig) -> None:
    """It steps down at once; otherwise a member with a newer term would ignore it for ever."""
    await rig.follow(entry(2, 5))
    assert await rig.hear("node3", Append(4, 9, 1, 1, 1, [])) == [Newer(5)]
    term = await rig.lead()
    await rig.hear("node2", Newer(term + 3))
    assert not rig.engine.raft.leads
    assert rig.engine.raft.term == term + 3


@on_rig
async def test_leadership_transfer_is_accepted_only_from_the_current_leader(rig: Rig) -> None:
    """The transfer request must also be for the current term."""
    await rig.follow(entry(2, 5))
    assert await rig.hear("node3", Takeover(5)) == []
    assert await rig.hear("node2", Takeover(4)) == []
    assert VoteRequest(6, 2, 5, True) in await rig.hear("node2", Takeover(5))


def tick_often(election: Any) -> None:
    """Tick with a clock that advances on each read, like a real one on a busy machine."""
    reads = itertools.count()
    election._monotonic = lambda: 1e6 + next(reads) / 1_000
    election.reset_timer()
    for _tick in range(5_000):
        election.tick()


@on_rig
async def test_election_timeout_that_expires_mid_tick_still_starts_with_a_prevote(rig: Rig) -> None:
    """A deadline that passes between our read of the clock and PySyncObj's must not start an election without
    pre-votes."""
    tick_often(rig.engine.raft.election)
    assert rig.to("node2", PreVote)
    assert not rig.to("node2", VoteRequest)
    assert rig.engine.raft.term == 1


@on_virtual
async def test_node_without_members_does_not_elect_itself_during_a_tick(rig: Rig) -> None:
    """A node that knows no members yet must not elect itself either, and begin its own history."""
    await rig.engine.start(rig.machine)
    tick_often(rig.engine.raft.election)
    assert (rig.engine.raft.election.role, rig.engine.raft.term) == ("follower", 0)


@on_virtual
async def test_a_write_without_a_leader_is_refused_at_its_timeout(rig: Rig) -> None:
    """The node waits only 20 ms longer, and then has to tell the client that the outcome is unknown."""
    await rig.engine.start(rig.machine)
    for timeout_s in (0.11, 0.12, 0.13, 0.14):
        with pytest.raises(Unavailable, match="cannot reach a leader"):
            await asyncio.wait_for(rig.engine.submit(entry(1, 1).data, timeout_s), timeout_s + 0.01)


@on_rig
async def test_read_waits_for_a_heartbeat_round_that_started_after_it(rig: Rig) -> None:
    """Responses to earlier rounds do not prove who leads now."""
    term = await rig.lead()
    await rig.hear("node2", Ack(term, rig.engine.raft.round, True, rig.engine.log.last_index))
    before = rig.engine.raft.round
    reading = asyncio.ensure_future(rig.engine.read_index("linearizable", 0.2))
    await rig.hear("node2", Ack(term, before, True, rig.engine.log.last_index))
    assert not reading.done()
    await rig.hear("node2", Ack(term, rig.engine.raft.round, True, rig.engine.log.last_index))
    assert await reading == rig.engine.raft.commit
    with pytest.raises(Unavailable, match="cannot reach a majority"):
        await rig.engine.read_index("linearizable", 0.1)


@on_rig
async def test_leader_with_a_stalled_disk_steps_down(rig: Rig) -> None:
    """It steps down after several election timeouts, as the others' disks may be just as slow. The others answer it
    throughout."""
    term = await rig.lead()
    await node3_answers(rig, term, 0.1)
    rig.node.executor.stalled = True
    rig.engine.append(EntryKind.COMMAND, entry(9, term)[3])
    await node3_answers(rig, term, 1.0)
    assert rig.engine.raft.leads
    await node3_answers(rig, term, 1.0)
    assert not rig.engine.raft.leads
    assert rig.lines[-1]["event"] == "leader is stepping down: Raft log blocked on disk I/O"
    rig.node.executor.stalled = False


@on_rig
async def test_request_keeps_waiting_for_a_leader_if_the_new_one_is_deposed_immediately(rig: Rig) -> None:
    """A message may unset the leader before the waiting task runs; then it waits again."""
    rig.engine.peers.links["node2"].close()
    rig.engine.peers.links["node2"] = Reached()  # type: ignore[assignment]
    looking = asyncio.ensure_future(rig.engine.find_leader(rig.engine.deadline(0.2)))
    await asyncio.sleep(0)
    rig.engine._received("node2", Append(5, 1, 1, 1, 1, []))
    rig.engine._received("node3", Newer(6))
    await asyncio.sleep(0.01)
    assert not looking.done()
    assert rig.engine.raft.election.leader is None
    rig.engine._received("node2", Append(6, 1, 1, 1, 1, []))
    assert await looking == "node2"


@on_rig
async def test_silent_connected_member_is_reported_unreachable(rig: Rig) -> None:
    """It is still connected, as the kernel keeps the connection of a suspended process open."""
    for peer in ("node2", "node3"):
        rig.engine.peers.links[peer].close()
        rig.engine.peers.links[peer] = Reached()  # type: ignore[assignment]

    def reached() -> list[str]:
        return [each.node_id for each in rig.engine.member_statuses() if each.reachable]

    term = await rig.lead()
    await node3_answers(rig, term, 1.0)
    assert reached() == ["node1", "node2", "node3"]
    await node3_answers(rig, term, 2.0)
    assert reached() == ["node1", "node3"]
    await rig.hear("node2", Ack(term, rig.engine.raft.round, False, 0))
    assert reached() == ["node1", "node2", "node3"]


@on_rig
async def test_exception_in_a_message_handler_stops_the_node(rig: Rig) -> None:
    """The node stops, as a half-finished change cannot be undone; replaying the log restores a correct state."""

    def broken(_node_id: str, _message: object) -> None:
        raise KeyError("a bug")

    rig.engine.raft.election._deliver = broken  # type: ignore[attr-defined]
    await rig.hear("node2", Beat(5, 1))
    assert rig.machine.faults == ["the consensus engine failed on a message from node2: KeyError('a bug')"]


@on_rig
async def test_exception_after_a_log_sync_stops_the_node(rig: Rig) -> None:
    """This covers both kinds of work after a sync: sending queued messages, and counting acknowledgements."""
    term = await rig.lead()

    def broken() -> None:
        raise KeyError("a bug")

    rig.engine.replicator.advance_commit = broken  # type: ignore[method-assign]
    rig.engine.append(EntryKind.COMMAND, entry(9, term)[3])
    await asyncio.sleep(0.02)
    assert rig.machine.faults == ["the consensus engine failed on a sync of the log: KeyError('a bug')"]
    rig.machine.faults.clear()
    rig.engine.replicator._once_synced(broken)
    await asyncio.sleep(0.02)
    assert rig.machine.faults == ["the consensus engine failed on a sync of the log: KeyError('a bug')"]


@on_rig
async def test_commit_index_is_limited_to_matched_entries(rig: Rig) -> None:
    """A commit index alone says nothing about this log. It counts only up to entries that this term's leader sent or
    compared."""
    await rig.follow(entry(2, 4), entry(3, 4), term=4)
    assert await rig.hear("node3", Append(5, 1, 2, 4, 1, [])) == [Ack(5, 1, True, 2)]
    assert await rig.hear("node3", Commit(5, 9)) == []
    assert rig.engine.raft.commit == 2
    assert await rig.hear("node3", Append(5, 2, 2, 4, 2, [entry(3, 5)])) == [Ack(5, 2, True, 3)]
    for peer, commit in (("node2", Commit(5, 3)), ("node3", Commit(4, 3)), ("node3", Commit(6, 3))):
        await rig.hear(peer, commit)
        assert rig.engine.raft.commit == 2
    await rig.hear("node3", Commit(5, 3))
    assert rig.engine.raft.commit == 3


@on_rig
async def test_append_commits_no_entry_beyond_its_own_end(rig: Rig) -> None:
    """The follower's later entries are an older leader's, and the new one has committed others in their place."""
    await rig.follow(entry(2, 4), entry(3, 4), entry(4, 4), term=4)
    assert await rig.hear("node3", Append(5, 1, 1, 1, 4, [entry(2, 4)])) == [Ack(5, 1, True, 2)]
    assert (rig.engine.raft.commit, rig.machine.applied.index, rig.engine.log.last_index) == (2, 2, 4)


@on_rig
async def test_followers_are_notified_of_a_commit_at_once(rig: Rig) -> None:
    """The leader tells them at once, without a round of appends and without an answer."""
    term = await rig.lead()
    position = rig.engine.append(EntryKind.COMMAND, entry(9, term)[3])
    await asyncio.sleep(0.02)
    sent = await rig.hear("node2", Ack(term, rig.engine.raft.round, True, position.index), wait_s=0.005)
    assert sent == [Commit(term, position.index)]
    assert rig.to("node3") == sent


@on_virtual
async def test_node_cleared_by_forget_witness_votes_only_after_reaching_all_members(rig: Rig) -> None:
    """After `forget_witness` clears a 0.1.5 refusal, the node votes once each member was reached or removed."""
    engine = rig.engine
    await engine.context.notes.save(msgspec.msgpack.encode({"marks": {}, "refusal": "lacks committed entry"}))
    await engine.bootstrap(rig.members, Position(0, 0))
    assert await engine.forget_witness(lambda _refusal: None) == ("lacks committed entry", "", "")
    await engine.start(rig.machine)
    engine.rollback.record_link("node2", rig.members[1].address, b"member")
    engine.rollback.record_link("node3", "127.0.0.1:1", b"copy")
    await rig.follow()
    assert await rig.hear("node2", Takeover(5), wait_s=ELECTION_S) == []
    assert await rig.hear("node2", PreVote(6, 9, 5), VoteRequest(6, 9, 5, takeover=True)) == []
    left = encode_members({each.node_id: each.address for each in rig.members[:2]})
    await rig.follow(Entry(2, 5, EntryKind.CONFIG, left))
    assert Vote(6) in await rig.hear("node2", VoteRequest(6, 9, 5, takeover=True))


@on_rig
async def test_new_leader_changes_no_membership_before_its_first_commit(rig: Rig) -> None:
    """A former leader's uncommitted change could otherwise form a second majority."""
    await rig.follow(entry(2, 5), commit=2)
    term = await rig.lead()
    no_op = rig.engine.log.last_index
    change = asyncio.ensure_future(rig.engine.remove_member("node3", 5))
    for peer in ("node2", "node3") * 3:
        await rig.hear(peer, Ack(term, rig.engine.raft.round, True, no_op - 1))
    assert rig.engine.log.last_index == no_op
    await rig.hear("node2", Ack(term, rig.engine.raft.round, True, no_op))
    assert rig.engine.membership.index == no_op + 1
    await rig.hear("node2", Ack(term, rig.engine.raft.round, True, no_op + 1))
    await change


@on_rig
async def test_commit_notice_of_a_new_leader_does_not_commit_entries_of_the_old_one(rig: Rig) -> None:
    """The new leader has sent only a heartbeat, and may have other entries at these indexes."""
    await rig.follow(entry(2, 4), entry(3, 4), term=4)
    await rig.hear("node3", Beat(5, 1), Commit(5, 3))
    assert rig.engine.raft.commit == 1


@on_rig
async def test_late_append_of_trimmed_entries_is_acknowledged(rig: Rig) -> None:
    """A trimmed entry cannot be compared, which is no sign of a diverged leader."""
    await rig.follow(entry(2, 5), entry(3, 5), commit=3)
    rig.engine.log.reset(Position(3, 5))
    late = Append(5, 2, 1, 1, 3, [entry(2, 5), entry(3, 5), entry(4, 5)])
    assert await rig.hear("node2", late) == [Ack(5, 2, True, 4)]


@on_rig
async def test_long_message_counts_as_a_heartbeat_only_if_the_leader_sends_it(rig: Rig) -> None:
    """The member would otherwise follow a peer that does not lead."""
    await rig.follow()
    await asyncio.sleep(0.2)
    assert rig.engine.replicator.substitute_heartbeat("node2") == Beat(5, 0)
    assert rig.engine.replicator.substitute_heartbeat("node3") is None


@on_rig
async def test_leader_appends_no_write_during_a_leadership_transfer(rig: Rig) -> None:
    """The successor would lack the entry, and so lose its election."""
    term = await rig.lead()
    last = rig.engine.log.last_index
    transfer = asyncio.ensure_future(rig.engine.transfer_leadership(None, 0.2))
    await rig.hear("node3", Ack(term, rig.engine.raft.round, True, last))
    assert rig.to("node3", Takeover)
    assert rig.engine.place(entry(9, term).data) is None

    with pytest.raises(OutcomeUnknown):
        await transfer
    assert rig.engine.place(entry(9, term).data) == Position(last + 1, term)


@on_rig
async def test_member_acknowledges_no_entries_while_it_installs_a_snapshot(rig: Rig) -> None:
    """The snapshot replaces the log, and with it those entries."""
    await rig.follow()
    rig.engine.replicator.installing_snapshot = True
    assert await rig.hear("node2", Append(5, 2, 1, 1, 1, [entry(2, 5)])) == [Ack(5, 2, False, 0)]


@on_rig
async def test_leader_follows_the_leader_of_a_later_term(rig: Rig) -> None:
    """Only two leaders in the same term are a fault."""
    term = await rig.lead()
    await rig.hear("node3", Beat(term + 1, 1))
    assert (rig.engine.raft.election.leader, rig.engine.raft.term) == ("node3", term + 1)


@on_rig
async def test_leader_takes_no_entries_from_a_second_leader_of_its_term(rig: Rig) -> None:
    """Such a peer may be a clone of a member, whose entries would have the same positions as other ones."""
    term = await rig.lead()
    last = rig.engine.log.last_index
    await rig.hear("node3", Append(term, 1, last, term, last, [entry(last + 1, term)]))
    assert rig.engine.log.last_index == last


@on_rig
async def test_commit_index_does_not_decrease_when_the_majority_changes(rig: Rig) -> None:
    """A read at a lower index would miss an acknowledged write."""
    term = await rig.lead()
    raft, first = rig.engine.raft, rig.engine.log.last_index
    written = rig.engine.append(EntryKind.COMMAND, entry(9, term).data)
    await rig.hear("node3", Ack(term, raft.round, True, first))
    await rig.hear("node2", Ack(term, raft.round, True, written.index))
    raft.set_members("node1", ["node1", "node3"])
    rig.engine.replicator.advance_commit()
    assert raft.commit == written.index
