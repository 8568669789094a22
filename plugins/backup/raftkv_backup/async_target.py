"""Async access to the backup target: runs requests in threads, retries them, and records failures."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from typing import Final, TypeVar

from raftkv_backup.errors import TargetError
from raftkv_backup.settings import BackupSettings
from raftkv_backup.target import Target
from raftkv_core.errors import ConfigError, RaftkvError

__all__ = ["Backoff", "Connection"]

T = TypeVar("T")
RETRY_MAX_S: Final = 30.0

_logger = logging.getLogger("raftkv.backup")


class Backoff:
    """Exponential backoff: each delay is twice the last, up to a maximum."""

    def __init__(self, first_s: float, max_s: float) -> None:
        self._first_s = self._next_s = min(first_s, max_s)
        self._max_s = max_s

    def next_s(self) -> float:
        pause_s = self._next_s
        self._next_s = min(2 * self._next_s, self._max_s)
        return pause_s

    def reset(self) -> None:
        self._next_s = self._first_s


class Connection:
    """An async wrapper around `Target`. It rereads the credentials after a failure, so a fix needs no restart."""

    def __init__(self, settings: BackupSettings) -> None:
        self._settings = settings
        self._target: Target | None = None
        self.reserve_bytes = 0
        self.failures: dict[str, str] = {}
        """The error of each activity whose last attempt failed."""
        self.failures_total = 0

    async def call(self, request: Callable[[Target], T]) -> T:
        """Run `request` on the target in a thread. Raises TargetError, ConfigError, or what `request` raises."""

        def run() -> T:
            target = self._target = self._target or Target(self._settings.target, self._settings.credentials)
            target.reserve_bytes = self.reserve_bytes
            try:
                return request(target)
            except TargetError:
                self._target = None
                raise

        return await asyncio.to_thread(run)

    async def call_until_done(self, activity: str, request: Callable[[Target], T]) -> T:
        """Retry a request with backoff until it succeeds, recording failures under `activity`."""
        backoff = Backoff(self._settings.interval_s / 10, RETRY_MAX_S)
        try:
            while True:
                try:
                    return await self.call(request)
                except (TargetError, ConfigError) as error:
                    self.fail(activity, error)
                await asyncio.sleep(backoff.next_s())
        finally:
            self.failures.pop(activity, None)

    def fail(self, activity: str, error: RaftkvError) -> None:
        self.failures_total += 1
        if self.failures.get(activity) != str(error):
            _logger.warning("%s failed: %s", activity, error)
        self.failures[activity] = str(error)
