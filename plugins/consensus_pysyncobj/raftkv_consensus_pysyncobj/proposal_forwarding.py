"""Forward entries from a follower to the leader.

A forward names the leader's term, and any other term refuses it. So the entry enters the log in that term or never,
however long the message travels. If the leader does not respond, nothing more is known, and the node works out
whether the entry was applied.
"""

from __future__ import annotations

from raftkv_consensus_pysyncobj.messages import Answer, Forward
from raftkv_consensus_pysyncobj.shared_state import RaftNode
from raftkv_core.commands import check_entry
from raftkv_core.errors import MachineFault, Unavailable
from raftkv_core.interfaces.consensus import EntryKind, Position

__all__ = ["forward", "handle_forward"]


async def forward(engine: RaftNode, leader: str, entry: bytes, deadline: float) -> Position:
    """Send a proposed entry from this follower to the leader, and return its position in the leader's log.

    The index is 0 if no response arrives. Raises Unavailable if the leader refuses. See `Consensus.submit`.
    """
    term = engine.raft.term
    answer = await engine.call(
        leader, lambda number: Forward(number, term, entry), deadline, give_up=lambda: engine.raft.term != term
    )
    if answer is None:
        return Position(0, term)
    if answer.refused:
        raise Unavailable(f"{leader}: {answer.refused}; retry")
    return Position(answer.index, answer.term)


def handle_forward(engine: RaftNode, peer: str, message: Forward) -> None:
    """Handle an entry forwarded by a peer that believes this node is the leader."""
    refused = ""
    position = Position(0, 0)
    try:
        check_entry(message.data)
    except MachineFault as error:
        refused = str(error)

    if not engine.leads or message.term != engine.raft.term or engine.transferring:
        refused = f"{engine.me} is no longer the leader"
    if not refused:
        position = engine.append(EntryKind.COMMAND, message.data)
    engine.send(peer, Answer(message.id, position.index, position.term, refused, ""))
