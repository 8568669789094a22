"""Logs requests, failovers and outages. Bodies, headers and queries are omitted: they may hold secrets.

Importing `logging` would slow down every start. A program that has not imported it gets only the warnings.
"""

from __future__ import annotations

import math
import sys
from functools import cache
from typing import TYPE_CHECKING, Final

from raftkv_client.connections.http_codec import Request, Response
from raftkv_client.errors import error_of
from raftkv_client.system import clock

if TYPE_CHECKING:
    from logging import Logger

__all__ = ["OUTAGE_MIN_S", "REMINDER_S", "OutageLog", "is_logging_requests", "log_attempt", "log_change_of_node"]

_DEBUG: Final = 10
OUTAGE_MIN_S: Final = 3.0
"""Requests that fail for a shorter time, as during an election, cause no warning."""
REMINDER_S: Final = 60.0


@cache
def _logger() -> Logger:
    import logging  # noqa: PLC0415

    return logging.getLogger("raftkv_client")


def is_logging_requests() -> bool:
    return "logging" in sys.modules and _logger().isEnabledFor(_DEBUG)


def log_attempt(url: str, request: Request, result: Response | BaseException, attempt: int, took_s: float) -> None:
    path = request.target.partition("?")[0]
    outcome = _describe(result)
    _logger().debug("%s %s at %s: %s, attempt %d, %.1f ms", request.method, path, url, outcome, attempt, took_s * 1e3)


def log_change_of_node(old_url: str, new_url: str, reason: str) -> None:
    if "logging" in sys.modules:
        _logger().info("switching from %s to %s: %s", old_url, new_url, reason)


class OutageLog:
    """Logs when failures begin, a reminder every `REMINDER_S`, and when they end. Failures that alternate with
    successes cause no more than two lines in that time."""

    def __init__(self, grace_s: float = 0.0) -> None:
        """Create a log that stays quiet until failures have lasted for `grace_s` without a success."""
        self.grace_s = grace_s
        self._began_at = self._logged_at = -math.inf
        self.is_failing = False
        self._is_reported = False

    def note_failure(self, message: str, *arguments: object) -> None:
        """Record a failure. Log it if the grace period is over, and nothing was logged for `REMINDER_S`."""
        now = clock()
        if not self.is_failing:
            self._began_at = now
            self.is_failing = True

        if now - self._began_at < self.grace_s or now - self._logged_at < REMINDER_S:
            return
        if self._is_reported:
            message += f" (for {now - self._began_at:.0f} s now)"

        self._logged_at = now
        self._is_reported = True
        _logger().warning(message, *arguments)

    def note_success(self, message: str, *arguments: object) -> None:
        self.is_failing = False
        if self._is_reported:
            self._is_reported = False
            message += f", after {clock() - self._began_at:.0f} s"
            _logger().warning(message, *arguments)


def _describe(result: Response | BaseException) -> str:
    if isinstance(result, GeneratorExit):
        return "cancelled"
    if isinstance(result, BaseException):
        return f"no answer ({type(result.__cause__ or result).__name__})"
    if result.status < 300:
        return str(result.status)
    return f"{result.status} {error_of(result.status, bytes(result.body)).code}"
