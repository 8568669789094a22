"""A rate-limited log of slow operations. When a disk stalls, every request is slow, and a few lines say as much."""

from __future__ import annotations

import time
from collections.abc import Callable
from math import inf
from typing import Final

from raftkv_server._util.safe_logger import SafeLogger

__all__ = ["SlowLog", "slow_requests"]

LINES_MAX: Final = 10
WINDOW_S: Final = 10.0


class SlowLog:
    """Writes at most `LINES_MAX` lines in `WINDOW_S`.

    The next line that is logged reports the number of dropped lines in its field `suppressed`.
    """

    def __init__(self, write: Callable[..., None], now: Callable[[], float], threshold_s: float = inf) -> None:
        self.threshold_s = threshold_s
        """The duration from which an operation is slow. Callers check it before they gather a line's fields."""
        self._write = write
        self._now = now
        self._window_end = -inf
        self._lines = self._suppressed = 0

    def log(self, **fields: object) -> None:
        """Write a line with these fields, or count it as suppressed if the window's limit is reached."""
        now = self._now()
        if now >= self._window_end:
            self._window_end = now + WINDOW_S
            self._lines = 0

        if self._lines >= LINES_MAX:
            self._suppressed += 1
            return

        if self._suppressed:
            fields["suppressed"] = self._suppressed
            self._suppressed = 0

        self._lines += 1
        self._write(**fields)


def _write_request(**fields: object) -> None:
    SafeLogger("raftkv.slow").warning("slow request", extra={"fields": fields})


slow_requests: Final = SlowLog(_write_request, time.monotonic)
"""The slow-request log of this process. It is off until `configure_logging` sets its threshold."""
