"""Turns one sample a second into the facts that the health verdict needs.

Durations are counted in polls and not read from a clock, so that a suspended process or machine shows no stall.
"""

from __future__ import annotations

from collections import deque
from math import inf
from typing import Final, NamedTuple

from raftkv_core.interfaces.consensus import ConsensusStatus
from raftkv_server.node.health.verdict import SLOW_FSYNC_S, Facts
from raftkv_server.node.reads.catch_up_check import BEHIND_S
from raftkv_server.node.storage.sync_times import sync_totals

__all__ = ["POLL_INTERVAL_S", "FactCollector", "Sample"]

POLL_INTERVAL_S: Final = 1.0
FSYNC_POLLS_KEPT: Final = 5
FSYNC_AGE_S_MAX: Final = 30
"""An idle member forgets its fsyncs after this long, or it would stay impaired until the next write."""


class Sample(NamedTuple):
    """One periodic measurement of this member's Raft state, lag and storage, from which its health is judged."""

    engine: ConsensusStatus
    voters: int
    applied_index: int
    leader_commit_index: int = 0
    """The result of the newest read barrier."""
    behind_s: float = 0
    barrier_wait_s: float = 0
    is_installing: bool = False
    """Whether it receives or installs a snapshot, or has refused one."""
    snapshot_left_bytes: int | None = None
    refuses_snapshot: bool = False
    hung_storage: str = ""
    is_leaderless: bool = False
    """Whether the member has had no leader for seconds. A lack of new entries then says nothing about its health."""


class FactCollector:
    """Derives health `Facts`, such as stall durations, from periodic samples. Call `add` every `POLL_INTERVAL_S`."""

    def __init__(self) -> None:
        self.facts = Facts()
        self.idle_s = 0.0
        """How long the member has had no entries to receive, sync or apply."""
        self.stuck_s = 0.0
        """How long the member has been busy without progress; infinite while it lacks the space for a snapshot."""
        self._previous: Sample | None = None
        self._elapsed_s = 0.0
        self._fsyncs: deque[tuple[float, float]] = deque(maxlen=FSYNC_POLLS_KEPT)
        """The time of a poll, and the fsync latency that it saw."""

    def add(self, sample: Sample) -> None:
        """Update `facts` from a sample: extend the duration of each symptom that persists, and reset the others."""
        previous = self._previous or sample
        self._previous = sample
        before = previous.engine
        current = sample.engine
        facts = self.facts
        self._elapsed_s += POLL_INTERVAL_S
        latency_s = _fsync_latency_s(before, current)
        if latency_s:
            self._fsyncs.append((self._elapsed_s, latency_s))

        def has_changed(figure: str) -> bool:
            return current.figures.get(figure) != before.figures.get(figure)

        # Whether the member is idle, or busy without progress.
        is_applying = sample.applied_index < min(current.commit_index, current.last_index)
        is_working = is_applying or sample.is_installing or current.figures.get("waiting_s", 0) > POLL_INTERVAL_S
        is_receiving = current.last_index != before.last_index or has_changed("bulk_bytes_received")
        self.idle_s = _extend(self.idle_s, not (is_working or is_receiving))
        has_advanced = is_receiving or sample.applied_index != previous.applied_index
        if sample.snapshot_left_bytes == 0 or sample.snapshot_left_bytes != previous.snapshot_left_bytes:
            has_advanced = True  # the installation of a complete snapshot reports no progress

        self.stuck_s = inf if sample.refuses_snapshot else _extend(self.stuck_s, is_working and not has_advanced)

        # The symptoms of a leader and of a follower.
        leads = current.role == "leader" and current.term == before.term and sample.voters > 1
        follows = current.role in ("follower", "candidate", "observer") and not sample.is_leaderless
        is_commit_stalled = before.commit_index == current.commit_index < current.last_index and not is_working
        got_no_peer_request = "peer_probes" in current.figures and not has_changed("peer_probes")
        barrier_fails = sample.barrier_wait_s > POLL_INTERVAL_S
        may_lack_entries = barrier_fails or current.commit_index < sample.leader_commit_index
        self.facts = Facts(
            fsyncs_s=tuple(seconds for at_s, seconds in self._fsyncs if self._elapsed_s - at_s < FSYNC_AGE_S_MAX),
            hung_storage=sample.hung_storage,
            commit_stalled_s=_extend(facts.commit_stalled_s, leads and is_commit_stalled),
            no_requests_s=_extend(facts.no_requests_s, leads and got_no_peer_request),
            no_entries_s=_extend(facts.no_entries_s, follows and may_lack_entries and self.idle_s > 0),
            no_barrier_s=_extend(facts.no_barrier_s, follows and barrier_fails),
            lagging_s=_extend(facts.lagging_s, follows and sample.behind_s > BEHIND_S),
        )


def _extend(duration_s: float, still_holds: bool) -> float:
    return duration_s + POLL_INTERVAL_S if still_holds else 0.0


def _fsync_latency_s(before: ConsensusStatus, now: ConsensusStatus) -> float:
    """Return the log's mean fsync duration between two status samples; 0 if there was no fsync.

    If a slow fsync is still running and has already taken longer, its age is returned instead.
    """
    count_before, total_before_s = sync_totals(before.figures)
    count, total_s = sync_totals(now.figures)
    mean_s = (total_s - total_before_s) / (count - count_before) if count > count_before else 0.0
    running_s = now.figures.get("waiting_s", 0.0)
    if running_s > SLOW_FSYNC_S:
        return max(mean_s, running_s)
    was_counted_running = count == count_before + 1 and before.figures.get("waiting_s", 0.0) > SLOW_FSYNC_S
    return 0.0 if was_counted_running else mean_s
