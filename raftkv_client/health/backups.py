"""What the members' figures say about the service `backup`. Its own findings come with their statuses."""

from __future__ import annotations

from typing import Any

from raftkv_client.health.survey import Survey, figure

__all__ = ["summary"]


def summary(survey: Survey) -> dict[str, Any] | None:
    """Return how far the leader's backups are; None if it makes none, or did not answer."""
    figures = figure(survey.statuses.get(survey.leader or "", {}), "services", "backup") or {}
    if "unsaved_s" not in figures:
        return None
    return {"unsaved_s": figures["unsaved_s"], "full_age_s": figures.get("full_age_s")}
