"""Detects a node whose main thread is blocked by the disk and cannot report it.

The log reports a sync that takes too long. But the kernel may also block a thread that touches a page of a mapped
file, and then no Python code in that process runs any more. From outside, such a thread sleeps uninterruptibly and
makes no context switch in all that time. A paused or slow process looks different.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

__all__ = ["StallDetector"]


class StallDetector:
    """Measures for how long one process has been blocked by its disk, from periodic checks."""

    def __init__(self) -> None:
        self._wait = ""
        self._since = 0.0

    def seconds(self, pid: int, now: float) -> float:
        """Return how long the process has been in its current uninterruptible wait; 0.0 if it is not blocked."""
        wait = _wait_of(pid)
        if wait != self._wait:
            self._wait = wait
            self._since = now
        return now - self._since if wait else 0.0


def _wait_of(pid: int) -> str:
    """Return an id for the process's current uninterruptible wait (state D); "" if it is not in one."""
    # The process may have exited meanwhile.
    with suppress(OSError):
        lines = Path(f"/proc/{pid}/status").read_text(encoding="ascii", errors="replace").splitlines()
        fields = dict(line.split(":\t", 1) for line in lines if ":\t" in line)
        if fields.get("State", "").startswith("D"):
            return f"{pid} {fields.get('voluntary_ctxt_switches')}"
    return ""
