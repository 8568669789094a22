"""ReadIndex: request from the leader the index that a read must see, retrying if the leader changes.

The request has no side effects, so it is repeated until the deadline.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from raftkv_consensus_pysyncobj.messages import Answer, ReadIndex
from raftkv_consensus_pysyncobj.shared_state import RaftNode
from raftkv_core.errors import RequestError, Unavailable
from raftkv_core.interfaces.consensus import Level

__all__ = ["handle_read", "read_index"]

RETRY_INTERVAL_S: Final = 0.05
"""Backoff before retrying a refused request at the same leader. The election of a new leader cuts it short."""


async def read_index(engine: RaftNode, level: Level, deadline: float) -> int:
    """Get from the leader the log index that must be applied before a read is served (Raft's ReadIndex).

    Retries until the monotonic time `deadline`: after a short backoff, or as soon as the leader changes.
    """
    while True:
        leader = await engine.find_leader(deadline)
        term = engine.raft.term

        def leader_changed(leader: str = leader, term: int = term) -> bool:
            return engine.raft.term != term or engine.raft.election.leader != leader

        try:
            if leader == engine.me:
                return await _confirm_index(engine, level, deadline)
            return await _request_index(engine, leader, level, deadline, leader_changed)
        except Unavailable:
            await engine.until(leader_changed, min(deadline, engine.deadline(RETRY_INTERVAL_S)))
            if engine.context.clock.monotonic() >= deadline:
                raise


async def _request_index(
    engine: RaftNode, leader: str, level: Level, deadline: float, leader_changed: Callable[[], bool]
) -> int:
    """Ask the leader for a read index. Raises Unavailable."""
    left_ms = max(1, int((deadline - engine.context.clock.monotonic()) * 1_000))
    # The response travels on the leader's connection to this node, and is lost if that connection breaks.
    answer = await engine.call(
        leader,
        lambda number: ReadIndex(number, level == "lease", left_ms, engine.raft.term),
        deadline,
        give_up=leader_changed,
        resend_s=engine.settings.election_max_ms / 1_000,
    )
    if answer is None:
        raise Unavailable(f"the leader, {leader}, did not answer; retry")
    if answer.refused:
        raise Unavailable(f"{leader}: {answer.refused}; retry")
    return answer.index


async def _confirm_index(engine: RaftNode, level: Level, deadline: float, confirmed_by: str = "") -> int:
    """Confirm that this node still leads, and return its commit index as the read index. Raises Unavailable.

    `confirmed_by` is a peer known to have been in this leader's term after the read began, or "".
    """
    raft = engine.raft
    rounds = engine.rounds
    term = engine.raft.term
    if raft.commit < raft.term_start:
        # A new leader's commit index may be out of date until the first entry of its term is committed.
        await engine.until(lambda: not engine.leads_in(term) or raft.commit >= raft.term_start, deadline)
    if not engine.leads_in(term) or raft.commit < raft.term_start:
        raise Unavailable("the new leader has not committed an entry yet; retry")

    index = raft.commit
    if confirmed_by and rounds.is_majority_with(confirmed_by):
        return index
    if level == "lease" and rounds.has_lease():
        return index

    # Otherwise a majority must acknowledge a round of heartbeats that was sent after the read began.
    # The round begins at once, because waiting for the next event loop iteration would delay the read.
    engine.replicator.begin_read_round()
    read_round = raft.round
    await engine.until(lambda: not engine.leads_in(term) or rounds.quorum_round() >= read_round, deadline)
    if not engine.leads_in(term) or rounds.quorum_round() < read_round:
        raise Unavailable("the leader cannot reach a majority; retry")
    return index


async def handle_read(engine: RaftNode, peer: str, message: ReadIndex) -> None:
    """Respond to a follower's ReadIndex request with the confirmed commit index, or with the reason for a refusal."""
    index = 0
    refused = ""
    try:
        if not engine.leads:
            raise Unavailable(f"{engine.me} is no longer the leader")
        level: Level = "lease" if message.lease else "linearizable"
        # A request that carries the current term already counts as this peer's confirmation of the leader.
        confirmed_by = peer if message.term == engine.raft.term else ""
        deadline = engine.deadline(message.timeout_ms / 1_000)
        index = await _confirm_index(engine, level, deadline, confirmed_by)
    except RequestError as error:
        refused = str(error)

    engine.send(peer, Answer(message.id, index, term=0, refused=refused, code=""))
