"""The health verdict: a pure function of what a member has measured in the last few seconds.

judge(Facts(fsyncs_s=(0.5, 0.5, 0.6)))  # Impairment("slow_disk", "its disk is slow: ...")
"""

from __future__ import annotations

from statistics import median
from typing import Final, NamedTuple

from raftkv_core.values import Finding

__all__ = ["SLOW_FSYNC_S", "SLOW_POLLS", "STALL_S", "Facts", "Impairment", "judge"]

SLOW_FSYNC_S: Final = 0.1
SLOW_POLLS: Final = 3
"""A disk is slow if this many of the recent polls saw slow fsyncs."""
STALL_S: Final = 5
"""How long a stall must last to count as an impairment: longer than an election or a reconnect takes."""

_CHECK_MTU: Final = "Check the network between the members, including whether large packets pass (MTU)"
_REMEDIES: Final = {
    "slow_disk": "Find what else writes to that disk, or use a faster one",
    "cannot_commit": f"{_CHECK_MTU}, and the followers' disks",
    "unreachable": (
        "If its address has just changed, as that of a replaced pod does, this ends when DNS caches expire. "
        "Otherwise check that the others can reach its Raft port, also with large packets (MTU)"
    ),
    "no_entries": _CHECK_MTU,
    "no_read_barrier": "Check that it can open connections to the leader's Raft port",
    "lagging": "Check the load on its CPU, its storage and its network",
}


class Facts(NamedTuple):
    """The measurements from which a member's health is judged.

    The defaults mean healthy, and also apply where the engine reports nothing.
    """

    fsyncs_s: tuple[float, ...] = ()
    """The fsync latency in each recent poll that saw an fsync, finished or running; the newest is last."""
    hung_storage: str = ""
    """Describes a write to storage that has exceeded `hang_timeout_s`."""
    commit_stalled_s: float = 0
    """How long this leader has waited for its followers to acknowledge an entry, while nothing was committed."""
    no_requests_s: float = 0
    """How long this leader has received no request from another member."""
    no_entries_s: float = 0
    """How long this follower has received nothing, although it lacks entries or cannot verify that it has all."""
    no_barrier_s: float = 0
    """How long its read barriers have failed, although it knows a leader."""
    lagging_s: float = 0
    """How long its applied state has been several seconds old."""


class Impairment(NamedTuple):
    reason: str
    """A fixed code, for programs."""
    detail: str
    """The cause, for people."""

    def finding(self, prefix: str = "impaired, as") -> Finding:
        remedy = _REMEDIES.get(self.reason, "See the node's log")
        is_outage = self.reason == "cannot_commit"
        return Finding("impaired", "critical" if is_outage else "warning", f"{prefix} {self.detail}", remedy)


def judge(facts: Facts) -> Impairment | None:
    """Return the member's most serious impairment; None if it is healthy."""
    slow_s = [seconds for seconds in facts.fsyncs_s if seconds > SLOW_FSYNC_S]
    if facts.hung_storage:
        reason = "hung_storage"
        detail = facts.hung_storage
    elif facts.commit_stalled_s >= STALL_S:
        reason = "cannot_commit"
        detail = "writes cannot commit: no majority acknowledges this leader's entries"
    elif facts.no_requests_s >= STALL_S:
        reason = "unreachable"
        detail = "the other members cannot connect to this leader, or keep losing their connections"
    elif facts.no_entries_s >= STALL_S:
        reason = "no_entries"
        detail = "the node receives no log entries from the leader"
    elif len(slow_s) >= SLOW_POLLS:
        reason = "slow_disk"
        detail = f"its disk is slow: an fsync of the log takes {1_000 * median(slow_s):,.0f} ms"
    elif facts.no_barrier_s >= STALL_S:
        reason = "no_read_barrier"
        detail = "the leader does not confirm its reads"
    elif facts.lagging_s >= STALL_S:
        reason = "lagging"
        detail = "the node applies writes several seconds late"
    else:
        return None

    return Impairment(reason, detail)
