"""What a member reports about its health to another member."""

from __future__ import annotations

import msgspec

from raftkv_server.node.health.verdict import Impairment

__all__ = ["HealthReport"]


class HealthReport(msgspec.Struct, frozen=True, kw_only=True):
    """Unlike a status, this fits into one small packet, so it also crosses a link that drops large ones.

    The defaults stand for a member of a release that sends no report.
    """

    impairment: Impairment | None = None
    is_known: bool = False
    can_lead: bool = False
    """It is ready, has caught up, and knows of no corruption in its data."""
    fsyncs_s: tuple[float, ...] = ()
    """See `Facts`."""
    idle_s: float = 0
    """See `FactCollector`."""
    leader_priority: int = 0
    leader_held_s: int = 0
    """How long a transfer that an operator requested at this member still stands."""
