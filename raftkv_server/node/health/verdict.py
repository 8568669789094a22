"""The health verdict: a pure function of what a member has measured in the last few seconds.

judge(Facts(fsyncs_s=(0.5, 0.5, 0.6)))  # Impairment("slow_disk", "its disk is slow: ...")
"""

from __future__ import annotations

from collections.abc import Iterator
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
    return next(_impairments(facts), None)


def _impairments(facts: Facts) -> Iterator[Impairment]:
    """Yield each health problem that a member's measurements show, the most serious first."""
    if facts.hung_storage:
        yield Impairment("hung_storage", facts.hung_storage)
    if facts.commit_stalled_s >= STALL_S:
        yield Impairment("cannot_commit", "writes cannot commit: no majority acknowledges this leader's entries")
    if facts.no_requests_s >= STALL_S:
        detail = "the other members cannot connect to this leader, or keep losing their connections"
        yield Impairment("unreachable", detail)
    if facts.no_entries_s >= STALL_S:
        yield Impairment("no_entries", "the node receives no log entries from the leader")

    slow_fsyncs_s = [seconds for seconds in facts.fsyncs_s if seconds > SLOW_FSYNC_S]
    if len(slow_fsyncs_s) >= SLOW_POLLS:
        typical_ms = 1_000 * median(slow_fsyncs_s)
        yield Impairment("slow_disk", f"its disk is slow: an fsync of the log takes {typical_ms:,.0f} ms")

    if facts.no_barrier_s >= STALL_S:
        yield Impairment("no_read_barrier", "the leader does not confirm its reads")
    if facts.lagging_s >= STALL_S:
        yield Impairment("lagging", "the node applies writes several seconds late")
