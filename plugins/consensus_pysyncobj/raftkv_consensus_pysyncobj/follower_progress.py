"""The leader's view of one peer that it replicates to."""

from __future__ import annotations

from collections import deque

__all__ = ["Follower"]


class Follower:
    """The leader's replication progress for one voter or learner, during one term."""

    def __init__(self, node_id: str, next_index: int, heard_at: float, *, connected: bool) -> None:
        self.node_id = node_id
        self.connected = connected
        """Whether messages can be sent to it."""
        self.next = next_index
        """Index of the next entry to send."""
        self.acknowledged = 0
        """The match index: up to here the peer's log durably matches the leader's; this may be ahead of the
        leader's own disk.
        """
        self.acknowledged_at = 0.0
        self.acked_round = 0
        """The newest heartbeat round that the peer has acknowledged."""
        self.heard_at = heard_at
        self.inflight_bytes = 0
        """Size of the entries sent but not acknowledged: the peer holds them in memory until they are on its disk."""
        self.inflight: deque[tuple[int, int]] = deque()
        """(index of the last entry, bytes) of each message, in order."""

    def rewind(self, index: int) -> None:
        """Resend entries from `index` on, because the peer reports that it lacks that entry and thus all later ones.

        If the peer runs without fsync, a power loss can even remove entries that it had acknowledged.
        """
        self.acknowledged = min(self.acknowledged, index - 1)
        if index <= self.next:
            self.inflight.clear()
            self.inflight_bytes = 0
            self.next = index
