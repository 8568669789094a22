"""Extracts the backup service's progress from the leader's metrics. The service reports its findings itself."""

from __future__ import annotations

from typing import Any

from raftkv_client.health.models import Survey, figure

__all__ = ["summary"]


def summary(survey: Survey) -> dict[str, Any] | None:
    """Return the leader's backup lag and the age of its last full backup; None if it reports neither."""
    figures = figure(survey.statuses.get(survey.leader or "", {}), "services", "backup") or {}
    if "unsaved_s" not in figures:
        return None
    return {"unsaved_s": figures["unsaved_s"], "full_age_s": figures.get("full_age_s")}
