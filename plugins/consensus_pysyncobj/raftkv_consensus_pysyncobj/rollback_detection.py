"""Detect members whose log was rolled back, for example by restoring a disk snapshot.

A member's *mark* is its high-water mark: the newest committed entry that it is known to have synced. Raft never
removes such an entry from a log, so a member that lacks its mark has lost data. Each member keeps the marks of all
members, and sends a peer its mark in every handshake.

A clone of a member has the same ids and secret, but a different history. So marks are learned only from the process
that responds at a member's address, and only that process can be the *witness* whose report stops this node.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from math import inf
from typing import Final, Protocol

import msgspec

from raftkv_consensus_pysyncobj.dial_addresses import DialAddresses, Meeting
from raftkv_consensus_pysyncobj.membership import Membership
from raftkv_consensus_pysyncobj.messages import Mark
from raftkv_consensus_pysyncobj.raft_state import Raft
from raftkv_core.errors import DataDirectoryError
from raftkv_core.interfaces.consensus import ConsensusContext, Finding, Position, Refusal
from raftkv_core.interfaces.log import Log

__all__ = ["Introduction", "RollbackDetector"]

FINDING_TTL_S: Final = 3_600.0
"""How long a loss of entries that `sync = false` permits is still reported."""
_RECOVER_ADVICE: Final = (
    "stop all nodes, keep their data directories, and run `raftkv recover` on the newest of those that served "
    "clients last; a higher term on another node does not count"
)
_FORGET_ADVICE: Final = (
    "If the peer that reported this was only a clone of a member, stop it, and run `raftkv forget-witness` here"
)


class Introduction(msgspec.Struct, array_like=True, frozen=True):
    """Handshake fields for detecting clones and log rollbacks, sent by both sides."""

    process: bytes
    """A unique id of the sending process; see clone_detection.py."""
    syncs: bool
    last: Position
    """The end of the sender's log."""
    mark: Mark | None
    """The newest committed entry that the receiver must have, known before the receiver read its own `last`."""


class _SavedState(msgspec.Struct):
    marks: dict[str, Mark] = msgspec.field(default_factory=dict)
    refusal: str = ""
    witness: str = ""
    address: str = ""
    forgotten: list[str] = msgspec.field(default_factory=list)
    meetings: dict[str, Meeting] = msgspec.field(default_factory=dict)
    """The address at which each member was last reached."""


class _Engine(Protocol):
    """The part of `RaftNode` that log rollback detection (`RollbackDetector`) needs to reach the other members."""

    membership: Membership
    dial_addresses: DialAddresses

    def reconnect_peer(self, node_id: str) -> None: ...


