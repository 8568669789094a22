"""Kills the processes of a node that hang. Their parents reap and replace them, like any process that dies.

A process hangs if it has neither sent a heartbeat nor done I/O for `node.hang_timeout_s`. Only time that the process
spent sleeping or computing counts, not time in which it waited for a CPU or the supervisor was paused too. A process
also hangs if it reports a stuck thread for that long.
"""

from __future__ import annotations

import os
import signal
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from raftkv_server.process.children import is_stopped
from raftkv_server.process.cpu_io_activity import Activity, read_activity
from raftkv_server.process.heartbeat_table import INTERVAL_S, STACK_SIGNAL, HeartbeatTable, Kind, Silence
from raftkv_server.process.launch_commands import LogFunction

__all__ = ["Watchdog"]

PROGRESS_BYTES: Final = 256 << 10
"""Minimum I/O that counts as progress: other threads of a hung process may still log or respond to pings."""
FREED_BYTES: Final = 32 << 20
"""The drop in resident memory after which growth is measured from the new level.

An endless loop may free and refill a smaller amount, which must not count as progress.
"""
FACTOR_MAX: Final = 16
"""The timeout doubles for the successor of a hung process, up to this factor."""
HEALTHY_TIMEOUTS: Final = 10
"""A restarted process that stays healthy for this many timeouts gets the normal timeout again."""


@dataclass
class _Suspect:
    factor: int
    last: Activity
    at_progress: Activity
    hung_s: float = 0.0
    computed_s: float = 0.0
    """CPU time since the last heartbeat; counted only for a worker."""
    stack_requested: bool = False
    was_killed: bool = False


class Watchdog:
    """Detects and kills hung processes. Call `check` every `INTERVAL_S`, after the heartbeat table's `beat`."""

    def __init__(
        self, table: HeartbeatTable, log: LogFunction, read: Callable[[int], Activity] = read_activity
    ) -> None:
        self._table = table
        self._log = log
        self._read = read
        self._suspects: dict[int, _Suspect] = {}
        self._factors: dict[str, tuple[int, float]] = {}
        """By the name of a process that has hung: the factor for its successor, and until when."""

    def has_killed(self, pid: int) -> bool:
        """Return whether the watchdog killed `pid`. Call this when reaping the process, before the next `check`."""
        return pid in self._suspects and self._suspects[pid].was_killed

    def check(self, now: float, children: Mapping[int, str], starting: int | None = None) -> list[str]:
        """Kill the processes that hang, and return their names.

        `children` names the supervisor's direct children by pid; a child without a heartbeat hangs only if it is
        stopped. `starting` is the pid of a node that is not ready yet.
        """
        stopped = {
            pid: Silence(pid, Kind.OTHER, name, 0, None, 0.0) for pid, name in children.items() if is_stopped(pid)
        }
        silent = {**stopped, **self._table.silent, **self._table.stuck}
        self._suspects = {
            pid: suspect
            for pid, suspect in self._suspects.items()
            if pid in silent or (suspect.was_killed and pid in children)
        }

        killed = []
        for each in silent.values():
            with suppress(FileNotFoundError, ProcessLookupError):  # it has exited
                if self._examine(each, now, is_starting=not each.beats or each.pid == starting):
                    killed.append(each.name)
        return killed

    def _examine(self, process: Silence, now: float, *, is_starting: bool) -> bool:
        """Check a silent process for progress; on timeout request its stack, then kill it.

        Returns whether it was killed.
        """
        activity = self._read(process.pid)
        factor, until = self._factors.get(process.name, (1, now))
        new = _Suspect(factor if now < until else 1, activity, activity)
        suspect = self._suspects.setdefault(process.pid, new)
        if suspect.was_killed:  # it waits for a disk, or for its parent
            return False

        if suspect.stack_requested:
            self._kill(process, suspect, now)
            return True

        self._count_hung_time(process, suspect, activity, is_starting=is_starting)
        timeout_s = self._table.timeout_s * suspect.factor
        if process.kind == Kind.WORKER:
            timeout_s /= 2
        if suspect.hung_s >= timeout_s:
            self._request_stack(process, suspect)
        return False

    def _count_hung_time(self, process: Silence, suspect: _Suspect, activity: Activity, *, is_starting: bool) -> None:
        """Add the last interval to `suspect.hung_s`, or reset that if the process has made progress."""
        computed_s = activity.processor_s - suspect.last.processor_s
        suspect.last = activity
        if suspect.at_progress.resident_bytes - activity.resident_bytes >= FREED_BYTES:
            suspect.at_progress = suspect.at_progress._replace(resident_bytes=activity.resident_bytes)

        has_progressed = activity.bytes_since(suspect.at_progress) >= PROGRESS_BYTES
        if process.pid in self._table.stuck:  # the work of its other threads is no progress
            suspect.hung_s += INTERVAL_S
        elif has_progressed or (is_starting and activity.is_runnable and computed_s):
            suspect.hung_s = 0.0
            suspect.at_progress = activity
        else:  # time spent waiting for a CPU does not count
            suspect.hung_s += min(computed_s, INTERVAL_S) if activity.is_runnable else INTERVAL_S

        if process.kind == Kind.WORKER and not is_starting:  # it has no long work, and an endless loop may log
            suspect.computed_s += min(computed_s, INTERVAL_S)
            suspect.hung_s = max(suspect.hung_s, suspect.computed_s)

    def _request_stack(self, process: Silence, suspect: _Suspect) -> None:
        if not any(each.stack_requested and not each.was_killed for each in self._suspects.values()):
            self._table.drop_stacks()
        suspect.stack_requested = True
        if process.row is not None:
            os.kill(process.pid, STACK_SIGNAL)

    def _kill(self, process: Silence, suspect: _Suspect, now: float) -> None:
        """Kill a hung process, log its stack, and give its successor a longer timeout."""
        stack = "" if process.row is None else self._table.read_stack(process.row)
        os.kill(process.pid, signal.SIGKILL)
        suspect.was_killed = True
        healthy_at = now + HEALTHY_TIMEOUTS * self._table.timeout_s
        self._factors[process.name] = min(2 * suspect.factor, FACTOR_MAX), healthy_at
        fields = {"name": process.name, "pid": process.pid}
        for thread in (stack.strip() or "none: the process is stopped, or waits in the kernel").split("\n\n"):
            self._log("warning", "stack of a hung process", **fields, stack=thread)
        self._log("error", "a process hung, so it was killed", **fields, hung_s=round(suspect.hung_s))
