"""The proposer's counters, and the check for writes that were slow enough to be logged."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from raftkv_core.errors import Overloaded, RequestError
from raftkv_server.node.writes.batches import Batch, Proposal
from raftkv_server.node.writes.slow_writes import SlowWrites

__all__ = ["ProposerStats"]


class ProposerStats:
    """Counts the outcomes and latencies of writes since the node started."""

    def __init__(self, now: Callable[[], float], slow_writes: SlowWrites | None) -> None:
        self.slow_writes = slow_writes
        self._now = now
        self._loop = asyncio.get_running_loop()
        self._counts = dict.fromkeys(("commands", "entries", "refused", "overloaded_total", "unknown"), 0)
        """`commands` and `entries` count only what was applied. `overloaded_total` is a part of `refused`."""
        self._entry_s_total = 0.0
        """The sum of all entries' commit latency and apply time."""
        self._entry_s_max = 0.0

    def metrics(self, waiting_commands: int) -> dict[str, int | float]:
        return {
            **self._counts,
            "waiting": waiting_commands,
            "entry_s_total": round(self._entry_s_total, 6),
            "entry_s_max": round(self._entry_s_max, 6),
        }

    def count_applied(self, proposal: Proposal, latency_s: float) -> None:
        self._counts["entries"] += 1
        self._counts["commands"] += len(proposal.commands)
        self._entry_s_total += latency_s
        self._entry_s_max = max(self._entry_s_max, latency_s)

    def count_failed(self, error: RequestError, commands: int) -> None:
        self._counts["unknown" if error.outcome == "unknown" else "refused"] += commands
        if error.code == Overloaded.code:
            self._counts["overloaded_total"] += commands

    def log_if_slow(self, batches: list[Batch], outcome: str, proposal: Proposal | None = None) -> None:
        """Write one line to the log of slow writes, if that is enabled and any of these completing batches was slow.

        `proposal` is the log entry that carried the batches, or None if they were never sent to the consensus engine.
        """
        slow_writes = self.slow_writes
        if slow_writes is None:
            return

        now = self._now()
        slow_if_queued_by = now - slow_writes.threshold_s
        for batch in batches:
            # A batch that has already failed was considered at that time.
            if batch.ended or batch.queued_at > slow_if_queued_by:
                continue
            command_count = sum(len(each.commands) for each in batches)
            duration_s = now - batch.queued_at
            if proposal is None:
                slow_writes.report(outcome, command_count, duration_s)
            else:
                engine_s = self._loop.time() - proposal.sent_at
                slow_writes.report(outcome, command_count, duration_s, engine_s, proposal.totals)
            return