class RollbackDetector:
    """Tracks the newest committed entry that each member has synced (its mark), to detect log rollbacks."""

    def __init__(self, context: ConsensusContext, log: Log, peers: _Engine) -> None:
        self._engine = peers
        self._context = context
        self._log = log
        self._me = context.identity.node_id
        self._raft: Raft | None = None
        self._stop_node: Callable[[str], None]
        self._marks: dict[str, Mark] = {}
        self._directories = {self._me: (context.identity.directory_id, context.syncs)}
        """The data directory of each member's process, and whether it syncs its log."""
        self._processes: dict[str, bytes] = {}
        """The process of each peer that was admitted last."""
        self._addresses: dict[str, str] = {}
        """The address at which each peer's process was dialled. The address that a peer advertises proves nothing."""
        self.suspects: set[tuple[str, bytes]] = set()
        """Processes, with their node ids, that contradicted this log and have not responded at a member's address."""
        self._refusal = Refusal("", "", "")
        """Why this node no longer participates in the cluster."""
        self._dismissed_witnesses: list[str] = []
        """Members whose rollback reports were dismissed, and that must be reached before this node votes; "" means
        all.
        """
        self._verified = {self._me}
        """Members reached at their listed addresses since startup."""
        self._last_saved_data = b""
        self._save_failed = False
        self._refused: dict[str, Finding] = {}
        self._lost_at = -inf

    def start(self, raft: Raft, stop_node: Callable[[str], None]) -> None:
        """Load the saved marks: the newest committed entry that each member is known to have synced.

        Raises DataDirectoryError if the saved state shows that this node has lost entries.
        """
        self._load()
        if self._refusal.reason:
            raise DataDirectoryError(f"{self._refusal.reason}. {_FORGET_ADVICE}")
        own = self._marks.get(self._me)
        if own and own.is_synced:
            raft.earlier_commit = own.index
        self._raft = raft
        self._stop_node = stop_node

    def _load(self) -> None:
        """Load the saved marks. Raises DataDirectoryError if they show that this node has lost data."""
        try:
            self._last_saved_data = self._context.notes.load()
        except OSError as error:
            self._context.logger.warning("cannot read the rollback detection state; rebuilding it", reason=str(error))

        saved = (
            msgspec.msgpack.decode(self._last_saved_data, type=_SavedState)
            if self._last_saved_data
            else _SavedState()
        )
        self._marks = saved.marks
        self._dismissed_witnesses = saved.forgotten
        self._engine.dial_addresses.meetings = saved.meetings
        self._refusal = Refusal(saved.refusal, saved.witness, saved.address)
        loss = self._describe_own_loss(self._marks.get(self._me))
        if loss:
            raise DataDirectoryError(
                f"{loss}. This node detected the data loss itself, so `raftkv forget-witness` cannot help"
            )

    async def forget_witness(self, confirm: Callable[[Refusal], None]) -> Refusal | None:
        """Dismiss a peer's stored report that this node lost entries; see `Consensus.forget_witness`."""
        self._load()
        if not self._refusal.reason:
            return None

        confirm(self._refusal)
        saved = _SavedState(
            self._marks,
            forgotten=[*self._dismissed_witnesses, self._refusal.witness],
            meetings=self._engine.dial_addresses.meetings,
        )
        try:
            await self._context.notes.save(msgspec.msgpack.encode(saved))
        except OSError as error:
            raise DataDirectoryError(
                f"cannot write to the data directory: {error}; correct that, and retry"
            ) from error

        return self._refusal

    def awaited_witnesses(self) -> list[str]:
        """Return the members that this node must reach before it votes, after `raftkv forget-witness`."""
        if not self._dismissed_witnesses:
            return []
        members = self._engine.membership.latest
        # The membership was lost together with the store.
        if not members:
            return ["the other members"]
        not_reached = members.keys() - self._verified
        return sorted(
            not_reached if "" in self._dismissed_witnesses else not_reached.intersection(self._dismissed_witnesses)
        )

    # ---------------------------------------------------------------- learning

    def record_link(self, node_id: str, address: str, process: bytes) -> None:
        """Record the address and process at which a peer was reached.

        From now on, all of its messages come from that process.
        """
        assert self._raft is not None
        self._raft.synced.pop(node_id, None)
        self._processes[node_id] = process
        self._addresses[node_id] = address
        if self._is_at_listed_address(node_id):
            self._verified.add(node_id)

    def _is_at_listed_address(self, node_id: str) -> bool:
        return node_id == self._me or self._addresses.get(node_id) == self._engine.dial_addresses.listed(node_id)

    def collect(self) -> dict[str, Mark]:
        """Update each member's mark, and return a copy of all marks by node id.

        A mark is the newest committed entry that a member is known to have synced. Lacking it later proves data loss.
        """
        raft = self._raft
        if raft is not None:
            raft.synced[self._me] = raft.term, self._log.synced_index
            for node_id, (term, synced_index) in raft.synced.items():
                # A process at another address may be a clone, and an earlier term's entries may have been replaced.
                if self._is_at_listed_address(node_id) and term == raft.term:
                    self._mark_entry(node_id, min(synced_index, raft.commit))
        return dict(self._marks)

    def _mark_entry(self, node_id: str, index: int) -> None:
        """Advance a member's mark to the entry at `index`, if its data directory and the entry's term are known."""
        directory_id, syncs = self._directories.get(node_id, ("", False))
        if not directory_id:
            return
        entry_term = self._log.term_at(index)
        if entry_term:
            self._advance_mark(node_id, Mark(directory_id, index, entry_term, syncs))

    def merge(self, leader: str, marks: Mapping[str, Mark]) -> None:
        """Adopt the `marks` sent by the leader: the newest committed entry that each member is known to have.

        Marks of members that run without fsync are ignored, because such a mark could outlive its entry.
        """
        if not self._is_at_listed_address(leader):
            return
        for node_id, mark in marks.items():
            if mark.is_synced and node_id != self._me:
                self._advance_mark(node_id, mark)

    def _advance_mark(self, node_id: str, mark: Mark) -> None:
        known = self._marks.get(node_id)
        if known is None or known.directory_id != mark.directory_id or known.index < mark.index:
            self._marks[node_id] = mark

    async def save(self) -> None:
        """Persist the rollback detection state, such as the newest entry that each member has synced, if it changed.

        A failure only weakens rollback detection, so it is logged once, and the node continues.
        """
        if self._raft is None:
            # The saved state is loaded at the start, and must not be overwritten before.
            return
        if not self.awaited_witnesses():
            # This node has reached every peer whose rollback report the operator had dismissed.
            self._dismissed_witnesses = []

        state = _SavedState(
            self.collect(), *self._refusal, self._dismissed_witnesses, self._engine.dial_addresses.meetings
        )
        data = msgspec.msgpack.encode(state)
        if data == self._last_saved_data:
            return

        try:
            await self._context.notes.save(data)
        except OSError as error:
            if not self._save_failed:
                self._context.logger.warning("cannot save the rollback detection state", reason=str(error))
            self._save_failed = True
        else:
            self._last_saved_data = data
            self._save_failed = False

    # ---------------------------------------------------------------- checking

    def introduce(self, process: bytes, mark: Mark | None) -> Introduction:
        return Introduction(process, self._context.syncs, self._log.last, mark)

    def check_logs(
        self, node_id: str, directory_id: str, mark: Mark | None, peer: Introduction | None, address: str | None
    ) -> str:
        """Check in a handshake that neither side has lost committed entries. Return why to reject the peer, or "".

        `mark` is an entry that the peer must have, and `peer.mark` one that this node must have. `peer` is None for
        a process without a log. `address` is the one dialled; None for an inbound connection.
        """
        assert self._raft is not None
        self.collect()
        # The peer's recorded progress may come from an earlier process, with other sync settings.
        self._raft.synced.pop(node_id, None)
        process = peer.process if peer else b""
        own_loss = self._describe_own_loss(peer.mark) if peer else ""
        # A clone has the member's ids too, so only the process at the member's address may stop this node.
        is_real_member = address == self._engine.dial_addresses.listed(node_id)
        if is_real_member:
            self.suspects.discard((node_id, process))
            if own_loss:
                self._stop_on_report(node_id, own_loss)
        elif own_loss or (node_id, process) in self.suspects:
            self._reject_possible_clone(node_id, process)
            return (
                f"{node_id} conflicts with the Raft log of {self._me}, and was not reached at its own member "
                "address; stop it if it is a clone, else set its address in cluster.members of every node"
            )

        refusal = self._check_peer_log(node_id, directory_id, mark, peer) or own_loss
        if not refusal:
            self._admit_process(node_id, process)
        return refusal

    def _admit_process(self, node_id: str, process: bytes) -> None:
        """Record a peer's current process. A new process has no verified address until this node has dialled it."""
        if self._processes.get(node_id) != process:
            self._processes[node_id] = process
            self._addresses.pop(node_id, None)

    def _check_peer_log(self, node_id: str, directory_id: str, mark: Mark | None, peer: Introduction | None) -> str:
        """Return why a peer is refused if its log ends before its mark; otherwise ""."""
        # Without an introduction, it is unknown whether the peer syncs its log.
        if peer is None:
            self._directories.pop(node_id, None)
            return ""

        if (
            mark
            and mark.directory_id == directory_id
            and (peer.last.index < mark.index or peer.last.term < mark.term)
        ):
            if mark.is_synced and peer.syncs:
                self._refused[node_id] = _refusal_finding(node_id, mark)
                return _describe_loss(node_id, mark)
            # `log.sync = false` permits the loss.
            self._marks.pop(node_id, None)

        self._directories[node_id] = directory_id, peer.syncs
        self._refused.pop(node_id, None)
        return ""

    def _describe_own_loss(self, mark: Mark | None) -> str:
        """Return the reason to stop if this node's log lacks the committed entry `mark`, or ""."""
        log = self._log
        if mark is None or mark.directory_id != self._context.identity.directory_id:
            return ""
        # The entry was trimmed, or is present.
        if mark.index < log.base.index or log.term_at(mark.index) == mark.term:
            return ""
        if mark.is_synced and self._context.syncs:
            return (
                f"{_describe_loss(self._me, mark)}. If the member has a newer data directory elsewhere, run only "
                "that one. Otherwise, if the other members have a leader, move this data directory aside, start "
                f"a node with a new id, then `raftkv members replace {self._me} NEW_ID ADDRESS`. If no majority is "
                f"left, {_RECOVER_ADVICE}. A member that was down during the rollback has the lost writes: recover "
                "it separately, and export them"
            )

        self._context.logger.warning("acknowledged entries were lost, as log.sync was false", index=mark.index)
        self._lost_at = self._context.clock.monotonic()
        self._marks.pop(self._me, None)
        return ""

    def reject_if_clone(self, leader: str) -> bool:
        """Disconnect a conflicting leader that was not reached at its listed address, and return whether it was
        dropped.
        """
        if self._is_at_listed_address(leader):
            return False
        self._reject_possible_clone(leader, self._processes[leader])
        return True

    def _reject_possible_clone(self, node_id: str, process: bytes) -> None:
        """Reject a process as a possible clone, and redial the member's address.

        If the same process responds at that address, it is trusted as the real member.
        """
        if (node_id, process) not in self.suspects:
            self.suspects.add((node_id, process))
            self._context.logger.warning("peer's Raft log conflicts with ours; it may be a clone", peer=node_id)
            self._engine.reconnect_peer(node_id)

    def refuse_divergence(self, leader: str, index: int) -> None:
        """Stop the node, because the leader's entry at `index` differs from the entry that was committed here."""
        if self.reject_if_clone(leader):
            return
        self._stop_on_report(
            leader,
            f"entry {index} of the leader is not the one that was committed here: logs have diverged. Other members "
            f"have lost data, and {self._me} may have the only copy of acknowledged writes, so keep its data "
            "directory. The other members may have newer writes, so leave them running. To export this node's keys, "
            "make it a separate cluster with `raftkv recover`",
        )

    def _stop_on_report(self, witness: str, reason: str) -> None:
        """Stop this node, because the peer `witness` has shown that its log lost or changed committed entries.

        The node also refuses later starts, unless its settings allow the loss of writes.
        """
        address = self._engine.dial_addresses.listed(witness)
        reason = f"{reason}. The witness is {witness} at {address}"
        if self._context.syncs and not self._refusal.reason:
            self._refusal = Refusal(reason, witness, address)
        self._stop_node(f"{reason}. {_FORGET_ADVICE}" if self._context.syncs else reason)

    def findings(self) -> Iterator[Finding]:
        yield from (each for node_id, each in self._refused.items() if node_id in self._engine.membership.latest)
        awaited = self.awaited_witnesses()
        if awaited:
            yield Finding(
                "awaits_witness",
                "warning",
                f"does not vote until it has checked its log against {', '.join(awaited)}",
                "Start those members at the addresses that this node has for them. Remove a member that is gone "
                f"for good; if no leader is left for that, {_RECOVER_ADVICE} on the node with the newest data",
            )
        if self._context.clock.monotonic() < self._lost_at + FINDING_TTL_S:
            yield Finding(
                "rolled_back",
                "warning",
                "lost entries that it had acknowledged, which `[log] sync = false` allows",
                "It gets them back if the leader has them. Set `sync = true` if no write may be lost",
            )


def _describe_loss(node_id: str, mark: Mark) -> str:
    return (
        f"{node_id} lacks committed entry {mark.index}, which it had synced: its disk was put back to an earlier "
        "state, it is an old clone, or the end of its log is damaged"
    )


def _refusal_finding(node_id: str, mark: Mark) -> Finding:
    return Finding(
        "rolled_back",
        "critical",
        f"refuses a member: {_describe_loss(node_id, mark)}",
        f"If that was a copy of {node_id}, stop it and start the member. "
        f"If no majority is left, {_RECOVER_ADVICE}. Otherwise replace {node_id} with a new node",
        f"raftkv members replace {node_id} NEW_ID ADDRESS",
    )
