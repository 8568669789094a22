"""Finds out whether this node has applied everything its cluster has committed.

A follower learns of commits only up to the end of its own log, so after an absence it does not know which entries it
lacks. The leader does: it returns the index that a linearizable read would wait for. A node that keeps up reaches
that index quickly.
"""

from __future__ import annotations

from typing import Final

from raftkv_core.interfaces.consensus import Clock, Consensus
from raftkv_server.fsm.state import StateMachine

__all__ = ["LagMonitor"]

ROUND_S: Final = 1.0
"""Interval between requests to the leader, and their timeout."""
BEHIND_S: Final = 3.0
"""A node that takes longer to reach the index is lagging, and not just delayed by a busy disk."""
POLL_INTERVAL_S: Final = 0.02


class LagMonitor:
    """Compares the applied index with the leader's commit index for as long as `run` is running."""

    def __init__(self, machine: StateMachine, engine: Consensus, clock: Clock, *, alone: bool) -> None:
        """Set `alone` if the engine has no other members, or cannot report their commit index."""
        self._machine = machine
        self._engine = engine
        self._clock = clock
        self._alone = alone
        self._in_step = alone
        self.wanted = 0
        """The cluster's commit index at the last request."""
        self._complete_at: float | None = None
        """Boot time of the newest request whose index is applied here."""

    async def run(self) -> None:
        while not self._alone:
            asked_at = self._clock.boottime()
            try:
                self.wanted = await self._engine.read_index("linearizable", ROUND_S)
            except Exception:  # noqa: BLE001 - a read reports this error itself; a missing leader shows in the status
                await self._clock.sleep(POLL_INTERVAL_S)
                continue
            late = self._clock.monotonic() + BEHIND_S
            while self._machine.applied.index < self.wanted:
                await self._clock.sleep(POLL_INTERVAL_S)
                self._in_step = self._in_step and self._clock.monotonic() < late
            self._complete_at = asked_at
            # False: many writes arrived meanwhile, so ask again at once
            self._in_step = self._clock.monotonic() < late
            if self._in_step:
                await self._clock.sleep(ROUND_S)

    @property
    def lag(self) -> int:
        """Number of entries known to be committed but not applied here."""
        return max(0, max(self.wanted, self._engine.status().commit_index) - self._machine.applied.index)

    @property
    def complete_at(self) -> float | None:
        """Boot time before which every acknowledged write is applied here; None until the first check after a
        start."""
        return self._clock.boottime() if self._alone else self._complete_at

    @property
    def behind_s(self) -> float | None:
        """Age in seconds of the newest state known to be complete here: every write acknowledged before it is
        applied. None until the first check after a start."""
        return None if self._complete_at is None else round(self._clock.boottime() - self._complete_at, 3)

    def reason(self) -> str:
        """Return why the node is not ready, or ""."""
        if self._in_step:
            return ""
        applied = self._machine.applied.index
        return f"catching up: {applied} of {self.wanted}" if applied < self.wanted else "catching up"
