"""Runs one service plugin while its node is eligible, and reports failures to `raftkv doctor`.

A process runs its service once. After a failure or the loss of leadership it exits, and the supervisor starts a new
one, so that no task, thread or connection of the last run survives.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any, Final

from raftkv_core.errors import RaftkvError, RequestError
from raftkv_core.hookspecs import ServicePlugin
from raftkv_core.interfaces.extensions import Service
from raftkv_core.interfaces.transport import Finding, Store

__all__ = ["ServiceRunner"]

POLL_INTERVAL_S: Final = 0.5
"""Interval between polls of the node's role."""
RECOVERED_S: Final = 60.0
"""A failure is reported until the service's next process has run this long."""

_logger = logging.getLogger("raftkv.service")


class ServiceRunner:
    """Runs a service plugin once: waits until the node is eligible, and stops the service when it no longer is."""

    def __init__(self, store: Store, plugin: ServicePlugin, settings: Any, load: Callable[[], Service]) -> None:
        """Prepare to run the service `plugin` with `store` and `settings`.

        `load` imports the service; a follower that waits for leadership never calls it.
        """
        self._store = store
        self._plugin = plugin
        self._settings = settings
        self._load = load
        self._source = f"{plugin.name}.process"
        """Source name for process failures, kept separate from the service's own findings."""

    async def run(self, stop: asyncio.Event, ending: Callable[[], object]) -> bool:
        """Run a service plugin until it ends, `stop` is set, or the node loses the leadership that it needs.

        Calls `ending` before it cancels the service. A service should run for ever, so one that ends by itself has
        failed: that is reported to the node's health checks, and the result is False.
        """
        await self._clear_earlier_reports()
        recovery_timer = asyncio.ensure_future(self._clear_failure_after_delay())
        stop_requested = asyncio.ensure_future(stop.wait())
        started = asyncio.Event()
        service = asyncio.ensure_future(self._run_when_eligible(started))
        leadership_lost = asyncio.ensure_future(self._wait_for_leadership_loss(started))
        await asyncio.wait([service, leadership_lost, stop_requested], return_when=asyncio.FIRST_COMPLETED)

        ending()
        has_failed = service.done() and not stop.is_set()
        tasks = (recovery_timer, stop_requested, service, leadership_lost)
        for task in tasks:
            task.cancel()

        await asyncio.wait(tasks)
        error = None if service.cancelled() else service.exception()
        if error is not None:
            _logger.error("the service failed", exc_info=error)
        if has_failed:
            await self.report(_describe(error))
        return not has_failed

    async def _clear_earlier_reports(self) -> None:
        """Clear the findings and metrics that an earlier run of the service has published."""
        await self._report_findings(self._plugin.name, [])
        with suppress(RequestError):
            await self._store.tell_figures(self._plugin.name, {})

    async def report(self, how: str) -> None:
        """Report to `raftkv doctor` that the service has stopped; `how` describes the cause."""
        name = self._plugin.name
        remedy = f"It restarts automatically. The node's log has the cause, in the lines with process={name}"
        await self._report_findings(
            self._source, [Finding("service_failed", "warning", f"the service {name} {how}", remedy)]
        )

    async def _run_when_eligible(self, started: asyncio.Event) -> None:
        while not await self._may_run(to_start=True):  # noqa: ASYNC110 - polls another process
            await asyncio.sleep(POLL_INTERVAL_S)
        service = self._load()
        _logger.info("service started")
        started.set()
        await service(self._store, self._settings)

    async def _wait_for_leadership_loss(self, started: asyncio.Event) -> None:
        """Return when a running service has lost the leadership that it needs."""
        if not self._plugin.leader_only:
            # This service needs no leadership, so wait for ever.
            await asyncio.Event().wait()

        await started.wait()
        while await self._may_run(to_start=False):  # noqa: ASYNC110 - polls another process
            await asyncio.sleep(POLL_INTERVAL_S)
        _logger.info("the node is no longer the leader, so the service stops")

    async def _may_run(self, *, to_start: bool) -> bool:
        """Return whether the service may start or keep running, given the node's readiness and role.

        A service starts only on a ready node, or its first request would fail after each start of a cluster.
        """
        try:
            status = await self._store.status()
        except RequestError:
            # The node is down, so it is not the leader.
            return False
        if to_start and not status["ready"]:
            return False
        return status["role"] == "leader" or not self._plugin.leader_only

    async def _clear_failure_after_delay(self) -> None:
        await asyncio.sleep(RECOVERED_S)
        while not await self._report_findings(self._source, []):  # noqa: ASYNC110 - polls another process
            await asyncio.sleep(POLL_INTERVAL_S)

    async def _report_findings(self, source: str, findings: Sequence[Finding]) -> bool:
        """Send findings for `raftkv doctor` to the node; return whether that succeeded."""
        try:
            await self._store.tell_findings(source, findings)
        except RequestError:
            return False
        return True


def _describe(error: BaseException | None) -> str:
    """Describe why the service stopped. Other libraries' error texts may hold secrets, so they go only to the log."""
    if error is None:
        return "exited unexpectedly"
    return f"failed: {error}" if isinstance(error, RaftkvError) else f"failed with {type(error).__name__}"
