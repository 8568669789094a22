"""Consensus for a single node: the durable log, with a quorum of one.

An entry is committed once this node's log has synced it. There are no elections: the node leads from its start, each
time in a new term. This is also the smallest complete engine, so read it as an example.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from typing import Any, Final

from raftkv_core.commands import check_entry
from raftkv_core.errors import ConfigError, InvalidRequest, MachineFault, NotApplied, Unavailable
from raftkv_core.interfaces.consensus import (
    Consensus,
    ConsensusContext,
    ConsensusStatus,
    Entry,
    EntryKind,
    Level,
    Machine,
    Member,
    MemberStatus,
    Position,
    Role,
)
from raftkv_core.limits import ENTRY_BYTES_MAX

__all__ = ["SoloConsensus"]

APPLY_BATCH_BYTES: Final = 256 << 10
"""The bytes of log entries to apply per event loop iteration."""


class SoloConsensus(Consensus):
    """Consensus for a single node. It has no settings."""

    entry_bytes_max = ENTRY_BYTES_MAX

    def __init__(self, context: ConsensusContext, settings: Any) -> None:  # noqa: ARG002
        self._context = context
        self._node_id = context.identity.node_id
        self._log = context.open_log()
        self._role: Role = "starting"
        self._machine: Machine | None = None
        self._unapplied: deque[Entry] = deque()
        """Entries appended since the start and not applied yet."""
        self._is_apply_task_scheduled = False
        """Whether a task is already scheduled to apply the remaining entries."""

    async def bootstrap(self, members: Sequence[Member], base: Position) -> None:
        """Create the log, unless it already exists."""
        others = [member.node_id for member in members if member.node_id != self._node_id]
        if others:
            raise ConfigError(
                f"consensus 'solo' supports one node, but cluster.members also lists {', '.join(others)}; "
                "choose a replicated consensus, or list only this node"
            )
        if self._log.term:
            return
        if base != Position(0, 0):
            self._log.reset(base)

        self._log.set_state(max(1, base.term), self._node_id)
        await self._log.wait_flushed()

    async def start(self, machine: Machine) -> None:
        if not self._log.term:
            raise ConfigError("no cluster is bootstrapped; set node.bootstrap = true (or BOOTSTRAP=true) once")
        self._machine = machine
        self._log.set_state(self._log.term + 1, self._node_id)
        # Without this sync, a crash now could reuse this term.
        await self._log.wait_flushed()
        await self._replay(machine)
        self._log.on_synced = self._on_synced
        self._role = "leader"
        machine.on_role(self._role, self._log.term, self._node_id)
        machine.on_alone(True)

    async def stop(self, *, transfer: bool, deadline_s: float) -> None:  # noqa: ARG002 - there is no other node
        """Sync all appended entries and close the log; apply nothing more."""
        self._role = "stopped"
        if self._machine is not None:
            self._machine.on_role(self._role, self._log.term, None)
        self._log.close(deadline_s)

    async def submit(self, entry: bytes, timeout_s: float) -> Position | None:  # noqa: ARG002
        self._require_leader()
        try:
            check_entry(entry)
        except MachineFault as error:
            raise NotApplied(str(error), retryable=False) from error
        return self.place(entry)

    def place(self, entry: bytes) -> Position | None:
        try:
            check_entry(entry)
        except MachineFault:
            return None

        if self._role != "leader":
            return None
        index = self._log.last_index + 1
        term = self._log.term
        appended = Entry(index, term, EntryKind.COMMAND, entry)
        self._log.append((appended,))
        self._unapplied.append(appended)
        return Position(index, term)

    async def read_index(self, level: Level, timeout_s: float) -> int:  # noqa: ARG002 - every level is the same
        """Return the applied index: every acknowledged entry has been applied."""
        self._require_leader()
        assert self._machine is not None
        return self._machine.applied.index

    def status(self) -> ConsensusStatus:
        leader = self._node_id if self._role == "leader" else None
        log = self._log
        return ConsensusStatus(self._role, log.term, leader, log.synced_index, log.last_index, log.figures())

    def members(self) -> Sequence[Member]:
        return (Member(self._node_id, self._context.advertise),)

    def member_statuses(self) -> Sequence[MemberStatus]:
        status = self.status()
        return [
            MemberStatus(
                self._node_id,
                self._context.advertise,
                None if status.leader is None else status.role,
                reachable=True,
                match_index=status.commit_index,
                lag=status.last_index - status.commit_index,
            )
        ]

    async def add_member(self, member: Member, timeout_s: float) -> None:  # noqa: ARG002
        raise InvalidRequest(
            f"consensus 'solo' is one node and cannot be joined, so {member.node_id} was not added; "
            "start a cluster on a replicated consensus, and restore a backup there",
            code="membership_unsupported",
        )

    def trim(self, index: int) -> None:
        self._log.trim(index)

    def _require_leader(self) -> None:
        if self._role != "leader":
            raise Unavailable(f"the node is {self._role}; retry")

    async def _replay(self, machine: Machine) -> None:
        """Apply the entries that storage had not committed before the last stop or crash."""
        index = machine.applied.index
        while index < self._log.last_index:
            if not machine.room:
                await machine.wait_for_room()
            entries = self._log.read(index + 1, APPLY_BATCH_BYTES)
            machine.apply(index, entries)
            index = entries[-1].index
            await self._context.clock.sleep(0)

    def _on_synced(self, synced_index: int) -> None:
        """Apply a batch of committed entries. The log calls this once everything up to `synced_index` is on disk."""
        if self._is_apply_task_scheduled:
            return
        assert self._machine is not None
        unapplied = self._unapplied
        batch: list[Entry] = []
        # A state machine without room has too many writes waiting for storage, and gets no more for now.
        if self._machine.room:
            batch_bytes = 0
            while unapplied and unapplied[0].index <= synced_index and batch_bytes < APPLY_BATCH_BYTES:
                batch.append(unapplied.popleft())
                batch_bytes += len(batch[-1].data)

        if batch:
            self._machine.apply(batch[0].index - 1, batch)
        if unapplied and unapplied[0].index <= synced_index:
            # A task applies the remaining committed entries, so that this call does not block the event loop.
            self._is_apply_task_scheduled = True
            self._context.spawn(self._apply_rest(), "apply")

    async def _apply_rest(self) -> None:
        """Apply more entries in a later loop iteration, once the state machine can accept them."""
        assert self._machine is not None
        if not self._machine.room:
            await self._machine.wait_for_room()
        self._is_apply_task_scheduled = False
        self._on_synced(self._log.synced_index)
