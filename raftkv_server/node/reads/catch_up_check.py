"""Finds out whether this node has applied everything its cluster has committed.

A follower learns of commits only up to the end of its own log, so after an absence it does not know which entries it
lacks. So the follower queries the leader, which returns the index that a linearizable read would wait for. A node
that keeps up reaches that index quickly.
"""

from __future__ import annotations

import asyncio
from typing import Final

from raftkv_core.interfaces.consensus import Clock, Consensus
from raftkv_server.fsm.state import StateMachine
from raftkv_server.node.reads.barrier import GRACE_S

__all__ = ["BEHIND_S", "LagMonitor"]

ROUND_S: Final = 1.0
"""Interval between requests to the leader."""
BEHIND_S: Final = 3.0
"""A node that takes longer to reach the index is lagging, and not just delayed by a busy disk."""
NO_BARRIER_S: Final = 10.0
"""A node is not ready once its read barriers have failed for this long."""
POLL_INTERVAL_S: Final = 0.02


class LagMonitor:
    """Compares the applied index with the leader's commit index for as long as `run` is running."""

    def __init__(
        self, machine: StateMachine, engine: Consensus, clock: Clock, *, alone: bool, timeout_s: float
    ) -> None:
        """Create a monitor of how far `machine` lags behind the cluster's commit index.

        Set `alone` if the engine has no other members, or cannot report their commit index. `timeout_s` is the
        timeout of clients' requests.
        """
        self._timeout_s = timeout_s
        self._machine = machine
        self._engine = engine
        self._clock = clock
        self._is_alone = alone
        self._is_keeping_up = alone
        self.wanted = 0
        """The cluster's commit index at the last request."""
        self._complete_at: float | None = None
        """Boot time of the newest request whose index is applied here."""
        self._waiting_since: float | None = None
        """Boot time of the first request since the last one that succeeded."""
        self._has_failed = False
        self._was_absent = False
        """Whether the node was paused or without a leader since it last reached the leader's index."""

    async def run(self) -> None:
        """Repeatedly fetch the leader's commit index, and measure whether this node applies it within `BEHIND_S`."""
        requested_at = self._clock.boottime()
        while not self._is_alone:
            previously_requested_at = requested_at
            requested_at = self._clock.boottime()
            self._detect_absence(round_s=requested_at - previously_requested_at)
            if not await self._fetch_commit_index(requested_at):
                await self._clock.sleep(POLL_INTERVAL_S)
                continue

            await self._wait_until_applied(requested_at)
            # A node that took long has fallen behind again meanwhile, so it repeats the request at once.
            if self._is_keeping_up:
                await self._clock.sleep(max(0.0, requested_at + ROUND_S - self._clock.boottime()))

    def _detect_absence(self, round_s: float) -> None:
        """Record if this node has no leader, or if the last round took so long that it must have been paused."""
        was_paused = round_s > self._timeout_s + GRACE_S + BEHIND_S
        self._was_absent |= was_paused or self._engine.status().leader is None

    async def _fetch_commit_index(self, requested_at: float) -> bool:
        """Set `wanted` to the leader's commit index, and return whether that worked."""
        if self._waiting_since is None:
            self._waiting_since = requested_at
        try:
            request = self._engine.read_index("linearizable", self._timeout_s)
            self.wanted = await asyncio.wait_for(request, self._timeout_s + GRACE_S)
        except Exception:  # noqa: BLE001 - a read reports this error itself; `reason` reports lasting failures
            self._has_failed = True
            return False
        self._waiting_since = None
        self._has_failed = False
        return True

    async def _wait_until_applied(self, requested_at: float) -> None:
        """Wait until the index `wanted` is applied. The node counts as lagging once that has taken `BEHIND_S`."""
        late_at = self._clock.monotonic() + BEHIND_S
        while self._machine.applied.index < self.wanted:
            await self._clock.sleep(POLL_INTERVAL_S)
            self._is_keeping_up = self._is_keeping_up and self._clock.monotonic() < late_at

        self._complete_at = requested_at
        self._was_absent = False
        self._is_keeping_up = self._clock.monotonic() < late_at

    @property
    def lag(self) -> int:
        """Number of entries known to be committed but not applied here."""
        return max(0, max(self.wanted, self._engine.status().commit_index) - self._machine.applied.index)

    @property
    def is_catching_up(self) -> bool:
        """Whether the node lags, or has not reached the leader's index since its start or an absence.

        In that time it may not even learn that index, as the response waits behind the entries that it lacks.
        """
        return self._was_absent or not self._is_keeping_up

    @property
    def complete_at(self) -> float | None:
        """Boot time before which every acknowledged write is applied here; None until the first check after a
        start."""
        return self._clock.boottime() if self._is_alone else self._complete_at

    @property
    def behind_s(self) -> float | None:
        """An upper bound, in seconds, on how stale this node's data is.

        Every write that was acknowledged longer ago than that has been applied here. None until the first check after
        a start.
        """
        return None if self._complete_at is None else round(self._clock.boottime() - self._complete_at, 3)

    @property
    def barrier_wait_s(self) -> float:
        """How long this node has been requesting a read index without success."""
        return 0.0 if self._waiting_since is None else self._clock.boottime() - self._waiting_since

    def reason(self) -> str:
        """Return why the node is not ready: it lags, or gets no read index from the leader; otherwise ""."""
        if self._has_failed and self.barrier_wait_s >= NO_BARRIER_S:
            return f"the leader has confirmed no read for over {NO_BARRIER_S:g} s"
        if self._is_keeping_up:
            return ""
        applied = self._machine.applied.index
        return f"catching up: {applied} of {self.wanted}" if applied < self.wanted else "catching up"
