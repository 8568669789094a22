"""The Raft state that the parts of a member share: its election, its commit index and its followers."""

from __future__ import annotations

from collections.abc import Callable, Collection
from math import inf

from raftkv_consensus_pysyncobj.election import Election
from raftkv_consensus_pysyncobj.follower_progress import Follower
from raftkv_core.interfaces.consensus import Entry
from raftkv_core.interfaces.log import Log

__all__ = ["Raft"]


class Raft:
    """One member's Raft state: election, commit index and follower progress. `Replicator` updates it."""

    def __init__(self, election: Election, log: Log, monotonic: Callable[[], float], applied: int) -> None:
        self.election = election
        self.term = election.term
        """Like `leads`, a copy of the election's field, which is cheaper to read: a put reads it many times."""
        self.leads = election.leads
        election.on_change = self._copy_election
        self._log = log
        self._monotonic = monotonic
        self._connected: set[str] = set()
        self.commit = max(applied, log.base.index)
        """Entries up to this index are committed. A leader commits only what its own disk has too."""
        self.earlier_commit = 0
        """The commit index that an earlier process saved. It may be ahead of the store."""
        self.synced: dict[str, tuple[int, int]] = {}
        """(term, index) by node id: in that term, the node had synced the leader's log up to that index."""
        self.term_start = 0
        """Index of this leader's first entry."""
        self.followers: dict[str, Follower] = {}
        """Peers that this node replicates to: members, and learners, which receive entries but have no vote."""
        self.voters: list[Follower] = []
        """The followers that are members."""
        self.round = 0
        """Number of the newest round; it grows each time all peers are sent a message."""
        self.sent_at = -inf
        """Monotonic time of the newest round."""
        self.on_config: Callable[[Entry], None] = lambda _entry: None
        """Called when a membership entry is appended; it is in force from then on."""
        self.on_truncate: Callable[[int], None] = lambda _index: None
        """Called after the entries from this index on were truncated."""

    def _copy_election(self) -> None:
        self.term = self.election.term
        self.leads = self.election.leads

    def match(self, node_id: str) -> int:
        """Index up to which a peer's log is known to match ours, durably on both sides."""
        follower = self.followers.get(node_id)
        return 0 if follower is None else min(follower.acknowledged, self._log.synced_index)

    def truncate(self, index: int) -> None:
        """Truncate the log from `index` on."""
        self._log.truncate(index)
        self.on_truncate(index)

    def begin_term(self) -> None:
        """Reset the followers' replication progress. A new leader calls this before it appends its first entry."""
        self.term_start = self._log.last_index + 1
        for node_id in list(self.followers):
            self._track(node_id, self.term_start)
        self.voters = [self.followers[voter.node_id] for voter in self.voters]

    def set_connected(self, node_id: str, connected: bool) -> None:
        """Record whether messages can be sent to a peer."""
        self.election.set_connected(node_id, connected)
        (self._connected.add if connected else self._connected.discard)(node_id)
        if node_id in self.followers:
            self.followers[node_id].connected = connected

    def set_members(self, me: str, members: Collection[str]) -> None:
        """Make `members` the voters, and start or stop tracking each one's replication progress accordingly."""
        self.election.set_members(members)
        removed_voters = [voter for voter in self.voters if voter.node_id not in members]
        for voter in removed_voters:
            del self.followers[voter.node_id]

        peers = [node_id for node_id in members if node_id != me]
        for node_id in peers:
            # Existing voters and promoted learners keep their progress.
            if node_id not in self.followers:
                self._track(node_id, next_index=self._log.last_index + 1)
        self.voters = [self.followers[node_id] for node_id in peers]

    def add_learner(self, node_id: str) -> None:
        """Replicate to a new node from the start, because it may have a different disk than before."""
        self._track(node_id, 0)

    def drop_learner(self, node_id: str) -> None:
        if all(voter.node_id != node_id for voter in self.voters):
            self.followers.pop(node_id, None)

    def _track(self, node_id: str, next_index: int) -> None:
        """Start tracking a peer's replication progress. Its log is unknown, so sending begins at `next_index`."""
        connected = node_id in self._connected
        self.followers[node_id] = Follower(node_id, next_index, self._monotonic(), connected=connected)
