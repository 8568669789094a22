"""Separates what makes a node refuse requests from its early warnings, for protocols whose status has only errors."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from raftkv_server.fsm.apply import MOVING, SEALED

__all__ = ["status_errors"]

_REFUSING_CHECKS: Final = ("disk_space", "certificates")
"""While one of these is critical, writes or new connections are refused. A member whose own data differs is not
ready, so `digests` is not among them."""


def status_errors(status: Mapping[str, Any]) -> list[str]:
    """Return why the node with this status refuses some or all requests; empty if it serves them."""
    alarms = [each["summary"] for each in status["findings"] if _is_refusing_alarm(each)]
    return [*status["reasons"], *alarms]


def _is_refusing_alarm(finding: Mapping[str, Any]) -> bool:
    if finding.get("listed_in") != "alarms":
        return False
    if finding["summary"] in (MOVING, SEALED):
        return True
    return finding["check"] in _REFUSING_CHECKS and finding["severity"] == "critical"
