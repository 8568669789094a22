"""Decides whether etcd has lost all its clients, so that RaftKV may take writes. `cut_over.py` gathers the facts."""

from __future__ import annotations

from enum import Enum, auto
from typing import NamedTuple

__all__ = ["Activity", "Verdict", "decide_cut"]


class Activity(NamedTuple):
    """The signs of clients that one look at etcd has found."""

    last_write: int = 0
    """The revision of the newest write by a client that RaftKV lacks; 0 if there is none."""
    renewed_leases: str = ""
    open_streams: str = ""


class Verdict(Enum):
    QUIET = auto()
    """RaftKV may take writes."""
    SETTLING = auto()
    """Requests from before the cut may still be ending. Look again."""
    STILL_WRITTEN = auto()
    STILL_RENEWED = auto()
    STILL_WATCHED = auto()
    """The only refusal that the operator can override, as a dead client's stream may stay open."""


def decide_cut(activity: Activity, *, has_settled: bool) -> Verdict:
    """Judge one look at etcd. `has_settled` says that it began long enough after the cut."""
    if not any(activity):
        return Verdict.QUIET
    if not has_settled:
        return Verdict.SETTLING
    if activity.last_write:
        return Verdict.STILL_WRITTEN
    if activity.renewed_leases:
        return Verdict.STILL_RENEWED
    return Verdict.STILL_WATCHED
