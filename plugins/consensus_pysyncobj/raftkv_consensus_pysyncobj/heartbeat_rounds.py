"""Track the heartbeat rounds that a quorum has acknowledged. This node was the leader when such a round began.

Every message with entries carries its round number, which is the round's start time, and the response echoes it. A
read may be served once a quorum has acknowledged a round that began after the read arrived (ReadIndex), or while the
newest such round is younger than the leader lease.
"""

from __future__ import annotations

from raftkv_consensus_pysyncobj.plugin import PySyncObjSettings
from raftkv_consensus_pysyncobj.raft_state import Raft
from raftkv_consensus_pysyncobj.replication import ROUNDS_PER_SECOND, quorum_value
from raftkv_core.interfaces.consensus import Clock

__all__ = ["Rounds"]


class Rounds:
    """Tracks quorum acknowledgements of heartbeat rounds, and the leader lease derived from them."""

    def __init__(self, raft: Raft, clock: Clock, settings: PySyncObjSettings) -> None:
        self._raft = raft
        self._clock = clock
        self._lease_s = settings.election_min_ms / 1_000 * (1 - settings.clock_drift_percent / 100)
        self._given_up_in = -1

    def quorum_round(self) -> int:
        """Return the newest heartbeat round acknowledged by a quorum, including this node."""
        return quorum_value([voter.acked_round for voter in self._raft.voters], self._raft.round)

    def is_majority_with(self, peer: str) -> bool:
        """Return whether this leader and the peer form a quorum, so that the peer's reads need no heartbeat round."""
        others = self._raft.voters
        return len(others) <= 2 and any(voter.node_id == peer for voter in others)

    def has_lease(self) -> bool:
        """Return whether the leader's read lease is valid, meaning that no other leader can have been elected yet."""
        if self._given_up_in == self._raft.term:
            return False
        return (
            not self._raft.voters or self._clock.boottime() < self.quorum_round() / ROUNDS_PER_SECOND + self._lease_s
        )

    def give_up_lease(self) -> None:
        """Serve no more lease reads in this term, so that a successor need not wait for the lease to end."""
        self._given_up_in = self._raft.term
