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
    """Convert an old node's plain-text alarms to findings, choosing the check by the alarm's text."""
    for text in status.get("alarms", ()):
        data_mismatch = re.match(r"the data of (.+) differs at ", text)
        if data_mismatch:
            suspects = data_mismatch[1].split(" and ")
            # The alarm remains after the faulty member was replaced, and is then obsolete.
            if any(node_id in voters for node_id in suspects):
                only_suspect = suspects[0] if len(suspects) == 1 else ""
                yield _finding("digests", "critical", text, listed_in="alarms", member=only_suspect)
        elif text.startswith("only deletes and locks are accepted"):
            yield _finding("disk_space", "critical", text, listed_in="alarms")
        elif text.startswith("TLS: "):
            severity = "critical" if " expired on " in text else "warning"
            yield _finding("certificates", severity, text, listed_in="alarms")
        else:
            yield _finding("alarm", "warning", text, listed_in="alarms")


def _warnings(status: Status) -> Iterator[dict[str, str]]:
    """Convert an old node's plain-text warnings to findings.

    Warnings about insecure listeners are skipped, since a separate check reports those from the status's own fields.
    """
    skipped_phrases = list(status.get("insecure_listeners", ()))
    if any(listener["name"] == "raft" for listener in status.get("exposed_listeners", ())):
        # This is how the warning about unencrypted Raft traffic begins.
        skipped_phrases.append("TLS: clients use it, but members")
    for text in status.get("warnings", ()):
        if not any(phrase in text for phrase in skipped_phrases):
            check = "admin_token" if text.startswith("the last admin's token") else "configuration"
            yield _finding(check, "warning", text, listed_in="warnings")


def _finding(check: str, severity: str, summary: str, listed_in: str, member: str = "") -> dict[str, str]:
    remedy, command = _REMEDIES[check]
    texts = {"summary": summary, "remedy": remedy, "command": command}
    return {"check": check, "severity": severity, **texts, "member": member, "listed_in": listed_in}
