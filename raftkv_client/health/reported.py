"""Passes on the findings that nodes make themselves, whatever their checks are."""

from __future__ import annotations

from collections.abc import Iterator

from raftkv_client.health.survey import Finding, Survey, listed

__all__ = ["findings"]


def findings(survey: Survey) -> Iterator[Finding]:
    """Put the node's id before each summary. What several nodes report alike is one finding."""
    reporters: dict[Finding, list[str]] = {}
    for node_id, status in survey.answers.items():
        for each in status.get("findings", ()):
            if each.get("member") in survey.away and each["member"] not in survey.answers:
                continue
            finding = Finding(each["check"], each["severity"], None, each["summary"], each["remedy"], each["command"])
            if node_id not in reporters.setdefault(finding, []):
                reporters[finding].append(node_id)
    for finding, nodes in reporters.items():
        one = nodes[0] if len(nodes) == 1 else None
        yield finding._replace(node_id=one, summary=f"{listed(nodes)}: {finding.summary}")
