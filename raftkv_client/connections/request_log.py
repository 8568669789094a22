"""Logs requests and changes of node. Bodies, headers, queries and error messages stay out: they may hold secrets.

Importing `logging` would slow down every start. A program that has not imported it cannot have turned the log on.
"""

from __future__ import annotations

import sys
from functools import cache
from typing import TYPE_CHECKING, Final

from raftkv_client.connections.wire import Request, Response
from raftkv_client.errors import error_of

if TYPE_CHECKING:
    from logging import Logger

__all__ = ["is_logging_requests", "log_attempt", "log_change_of_node"]

_DEBUG: Final = 10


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


def _describe(result: Response | BaseException) -> str:
    if isinstance(result, GeneratorExit):
        return "cancelled"
    if isinstance(result, BaseException):
        return f"no answer ({type(result.__cause__ or result).__name__})"
    if result.status < 300:
        return str(result.status)
    return f"{result.status} {error_of(result.status, bytes(result.body)).code}"
