"""A logger for code that serves connections.

`logging` lets the exceptions of filters and of most custom handlers through, which would leave a request without a
response.
"""

from __future__ import annotations

import logging
import traceback
from contextlib import suppress
from functools import partialmethod
from typing import Any

__all__ = ["SafeLogger"]


class SafeLogger:
    """Logs like `logging.getLogger(name)`, but prints a failure to stderr instead of raising it."""

    def __init__(self, name: str) -> None:
        self._logger = logging.getLogger(name)

    def _log(self, level: int, message: str, *arguments: object, **options: Any) -> None:
        try:
            self._logger.log(level, message, *arguments, stacklevel=2, **options)
        except Exception:  # noqa: BLE001 - a program that embeds the store has handlers of its own
            # If stderr is closed too, the error cannot be reported anywhere.
            with suppress(OSError, ValueError):
                traceback.print_exc()

    debug = partialmethod(_log, logging.DEBUG)
    info = partialmethod(_log, logging.INFO)
    warning = partialmethod(_log, logging.WARNING)
    error = partialmethod(_log, logging.ERROR)
    exception = partialmethod(_log, logging.ERROR, exc_info=True)
