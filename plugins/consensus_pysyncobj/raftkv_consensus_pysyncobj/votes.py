"""Send and receive votes, and add the rules that PySyncObj's election lacks.

- No vote leaves before this node's log is synced.
- Each vote counts once, and only from a member.
- A node campaigns only after a majority has granted it a pre-vote.
- A member that hears from a leader votes for nobody else.
- After `raftkv forget-witness`, a member neither votes nor campaigns until it has reached the real peer.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable
from functools import partial
from math import inf
from typing import Any

from msgspec.structs import replace

from raftkv_consensus_pysyncobj.messages import Message, Newer, PreVote, PreVoted, Takeover, Vote, VoteRequest
from raftkv_consensus_pysyncobj.plugin import PySyncObjSettings
from raftkv_consensus_pysyncobj.raft_state import Raft
from raftkv_consensus_pysyncobj.rollback_detection import RollbackDetector
from raftkv_core.interfaces.consensus import ConsensusContext
from raftkv_core.interfaces.log import Log

__all__ = ["Votes"]


class Votes(ABC):
    """Handles the messages about elections."""

    def __init__(
        self,
        context: ConsensusContext,
        log: Log,
        raft: Raft,
        settings: PySyncObjSettings,
        send: Callable[[str, Message], bool],
        *,
        rollback: RollbackDetector,
    ) -> None:
        self._rollback = rollback
        self.raft = raft
        self._election = raft.election
        self._election.send = self._send_synced
        self._context = context
        self._log = log
        self._me = context.identity.node_id
        self._send = send
        self._election_min_s = settings.election_min_ms / 1_000
        self.installing_snapshot = False
        """Whether a snapshot is being installed; no entries are accepted meanwhile."""
        self.may_lead = True
        """Whether this node may campaign."""
        self.abstains_until = -inf
        """Monotonic time before which this node does not campaign, because it has stepped down."""
        self.elections = 0
        """Number of elections that this node has started."""
        self.unrequested_term = 0
        """The term of the last election that was no leadership transfer."""
        self.transfer_term = 0
        """The last term in which this node asked another to take over."""
        # A vote given before a restart may still back a leader's lease, so the start counts as contact with a leader.
        self._leader_heard_at = context.clock.boottime()
        self._is_transfer_election = False
        """Whether this election is part of a leadership transfer."""
        self._votes: set[str] = set()
        self._prevotes: set[str] = set()
        self._prevote_term = 0
        self.handlers: dict[type[Any], Callable[[str, Any], None]] = {
            Newer: self._on_newer,
            PreVote: self._on_prevote,
            PreVoted: self._on_prevoted,
            VoteRequest: self._on_vote_request,
            Vote: self._on_vote,
            Takeover: self._on_takeover,
        }

    @abstractmethod
    def _once_synced(self, work: Callable[[], object]) -> None:
        """Call `work` once everything given to the log so far is durable."""

    def _send_synced(self, peer: str, message: VoteRequest | Vote) -> None:
        if isinstance(message, VoteRequest):
            message = replace(message, takeover=self._is_transfer_election)
        self._once_synced(partial(self._send, peer, message))

    @property
    def has_leader(self) -> bool:
        """Return whether a leader's last message is so recent that its read lease may still be valid."""
        return self._context.clock.boottime() < self._leader_heard_at + self._election_min_s

    def _may_campaign(self) -> bool:
        now = self._context.clock.monotonic()
        return self.may_lead and not self._rollback.awaited_witnesses() and now >= self.abstains_until

    def request_prevotes(self) -> None:
        """No leader for an election timeout: send pre-vote requests."""
        if not self._may_campaign():
            return
        term = self.raft.term + 1
        self._prevote_term = term
        self._prevotes = set()
        for peer in self._voters():
            self._send(peer, PreVote(term, self._log.last_index, self._log.last.term))
        self._count_prevote(self._me)

    def _on_prevote(self, peer: str, request: PreVote) -> None:
        """Grant a pre-vote if this node has no leader, may vote, and has no newer log than the candidate."""
        raft = self.raft
        if request.term <= raft.term:
            self._send(peer, Newer(raft.term))
        elif self._rollback.awaited_witnesses():
            return
        elif (
            not raft.leads and not self.has_leader and self._is_log_up_to_date(request.last_term, request.last_index)
        ):
            self._send(peer, PreVoted(request.term))

    def _on_prevoted(self, peer: str, vote: PreVoted) -> None:
        if vote.term == self._prevote_term == self.raft.term + 1 and peer in self._voters() and not self.has_leader:
            self._count_prevote(peer)

    def _count_prevote(self, peer: str) -> None:
        self._prevotes.add(peer)
        if len(self._prevotes) == (len(self._voters()) + 1) // 2 + 1:
            self._campaign(self._prevote_term, takeover=False)

    def _campaign(self, term: int, *, takeover: bool) -> None:
        """Start an election in `term`. `takeover` says whether it is part of a leadership transfer."""
        self._is_transfer_election = takeover
        self.elections += 1
        if not takeover:
            self.unrequested_term = term

        self._votes = {self._me}
        if self._voters():
            self._election.campaign(term)
            return

        # Without peers, PySyncObj leads at once. Save the term first, or a crash could let it lead twice in one term.
        self._log.set_state(term, self._me)
        self._once_synced(lambda: self._election.campaign(term))

    def _on_vote_request(self, peer: str, request: VoteRequest) -> None:
        """Handle Raft's RequestVote. While a leader is alive, only a leadership transfer can get this node's vote."""
        raft = self.raft
        if request.term < raft.term:
            self._send(peer, Newer(raft.term))
            return

        # The candidate must be a voter, or a removed node could depose the leader.
        is_leadership_transfer = request.takeover and peer in self._voters()
        if (raft.leads or self.has_leader) and not is_leadership_transfer:
            return
        if self._rollback.awaited_witnesses():
            # This node may have lost committed entries, so its vote could elect a leader that lacks them.
            return
        if not is_leadership_transfer:
            self.unrequested_term = request.term

        has_voted_for_peer = request.term == raft.term and self._log.vote == peer
        if has_voted_for_peer and self._is_log_up_to_date(request.last_term, request.last_index):
            # The PySyncObj library responds only once, and that response may have been lost.
            self._send_synced(peer, Vote(request.term))
            return
        self._election.on_vote_request(peer, request)

    def _on_vote(self, peer: str, vote: Vote) -> None:
        """Count a vote for this node's current candidacy, once for each voting member."""
        raft = self.raft
        if (
            vote.term == raft.term
            and raft.election.role == "candidate"
            and peer in self._voters()
            and peer not in self._votes
        ):
            self._votes.add(peer)
            self._election.on_vote(peer, vote)

    def _on_newer(self, _peer: str, newer: Newer) -> None:
        if newer.term > self.raft.term:
            self._election.step_down(newer.term)

    def _on_takeover(self, peer: str, takeover: Takeover) -> None:
        raft = self.raft
        is_asked = takeover.term == raft.term and raft.election.leader == peer
        if is_asked and self._election.voter and not self.installing_snapshot and self._may_campaign():
            self._campaign(raft.term + 1, takeover=True)

    def _voters(self) -> list[str]:
        """Ids of the voting members except this node."""
        return [voter.node_id for voter in self.raft.voters]

    def _is_log_up_to_date(self, last_term: int, last_index: int) -> bool:
        return (last_term, last_index) >= (self._log.last.term, self._log.last_index)
