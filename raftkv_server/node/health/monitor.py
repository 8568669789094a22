"""Periodically evaluates this member's health, and logs and publishes changes."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from math import inf
from typing import Any, Final

from raftkv_core.interfaces.consensus import Clock
from raftkv_core.values import Finding
from raftkv_server.node.health.sample_aggregation import POLL_INTERVAL_S, FactCollector, Sample
from raftkv_server.node.health.verdict import Impairment, judge

__all__ = ["HealthMonitor"]

LOG_INTERVAL_S: Final = 60.0
"""Least time between two warnings with the same reason."""


class HealthMonitor:
    def __init__(self, sample: Callable[[], Sample], clock: Clock, logger: Any) -> None:
        self._sample = sample
        self._clock = clock
        self._logger = logger
        self.collector = FactCollector()
        self.impairment: Impairment | None = None
        self.on_change: Callable[[str], None] = lambda _reason: None
        """Called with the new reason, or with "" when the member is healthy again."""
        self._warned_at: dict[str, float] = {}
        self._has_warned = False

    @property
    def reason(self) -> str:
        return self.impairment.reason if self.impairment else ""

    def is_starved(self) -> bool:
        return self.reason == "no_entries"

    async def run(self) -> None:
        while True:
            self.poll()
            await self._clock.sleep(POLL_INTERVAL_S)

    def poll(self) -> None:
        previous_reason = self.reason
        self.collector.add(self._sample())
        self.impairment = judge(self.collector.facts)
        if self.reason != previous_reason:
            self.on_change(self.reason)
        self._log()

    def _log(self) -> None:
        """Warn of an impairment at most once per `LOG_INTERVAL_S`, and log when one that was reported has ended."""
        now = self._clock.monotonic()
        if self.impairment is None:
            if self._has_warned:
                self._logger.info("this member is no longer impaired: its health checks pass")
            self._has_warned = False
        elif now - self._warned_at.get(self.reason, -inf) >= LOG_INTERVAL_S:
            self._warned_at[self.reason] = now
            self._has_warned = True
            self._logger.warning("this member is impaired: a health check failed", **self.impairment._asdict())

    def findings(self) -> Iterator[Finding]:
        if self.impairment and self.reason != "hung_storage":  # `HangMonitor` reports that
            yield self.impairment.finding()
