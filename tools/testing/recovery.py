"""Measures how long it takes until request latency is back to normal after a fault."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from typing import Final

__all__ = ["measure_recovery_s"]

NORMAL_S: Final = 0.4
"""The highest latency that counts as normal. It is less than one fsync of the slow disk in `gray_faults`."""
STEADY_S: Final = 2.0
INTERVAL_S: Final = 0.05


def measure_recovery_s(requests: Sequence[Callable[[], bool]], *, began: float, limit_s: float) -> float:
    """Repeat the requests until all have succeeded quickly for `STEADY_S`. Return the time from `began` (monotonic)
    to the end of the last slow or failed one, or `limit_s` if that is less. The time before this call counts as
    slow."""
    last_bad = time.monotonic()
    while time.monotonic() < last_bad + STEADY_S and last_bad < began + limit_s:
        for request in requests:
            sent = time.monotonic()
            if not request() or time.monotonic() - sent > NORMAL_S:
                last_bad = time.monotonic()
        time.sleep(INTERVAL_S)
    return min(limit_s, last_bad - began)
