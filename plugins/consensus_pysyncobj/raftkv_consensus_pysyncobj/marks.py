"""Find members whose log went back, as after the machine was put back to a disk snapshot.

A member's *mark* is the newest committed entry that it is known to have synced. Raft never takes such an entry out of
a log, so a member that lacks its mark has lost data. Each member keeps the marks of all, and shows a peer its mark in
every handshake.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping
from math import inf
from typing import Final

import msgspec

from raftkv_consensus_pysyncobj.messages import Mark
from raftkv_consensus_pysyncobj.raft import Raft
from raftkv_core.errors import DataDirectoryError
from raftkv_core.interfaces.consensus import ConsensusContext, Finding, Position
from raftkv_core.interfaces.log import Log

__all__ = ["Introduction", "Marks"]

LOSS_SHOWN_S: Final = 3_600.0
"""How long a loss that `sync = false` allows stays a finding."""
_RECOVER: Final = "stop all nodes, keep their data directories, and run `raftkv recover`"


class Introduction(msgspec.Struct, array_like=True, frozen=True):
    """What both ends of a handshake add since release 0.1.5."""

    process: bytes
    """Differs between any two processes; see clones.py."""
    syncs: bool
    last: Position
    """The end of the sender's log."""
    mark: Mark | None
    """The receiver's mark. The sender knew it before the receiver read its own `last`."""


class _Saved(msgspec.Struct):
    marks: dict[str, Mark] = msgspec.field(default_factory=dict)
    refusal: str = ""


class Marks:
    """The marks that this node knows, its own included."""

    def __init__(self, context: ConsensusContext, log: Log) -> None:
        self._context = context
        self._log = log
        self._me = context.identity.node_id
        self._raft: Raft | None = None
        self._stop_node: Callable[[str], None]
        self._marks: dict[str, Mark] = {}
        self._met = {self._me: (context.identity.directory_id, context.syncs)}
        """The data directory of each member's process, and whether it syncs its log."""
        self._refusal = ""
        """Why this node never takes part again."""
        self._saved = b""
        self._save_failed = False
        self._refused: dict[str, Finding] = {}
        self._lost_at = -inf

    def start(self, raft: Raft, stop_node: Callable[[str], None]) -> None:
        """Load the marks. Raises DataDirectoryError if this node must not take part."""
        try:
            self._saved = self._context.notes.load()
        except OSError as error:
            self._context.logger.warning("the members' marks cannot be read, and are learned anew", reason=str(error))
        saved = msgspec.msgpack.decode(self._saved, type=_Saved) if self._saved else _Saved()
        self._marks = saved.marks
        if refusal := saved.refusal or self._check_own(self._marks.get(self._me)):
            raise DataDirectoryError(refusal)
        if (own := self._marks.get(self._me)) and own.is_synced:
            raft.earlier_commit = own.index
        self._raft, self._stop_node = raft, stop_node

    # ---------------------------------------------------------------- learning

    def collect(self) -> dict[str, Mark]:
        """Bring the marks up to date, and return a copy."""
        if (raft := self._raft) is not None:
            raft.synced[self._me] = raft.term, self._log.synced_index
            for node_id, (term, synced) in raft.synced.items():
                index = min(synced, raft.commit)
                directory_id, syncs = self._met.get(node_id, ("", False))
                # After that term, another leader may have replaced the entries before they were committed.
                if term == raft.term and directory_id and (entry_term := self._log.term_at(index)):
                    self._advance(node_id, Mark(directory_id, index, entry_term, syncs))
        return dict(self._marks)

    def merge(self, marks: Mapping[str, Mark]) -> None:
        """Adopt the leader's marks. Unsynced ones stay with it: here they could outlive the entries."""
        for node_id, mark in marks.items():
            if mark.is_synced and node_id != self._me:
                self._advance(node_id, mark)

    def _advance(self, node_id: str, mark: Mark) -> None:
        known = self._marks.get(node_id)
        if known is None or known.directory_id != mark.directory_id or known.index < mark.index:
            self._marks[node_id] = mark

    async def save(self) -> None:
        """Make the marks durable. A failure only weakens the check, so the node goes on."""
        if self._raft is None:
            return
        data = msgspec.msgpack.encode(_Saved(self.collect(), self._refusal))
        if data == self._saved:
            return
        try:
            await self._context.notes.save(data)
        except OSError as error:
            if not self._save_failed:
                self._context.logger.warning("the members' marks cannot be saved", reason=str(error))
            self._save_failed = True
        else:
            self._saved, self._save_failed = data, False

    # ---------------------------------------------------------------- checking

    def introduce(self, process: bytes, mark: Mark | None) -> Introduction:
        return Introduction(process, self._context.syncs, self._log.last, mark)

    def meet(self, node_id: str, directory_id: str, mark: Mark | None, peer: Introduction | None) -> str:
        """Check both ends of a handshake in which this node shows `mark`. Return the reason for a refusal, or ""."""
        assert self._raft is not None
        self.collect()
        self._raft.synced.pop(node_id, None)  # an earlier process may have reported it, with other settings
        if peer is None:  # earlier releases do not say whether they sync
            self._met.pop(node_id, None)
            return ""
        if refusal := self._check_own(peer.mark):
            self._refuse(refusal)
        if (
            mark
            and mark.directory_id == directory_id
            and (peer.last.index < mark.index or peer.last.term < mark.term)
        ):
            if mark.is_synced and peer.syncs:
                self._refused[node_id] = _refusal_finding(node_id, mark)
                return _describe_loss(node_id, mark)
            self._marks.pop(node_id, None)
        self._met[node_id] = directory_id, peer.syncs
        self._refused.pop(node_id, None)
        return refusal

    def _check_own(self, mark: Mark | None) -> str:
        """Return the reason to stop, if this node lacks its mark."""
        log = self._log
        if mark is None or mark.directory_id != self._context.identity.directory_id:
            return ""
        if mark.index < log.base.index or log.term_at(mark.index) == mark.term:
            return ""
        if mark.is_synced and self._context.syncs:
            return (
                f"{_describe_loss(self._me, mark)}. If the member has a newer data directory elsewhere, run only "
                "that one. Otherwise, if the other members have a leader, start a node with a new id "
                f"and an empty data directory, then `raftkv members replace {self._me} NEW_ID ADDRESS`. If no "
                f"majority is left, {_RECOVER} on the newest"
            )
        self._context.logger.warning("acknowledged entries were lost, as log.sync was false", index=mark.index)
        self._lost_at = self._context.clock.monotonic()
        self._marks.pop(self._me, None)
        return ""

    def refuse_divergence(self, index: int) -> None:
        """Stop, because the leader has another entry than the one that was committed here."""
        self._refuse(
            f"entry {index} of the leader is not the one that was committed here: logs have diverged. Other members "
            f"have lost data, and {self._me} may have the only copy of acknowledged writes, so keep its data "
            f"directory. To go on from its data, {_RECOVER} here"
        )

    def _refuse(self, reason: str) -> None:
        """Stop the node; for good, unless its settings allow the loss of writes."""
        if self._context.syncs:
            self._refusal = self._refusal or reason
        self._stop_node(reason)

    def findings(self, members: Collection[str]) -> Iterator[Finding]:
        yield from (finding for node_id, finding in self._refused.items() if node_id in members)
        if self._context.clock.monotonic() < self._lost_at + LOSS_SHOWN_S:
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
        f"If no majority is left, {_RECOVER} on the newest. Otherwise replace {node_id} with a new node",
        f"raftkv members replace {node_id} NEW_ID ADDRESS",
    )
