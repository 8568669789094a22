"""The engine of a node whose disk is too full to replay its log: it serves stale reads and refuses writes.

Without it, such a node would start and fail again and again without telling anyone why. Once there is space again,
the runtime ends the process, and the supervisor restarts it.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

from raftkv_core.errors import NoSpace, Unavailable
from raftkv_core.interfaces.consensus import (
    Consensus,
    ConsensusContext,
    ConsensusStatus,
    Level,
    Machine,
    Member,
    Position,
)
from raftkv_core.limits import ENTRY_BYTES_MAX

__all__ = ["DiskFullEngine"]

_REASON: Final = "no disk space is left to replay the log; free some"
_REMEDY: Final = "this node has no space left to replay its log and serves only stale reads; free some space"


class DiskFullEngine(Consensus):
    """A placeholder consensus engine for a full disk, which rejects all writes and read barriers."""

    entry_bytes_max = ENTRY_BYTES_MAX

    def __init__(self, context: ConsensusContext, settings: Any) -> None:  # noqa: ARG002
        self._context = context

    async def bootstrap(self, members: Sequence[Member], base: Position) -> None:
        """Do nothing: the store has data."""

    async def start(self, machine: Machine) -> None:
        machine.on_role("stopped", 0, None)

    async def stop(self, *, transfer: bool, deadline_s: float) -> None:
        pass

    async def submit(self, entry: bytes, timeout_s: float) -> Position | None:  # noqa: ARG002
        raise NoSpace(_REMEDY)

    async def read_index(self, level: Level, timeout_s: float) -> int:  # noqa: ARG002
        raise Unavailable(_REMEDY, code="no_space")

    def status(self) -> ConsensusStatus:
        return ConsensusStatus("stopped", 0, None, 0, 0, reason=_REASON)

    def members(self) -> Sequence[Member]:
        return self._context.members
