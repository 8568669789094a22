"""Detects that this process was paused: stopped, starved of CPU time, or on a suspended machine.

Requests that the process reads after a pause may be old: the client may have given up and written something newer
through another node. So the node refuses writes for a moment, and clients that are still waiting send them again. A
worker that replaces another was never paused, so it checks how long each connection waited (`frontend.accepting`).
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from raftkv_core.errors import Unavailable
from raftkv_core.system import boottime

__all__ = ["CHECK_INTERVAL_S", "DISTRUST_S", "PAUSE_MIN_S", "PauseDetector", "boottime"]

PAUSE_MIN_S: Final = 4.5
"""Shorter pauses count as a busy machine, so an abandoned write can arrive this late. With the proposer's
`OVERDUE_S_MAX`, that makes the 5 s of docs/use/consistency.md."""
DISTRUST_S: Final = 1.0
"""Seconds after a pause in which old requests may still arrive."""
CHECK_INTERVAL_S: Final = 1.0


class PauseDetector:
    """Detects long pauses of this process, after which buffered writes may be stale.

    Create one in each process that accepts writes from clients.
    """

    def __init__(self, now: Callable[[], float] = boottime) -> None:
        self._now = now
        self._checked_at = now()
        self.distrusted_until = 0.0
        """Requests that arrive before this time may be old."""

    def check(self) -> float:
        """Check for a pause since the last call, and return the current time.

        Call this before passing on each write, and every `CHECK_INTERVAL_S` without writes.
        """
        now = self._now()
        if now - self._checked_at > PAUSE_MIN_S:
            self.distrusted_until = now + DISTRUST_S
        self._checked_at = now
        return now

    @staticmethod
    def refusal() -> Unavailable:
        return Unavailable(
            "this node was paused, so this write may be out of date; send it again", code="stood_still"
        )
