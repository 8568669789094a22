"""Tracks the entries that the consensus engine has received but this node has not applied, and detects lost ones.

Engines only report the term in which an entry may enter the log, and its position. A leader that dies or is cut off
may have replicated the entry, so another leader may still commit it. A forwarded entry may sit in a connection
indefinitely, and the leader of that term may still accept it. An applied entry of a later term settles both cases:
terms in a log never decrease, so everything of the earlier term has been applied here by then, either as entries,
which completes their proposals, or within a snapshot, which does not list its commands. The start of a later term
alone settles nothing.
"""

from __future__ import annotations

from raftkv_core.interfaces.consensus import Position
from raftkv_server.node.writes.batches import Proposal

__all__ = ["InFlight"]


class InFlight:
    """The proposals in flight by sequence number, with their total number of commands and bytes."""

    def __init__(self) -> None:
        self.proposals: dict[int, Proposal] = {}
        self.commands = 0
        self.bytes = 0
        self.entries_in_doubt = 0
        """Proposals that may never be applied, and so do not count towards the dispatcher's window."""
        self.commands_in_doubt = 0
        self.applied = Position(0, 0)
        """The position of the state machine."""
        self.restored_index = 0
        """The index of the last installed snapshot."""
        self._sequence = 0

    def add(self, proposal: Proposal) -> None:
        """Give the proposal the next sequence number, and start tracking it."""
        self._sequence += 1
        proposal.sequence = self._sequence
        proposal.restored_index = self.restored_index
        self.proposals[proposal.sequence] = proposal
        self.commands += len(proposal.commands)
        self.bytes += proposal.bytes

    def remove(self, proposal: Proposal) -> None:
        """Stop tracking a proposal that was applied or has failed."""
        del self.proposals[proposal.sequence]
        self.commands -= len(proposal.commands)
        self.bytes -= proposal.bytes
        if proposal.in_doubt:
            self.entries_in_doubt -= 1
            self.commands_in_doubt -= len(proposal.commands)

    def set_in_doubt(self, proposal: Proposal) -> bool:
        """Stop counting a proposal against the limit on entries in flight, as it may never be applied.

        Returns whether it counted until now.
        """
        if proposal.in_doubt or proposal.sequence not in self.proposals:
            return False
        proposal.in_doubt = True
        self.entries_in_doubt += 1
        self.commands_in_doubt += len(proposal.commands)
        return True

    def list_superseded(self) -> list[Proposal]:
        """Return the proposals whose index or term the state machine has passed without applying them as entries."""
        applied = self.applied
        passed = []
        for proposal in self.proposals.values():
            position = proposal.position
            if position is not None and (position.term < applied.term or 0 < position.index <= applied.index):
                passed.append(proposal)
        return passed

    def may_be_in_snapshot(self, proposal: Proposal) -> bool:
        """Return whether a snapshot installed since the proposal was sent may contain it.

        Call this for the proposals that `list_superseded` returns. If the result is False, such a proposal is lost.
        """
        assert proposal.position is not None
        return proposal.position.index <= self.restored_index and proposal.restored_index < self.restored_index
