"""Collects the health findings that the nodes include in their own status."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from raftkv_client.health.models import Finding, Survey, listed

__all__ = ["findings"]


def findings(survey: Survey, made: Iterable[Finding]) -> Iterator[Finding]:
    """Yield the findings that the nodes report themselves, merged if identical, and prefixed with the nodes' ids.

    `made` holds the findings of the cluster-wide checks, which are not repeated.
    """
    reporters: dict[Finding, list[str]] = {}
    space_alarms: set[Finding] = set()
    for node_id, row in _rows_to_report(survey, made):
        finding = Finding(row["check"], row["severity"], None, row["summary"], row["remedy"], row["command"])
        if node_id not in reporters.setdefault(finding, []):
            reporters[finding].append(node_id)
        if finding.check == "disk_space" and row.get("listed_in") == "alarms":
            space_alarms.add(finding)

    for finding, node_ids in reporters.items():
        summary = f"{listed(node_ids)}: {finding.summary}"
        if finding in space_alarms:
            # All members raise this alarm if one of them is low on space, so it must not blame its reporters.
            yield finding._replace(summary=f"reported by {summary}")
        else:
            only_reporter = node_ids[0] if len(node_ids) == 1 else None
            yield finding._replace(node_id=only_reporter, summary=summary)


def _rows_to_report(survey: Survey, made: Iterable[Finding]) -> Iterator[tuple[str, Mapping[str, Any]]]:
    """Yield each finding in a node's status with the node's id, unless the cluster-wide checks (`made`) cover it."""
    covered = {(finding.check, finding.severity) for finding in made}
    for node_id, status in survey.answers.items():
        for row in status["findings"]:
            is_alarm_or_warning = bool(row.get("listed_in"))
            if is_alarm_or_warning and (row["check"], row["severity"]) in covered:
                # The cluster-wide finding of the same check is more detailed.
                continue
            is_about_absent_member = row.get("member") in survey.unreachable and row["member"] not in survey.answers
            if is_about_absent_member:
                # The cluster-wide checks already report that member as unreachable.
                continue
            yield node_id, row
