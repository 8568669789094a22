"""Converts the plain-text alarms and warnings of releases before 0.1.5 into structured findings.

No other module may match on message texts. These texts are released, so they never change.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from typing import Final

from raftkv_client.health.models import Status, Survey

__all__ = ["add_findings"]

_REMEDIES: Final = {
    "admin_token": (
        "Make another one. After that date, this needs --config on a member's machine",
        "raftkv token add NAME --admin",
    ),
    "alarm": ("The node's log says more", ""),
    "certificates": (
        "Replace the files; no restart is needed. If `raftkv init` made them, it also renews them",
        "raftkv init FOLDER --renew",
    ),
    "configuration": ("Correct it on that machine, and check the result there", "raftkv config check FILE"),
    "digests": ("Compare all members before you replace one", "raftkv doctor"),
    "disk_space": ("Give that node more space, or delete keys", ""),
}


def add_findings(survey: Survey) -> Survey:
    """Return a copy of the survey in which old nodes' plain-text alarms and warnings are also listed as
    `findings`.
    """
    statuses = dict(survey.statuses)
    for node_id, status in survey.answers.items():
        findings = status.get("findings", ())
        if not any(each.get("listed_in") for each in findings):
            statuses[node_id] = {
                **status,
                "findings": [*_alarms(status, survey.voters), *_warnings(status), *findings],
            }
    return survey._replace(statuses=statuses)


def _alarms(status: Status, voters: Sequence[str]) -> Iterator[dict[str, str]]:
    """Convert an old node's alarms to findings, choosing the check by the alarm's text."""
    for text in status.get("alarms", ()):
        differs = re.match(r"the data of (.+) differs at ", text)
        if differs:
            nodes = differs[1].split(" and ")
            if any(node_id in voters for node_id in nodes):  # the alarm outlives a member that was replaced
                yield _finding("digests", "critical", text, "alarms", nodes[0] if len(nodes) == 1 else "")
        elif text.startswith("only deletes and locks are accepted"):
            yield _finding("disk_space", "critical", text, "alarms")
        elif text.startswith("TLS: "):
            yield _finding("certificates", "critical" if " expired on " in text else "warning", text, "alarms")
        else:
            yield _finding("alarm", "warning", text, "alarms")


def _warnings(status: Status) -> Iterator[dict[str, str]]:
    """Convert an old node's warnings to findings, except those that the listener check already reports."""
    reported = list(status.get("insecure_listeners", ()))
    if any(each["name"] == "raft" for each in status.get("exposed_listeners", ())):
        reported.append("TLS: clients use it, but members")
    for text in status.get("warnings", ()):
        if not any(words in text for words in reported):
            check = "admin_token" if text.startswith("the last admin's token") else "configuration"
            yield _finding(check, "warning", text, "warnings")


def _finding(check: str, severity: str, summary: str, listed_in: str, member: str = "") -> dict[str, str]:
    remedy, command = _REMEDIES[check]
    texts = {"summary": summary, "remedy": remedy, "command": command}
    return {"check": check, "severity": severity, **texts, "member": member, "listed_in": listed_in}
