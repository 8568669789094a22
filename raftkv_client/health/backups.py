"""What the members' figures say about the service `backup`. Its own findings come with their statuses."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final

from raftkv_client.health.survey import Finding, Survey, figure, listed

__all__ = ["findings", "summary"]

STARTING_S: Final = 30.0
"""A node that has run for less may not have heard from its services yet."""


def summary(survey: Survey) -> dict[str, Any] | None:
    """Return how far the leader's backups are; None if it makes none, or did not answer."""
    figures = figure(survey.statuses.get(survey.leader or "", {}), "services", "backup") or {}
    if "unsaved_s" not in figures:
        return None
    return {"unsaved_s": figures["unsaved_s"], "full_age_s": figures.get("full_age_s")}


def findings(survey: Survey) -> Iterator[Finding]:
    """Only the leader makes backups, so every member needs the service."""
    lacking = [
        node_id
        for node_id, status in survey.answers.items()
        if figure(status, "services", "backup") is None and status.get("uptime_s", 0) > STARTING_S
    ]
    if lacking and any(figure(status, "services", "backup") is not None for status in survey.answers.values()):
        text = (
            f"the service 'backup' does not run on {listed(lacking)}: no backups are made while such a member leads"
        )
        remedy = "Give every member the same [service] and [service.backup], and restart it"
        yield Finding("backup_members", "warning", None, text, remedy)
