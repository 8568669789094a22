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
    """Decide from one poll of etcd whether its clients have left, so that RaftKV may take over.

    `has_settled` says that requests from before the clients were cut off have had time to finish.
    """
    if not (activity.last_write or activity.renewed_leases or activity.open_streams):
        return Verdict.QUIET
    if not has_settled:
        return Verdict.SETTLING
    if activity.last_write:
        return Verdict.STILL_WRITTEN
    if activity.renewed_leases:
        return Verdict.STILL_RENEWED
    return Verdict.STILL_WATCHED
