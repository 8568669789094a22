"""Collects the health findings that the nodes include in their own status."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from raftkv_client.health.models import Finding, Survey, listed

__all__ = ["findings"]


def findings(survey: Survey, made: Iterable[Finding]) -> Iterator[Finding]:
    """Yield the nodes' own findings, prefixed with their node ids and merged if identical.

    An alarm or warning is omitted if `made` has a finding of the same check, which is more detailed.
    """
    covered = {(finding.check, finding.severity) for finding in made}
    reporters: dict[Finding, list[str]] = {}
    space_alarms: set[Finding] = set()
    for node_id, status in survey.answers.items():
        for each in status["findings"]:
            if each.get("listed_in") and (each["check"], each["severity"]) in covered:
                continue
            is_about_absent_member = each.get("member") in survey.unreachable and each["member"] not in survey.answers
            if is_about_absent_member:  # the cluster checks report that member
                continue
            finding = Finding(each["check"], each["severity"], None, each["summary"], each["remedy"], each["command"])
            if node_id not in reporters.setdefault(finding, []):
                reporters[finding].append(node_id)
            if finding.check == "disk_space" and each.get("listed_in") == "alarms":
                space_alarms.add(finding)

    for finding, nodes in reporters.items():
        summary = f"{listed(nodes)}: {finding.summary}"
        if finding in space_alarms:  # healthy members raise this alarm too
            yield finding._replace(summary=f"reported by {summary}")
        else:
            yield finding._replace(node_id=nodes[0] if len(nodes) == 1 else None, summary=summary)
