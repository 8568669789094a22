"""Logs requests, changes of node and outages. Bodies, headers and queries stay out: they may hold secrets.

Importing `logging` would slow down every start. A program that has not imported it cannot have turned the log on.
"""

from __future__ import annotations

import math
import sys
from functools import cache
from typing import TYPE_CHECKING, Final

from raftkv_client.connections.wire import Request, Response
from raftkv_client.errors import error_of
from raftkv_client.system import clock

if TYPE_CHECKING:
    from logging import Logger

__all__ = ["INFO", "REMINDER_S", "OutageLog", "is_logging_requests", "log_attempt", "log_change_of_node"]

_DEBUG: Final = 10
INFO: Final = 20
_WARNING: Final = 30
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

    def __init__(self, level: int = _WARNING) -> None:
        self._level = level
        self._began_at = self._logged_at = -math.inf
        self.is_reported = False
        """Whether the last line reported a failure."""

    def note_failure(self, message: str, *arguments: object) -> None:
        now = clock()
        if now - self._logged_at < REMINDER_S:
            return
        self._logged_at = now
        if self.is_reported:
            self._log(f"{message} (for %.0f s now)", *arguments, now - self._began_at)
        else:
            self._began_at, self.is_reported = now, True
            self._log(message, *arguments)

    def note_success(self, message: str, *arguments: object) -> None:
        if self.is_reported:
            self.is_reported = False
            self._log(f"{message}, after %.0f s", *arguments, clock() - self._began_at)

    def _log(self, message: str, *arguments: object) -> None:
        if self._level >= _WARNING or "logging" in sys.modules:
            _logger().log(self._level, message, *arguments)


def _describe(result: Response | BaseException) -> str:
    if isinstance(result, GeneratorExit):
        return "cancelled"
    if isinstance(result, BaseException):
        return f"no answer ({type(result.__cause__ or result).__name__})"
    if result.status < 300:
        return str(result.status)
    return f"{result.status} {error_of(result.status, bytes(result.body)).code}"
