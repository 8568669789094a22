"""Reports trouble by its symptoms: failing requests and repeated elections.

These findings only report. Neither the health verdict nor readiness depends on them.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from math import inf
from typing import Final, NamedTuple

from raftkv_core.interfaces.consensus import ConsensusStatus
from raftkv_core.values import Finding
from raftkv_server._util.failure_streaks import FailureStreaks, Streak
from raftkv_server.process.error_forwarding import WINDOW_S

__all__ = ["FailingRequests", "RepeatedElections"]

ELECTIONS_MIN: Final = 5

_STOP_READS: Final = frozenset({"damage", "hung_storage", "copy_room"})
_STOP_WRITES: Final = _STOP_READS | {"impaired", "check_rules"}
"""The checks whose critical findings explain why requests fail. Others, such as an open listener, do not."""


class FailingRequests:
    """Reports the failing requests that neither another critical finding nor the member's state explains."""

    def __init__(
        self,
        streaks: FailureStreaks,
        findings: Callable[[], Iterable[Finding]],
        is_out_of_service: Callable[[], bool],
        status: Callable[[], ConsensusStatus],
    ) -> None:
        """`is_out_of_service` returns whether the node starts, catches up, has wrong data or has lost the quorum."""
        self._streaks = streaks
        self._other_findings = findings
        self._is_out_of_service = is_out_of_service
        self._status = status
        self._term = 0

    def poll(self) -> None:
        """Forget the failures that are explained, so that they are not reported when their cause has passed."""
        self._reset_after_leader_change()
        self._reset_if_explained(self._streaks.writes, _STOP_WRITES)
        self._reset_if_explained(self._streaks.reads, _STOP_READS)

    def _reset_after_leader_change(self) -> None:
        """Keep the brief failures of several leader changes, as in a rolling deploy, from adding up to a warning."""
        status = self._status()
        if status.leader is None or status.term != self._term:
            self._streaks.writes.recurring.count = 0
            self._streaks.reads.recurring.count = 0
        self._term = status.term

    def _reset_if_explained(self, streak: Streak, checks: frozenset[str]) -> None:
        if not streak.has_failures():
            return
        critical = {each.check for each in self._other_findings() if each.severity == "critical" and not each.member}
        if critical & checks or self._is_out_of_service():
            streak.state.count = 0
            streak.recurring.count = 0

    def findings(self) -> Iterator[Finding]:
        self.poll()
        yield from self._streaks.writes.findings()
        yield from self._streaks.reads.findings()


def _had_unrequested_election(status: ConsensusStatus, *, after_term: int) -> bool:
    """Return whether an election that was no leadership transfer took place after the term `after_term`."""
    return after_term < status.figures.get("unrequested_term", 0) <= status.term


class _LeaderLoss(NamedTuple):
    at: float
    is_election: bool
    """If false, only this member lost contact, and found the same leader again."""


class RepeatedElections:
    """Counts how often this member lost its leader: by an election that was no transfer, or by a broken link.

    All rounds of a split vote count as one.
    """

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self._counted_term: int | None = None
        self._led_term = 0
        """The term of the last known leader if that was this member; otherwise 0."""
        self._leader_term: int | None = None
        """The term of the last known leader; None if the engine has restarted since."""
        self._is_leaderless = False
        self._losses: deque[_LeaderLoss] = deque(maxlen=ELECTIONS_MIN)

    def poll(self, status: ConsensusStatus) -> None:
        """Record a loss of the leader once there is a leader again, so that a long interruption counts once."""
        if status.role in ("starting", "stopped"):
            # Finding the same leader after a restart of the engine is no sign of a broken link.
            self._leader_term = None
        if status.leader is None:
            self._is_leaderless = True
            return

        has_found_same_leader = self._is_leaderless and status.term == self._leader_term
        self._is_leaderless = False
        self._leader_term = status.term
        was_deposed = self._was_deposed(status)
        self._led_term = status.term if status.role == "leader" else 0

        if self._counted_term is None:
            # The election of the first leader after this node's start is no loss.
            self._counted_term = status.term
        elif was_deposed or _had_unrequested_election(status, after_term=self._counted_term):
            self._counted_term = status.term
            self._losses.append(_LeaderLoss(self._now(), is_election=True))
        elif has_found_same_leader:
            self._losses.append(_LeaderLoss(self._now(), is_election=False))

    def _was_deposed(self, status: ConsensusStatus) -> bool:
        """Return whether this member has lost its leadership without a transfer.

        A leader that was paused or cut off misses the vote, so it cannot count the election itself.
        """
        last_transfer_term = status.figures.get("transfer_term", inf)
        return last_transfer_term < self._led_term < status.term

    def findings(self) -> Iterator[Finding]:
        """Yield a warning about frequent losses, which describes their most common kind."""
        if len(self._losses) < ELECTIONS_MIN or self._now() - self._losses[0].at >= WINDOW_S:
            return

        elections = sum(loss.is_election for loss in self._losses)
        if elections > ELECTIONS_MIN / 2:
            summary = f"the leader was lost {ELECTIONS_MIN} times or more in the last ten minutes"
            remedy = (
                "Requests wait or fail during each election. Unless leaders have crashed, their network, disk or CPU "
                'is too slow for the timeouts; see "The leader keeps changing" in docs/run/troubleshooting.md'
            )
        else:
            summary = f"it lost contact with the leader {ELECTIONS_MIN} times or more in the last ten minutes"
            remedy = (
                "Its requests wait or fail each time. Check the network between this member and the leader, and "
                'whether either machine stalls; see "The leader keeps changing" in docs/run/troubleshooting.md'
            )
        yield Finding("elections", "warning", summary, remedy)
