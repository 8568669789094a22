"""Notices a storage whose writer thread does not return, as after a lost disk request or a deadlock in a plugin.

The event loop keeps running meanwhile, so the process's heartbeat does not reveal the hang.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any, Final

from raftkv_core.config import Config, NodeSettings
from raftkv_core.errors import Unavailable
from raftkv_core.interfaces.consensus import Clock
from raftkv_core.values import Finding
from raftkv_server.process.heartbeat import set_stuck

__all__ = ["HangMonitor"]

POLL_INTERVAL_S: Final = 1.0


class HangMonitor:
    """Detects a hung storage write while `run` is running.

    It counts polls instead of elapsed time, so that a suspended machine is not mistaken for a hang.
    """

    def __init__(self, config: Config, current_job: Callable[[], object], clock: Clock, logger: Any) -> None:
        """Create a monitor for the storage's writer thread.

        `current_job` returns an object that identifies the thread's current work, or None while the thread is idle.
        """
        self._storage_name = config.storage.name
        self._timeout_s = config.node.hang_timeout_s or NodeSettings().hang_timeout_s
        self._current_job = current_job
        self._clock = clock
        self._logger = logger
        self._job: object = None
        self._job_s = 0.0

    async def run(self) -> None:
        while True:
            self._poll()
            await self._clock.sleep(POLL_INTERVAL_S)

    def _poll(self) -> None:
        """Update for how long the writer thread has run the same job, and report when that becomes a hang."""
        job = self._current_job()
        was_stuck = bool(self.reason())
        self._job_s = self._job_s + POLL_INTERVAL_S if job is not None and job is self._job else 0.0
        self._job = job

        reason = self.reason()
        set_stuck(bool(reason))
        if reason and not was_stuck:
            self._logger.error(reason)

    def is_stalled(self) -> bool:
        """Return whether the current write has outlasted a poll interval."""
        return self._job_s > 0

    def reason(self) -> str:
        """Return a message for the readiness check if a storage write hangs; otherwise ""."""
        if self._job_s < self._timeout_s or self._job is not self._current_job():
            return ""
        return f"its storage {self._storage_name!r} has not finished a write for over {self._timeout_s:g} s"

    def refuse(self) -> None:
        """Raise Unavailable if storage hangs, since a read would block."""
        reason = self.reason()
        if reason:
            raise Unavailable(f"this node cannot read, as {reason}; use another member")

    def findings(self) -> Iterator[Finding]:
        reason = self.reason()
        if reason:
            remedy = "Check its disk. Unless the node is restarted by its supervisor soon, restart it"
            yield Finding("hung_storage", "critical", reason, remedy)
