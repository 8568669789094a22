"""Polls for a condition, with a timeout long enough for a busy machine."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any

__all__ = ["DEADLINE_S", "wait_for"]

DEADLINE_S = 150.0


def wait_for(
    condition: Callable[[], Any], what: str = "", deadline_s: float = DEADLINE_S, *, interval_s: float = 0.01
) -> Any:
    """Return the first true result of `condition`. Raise an AssertionError that names `what` after the deadline."""
    end = time.monotonic() + deadline_s
    while True:
        result = condition()
        if result:
            return result
        assert time.monotonic() < end, f"{what or condition} did not happen within {deadline_s:.0f} s"
        time.sleep(interval_s)
