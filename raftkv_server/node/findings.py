"""Collects findings (problems that need an operator), for the node's status.

`raftkv doctor`, the console and the alert `RaftkvFinding` show every finding without knowing its check.

    findings.watch(space.findings)           # a state: polled for every status
    findings.tell("backups", [failed])       # a state that another process knows: shown until its next report
    findings.note(Finding("crashes", ...))   # an event: shown for a while
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Sequence
from typing import Literal

from raftkv_core.values import Finding
from raftkv_server.process.error_forwarding import LASTING, WINDOW_S

__all__ = ["Findings", "summaries"]


def summaries(findings: Iterable[Finding], field: Literal["alarms", "warnings"]) -> list[str]:
    """Return the one-line summaries of the problems (findings) that the status lists as "alarms" or "warnings"."""
    return [finding.summary for finding in findings if finding.listed_in == field]


class Findings:
    """Collects one node's findings: problems reported to the operator. Use it on the node's event loop."""

    def __init__(self, now: Callable[[], float] = time.monotonic) -> None:
        self._now = now
        self._finders: list[Callable[[], Iterable[Finding]]] = []
        self._told: dict[str, Sequence[Finding]] = {}
        self._events: dict[tuple[str, str], tuple[float, Finding]] = {}

    def watch(self, *finders: Callable[[], Iterable[Finding]]) -> None:
        """Register functions that return findings.

        They run for every status and readiness probe, so they must be quick and never block.
        """
        self._finders += finders

    def tell(self, source: str, findings: Sequence[Finding]) -> None:
        """Replace the health problems that `source` reported earlier."""
        self._told[source] = findings

    def note(self, finding: Finding) -> None:
        """Report a one-time finding for `WINDOW_S`, replacing an earlier one with the same check and severity."""
        self._events[finding.check, finding.severity] = (self._now() + WINDOW_S, finding)
        if finding.severity != "note":
            self._events.pop((finding.check, "note"), None)

    def take_incidents(self, incidents: Iterable[Finding]) -> None:
        """Add the incidents reported by the node's processes as findings."""
        for finding in incidents:
            if finding.check in LASTING:
                self.tell(finding.summary, [finding])
            else:
                self.note(finding)

    def __call__(self) -> list[Finding]:
        now = self._now()
        polled = [finding for finder in self._finders for finding in finder()]
        reported = [finding for told in self._told.values() for finding in told]
        recent = [finding for end, finding in self._events.values() if now < end]
        return polled + reported + recent
