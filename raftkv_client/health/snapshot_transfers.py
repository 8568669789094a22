"""Extracts the progress of snapshot transfers from the members' statuses."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from raftkv_client.health.models import Survey

__all__ = ["copy_to"]


def copy_to(survey: Survey, node_id: str) -> Mapping[str, Any] | None:
    """Return the progress of the snapshot transfer to a node, as it or the leader reports it; None without one."""
    statuses = (survey.statuses.get(node_id, {}), *survey.statuses.values())
    return next((copy for each in statuses for copy in each.get("copies", ()) if copy["node_id"] == node_id), None)
