"""Decides whether all clients have left etcd, so that RaftKV may accept writes.

`cutover.py` gathers the input.
"""

from __future__ import annotations

from enum import Enum, auto
from typing import NamedTuple

__all__ = ["Activity", "Verdict", "decide_cut"]


class Activity(NamedTuple):
    """The client activity found by one poll of etcd."""

    last_write: int = 0
    """The revision of the newest client write that is not yet copied to RaftKV; 0 if none."""
    renewed_leases: str = ""
    open_streams: str = ""


class Verdict(Enum):
    QUIET = auto()
    """etcd has no client activity, so RaftKV may accept writes."""
    SETTLING = auto()
    """Requests from before the cutover may still be finishing; poll again."""
    STILL_WRITTEN = auto()
    STILL_RENEWED = auto()
    STILL_WATCHED = auto()
    """Streams are still open. The operator can override only this verdict, as a dead client's stream may linger."""


def decide_cut(activity: Activity, *, has_settled: bool) -> Verdict:
    """Decide from one poll whether to cut over. `has_settled`: in-flight requests had time to finish before it."""
    if not any(activity):
        return Verdict.QUIET
    if not has_settled:
        return Verdict.SETTLING
    if activity.last_write:
        return Verdict.STILL_WRITTEN
    if activity.renewed_leases:
        return Verdict.STILL_RENEWED
    return Verdict.STILL_WATCHED
