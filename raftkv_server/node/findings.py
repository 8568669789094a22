"""Collects what an operator must act on, for the node's status. `raftkv doctor`, the console and the alert
`RaftkvFinding` show every finding without knowing its check.

    findings.watch(space.findings)           # a state: asked for with every status
    findings.tell("backups", [failed])       # a state that another process knows: shown until it tells again
    findings.note(Finding("restarts", ...))  # an event: shown for a while
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Sequence
from typing import Final

from raftkv_core.values import Finding

__all__ = ["EVENT_S", "Findings"]

EVENT_S: Final = 600.0
"""How long an event stays a finding: long enough for an alert to fire, and for its reader to run the doctor."""


class Findings:
    """The findings of one node. Use it on the node's event loop."""

    def __init__(self, now: Callable[[], float] = time.monotonic) -> None:
        self._now = now
        self._finders: list[Callable[[], Iterable[Finding]]] = []
        self._told: dict[str, Sequence[Finding]] = {}
        self._events: dict[str, tuple[float, Finding]] = {}

    def watch(self, *finders: Callable[[], Iterable[Finding]]) -> None:
        """Call these for every status, so also for each probe of readiness: they must be quick, and never block."""
        self._finders += finders

    def tell(self, source: str, findings: Sequence[Finding]) -> None:
        """Replace the findings of `source`."""
        self._told[source] = findings

    def note(self, finding: Finding) -> None:
        """Show a finding for `EVENT_S`, in place of an earlier event of its check."""
        self._events[finding.check] = (self._now() + EVENT_S, finding)

    def __call__(self) -> list[Finding]:
        now = self._now()
        return [
            *(finding for finder in self._finders for finding in finder()),
            *(finding for told in self._told.values() for finding in told),
            *(finding for end, finding in self._events.values() if now < end),
        ]
