"""What a member reports about its health to another member."""

from __future__ import annotations

import msgspec

from raftkv_server.node.health.verdict import Impairment

__all__ = ["HealthReport"]


class HealthReport(msgspec.Struct, frozen=True, kw_only=True):
    """A member's health summary for its peers.

    Unlike a status, it fits in one small packet, so it crosses links that drop large packets.

    The defaults stand for a member of a release that sends no report.
    """

    impairment: Impairment | None = None
    is_known: bool = False
    can_lead: bool = False
    """Whether the member is ready, has caught up, and knows of no corruption in its data."""
    fsyncs_s: tuple[float, ...] = ()
    """Recent fsync latencies; see `Facts`."""
    idle_s: float = 0
    """How long the member has had no entries to receive, sync or apply."""
    stuck_s: float = 0
    """How long the member has been busy without progress."""
    leader_priority: int = 0
    leader_held_s: int = 0
    """Seconds for which a manual leadership transfer requested at this member remains in force."""
