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
    timeout_factor: int
    last: Activity
    at_last_progress: Activity
    hung_s: float = 0.0
    cpu_s: float = 0.0
    """CPU time since the last heartbeat; counted only for a worker."""
    stack_requested: bool = False
    was_killed: bool = False

    def lower_memory_baseline(self, activity: Activity) -> None:
        """If the process has freed much memory, measure further growth from the new level."""
        if self.at_last_progress.resident_bytes - activity.resident_bytes >= FREED_BYTES:
            self.at_last_progress = self.at_last_progress._replace(resident_bytes=activity.resident_bytes)


class Watchdog:
    """Detects and kills hung processes. Call `check` every `INTERVAL_S`, after the heartbeat table's `beat`."""

    def __init__(
        self, table: HeartbeatTable, log: LogFunction, read: Callable[[int], Activity] = read_activity
    ) -> None:
        self._table = table
        self._log = log
        self._read = read
        self._suspects: dict[int, _Suspect] = {}
        self._timeout_factors: dict[str, tuple[int, float]] = {}
        """By the name of a process that has hung: the timeout factor for its successor, and until when."""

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
            # The process may have exited meanwhile.
            with suppress(FileNotFoundError, ProcessLookupError):
                if self._examine(each, now, is_starting=not each.beats or each.pid == starting):
                    killed.append(each.name)
        return killed

    def _examine(self, process: Silence, now: float, *, is_starting: bool) -> bool:
        """Check a process that has stopped its heartbeats, and return whether this call has killed it.

        Once the process has made no progress for its timeout, one call requests a stack dump, and the next kills it.
        """
        activity = self._read(process.pid)
        if process.pid not in self._suspects:
            timeout_factor = self._current_timeout_factor(process.name, now)
            self._suspects[process.pid] = _Suspect(timeout_factor, last=activity, at_last_progress=activity)
        suspect = self._suspects[process.pid]
        if suspect.was_killed:
            # A killed process lingers while it waits for a disk, or until its parent reaps it.
            return False

        if suspect.stack_requested:
            self._kill(process, suspect, now)
            return True

        self._count_hung_time(process, suspect, activity, is_starting=is_starting)
        timeout_s = self._table.timeout_s * suspect.timeout_factor
        if process.kind == Kind.WORKER:
            # A worker holds clients' connections but no state, so it is replaced sooner.
            timeout_s /= 2
        if suspect.hung_s >= timeout_s:
            self._request_stack(process, suspect)
        return False

    def _current_timeout_factor(self, name: str, now: float) -> int:
        """Return by how much a process's timeout is extended because a predecessor was recently killed."""
        factor, applies_until = self._timeout_factors.get(name, (1, now))
        return factor if now < applies_until else 1

    def _count_hung_time(self, process: Silence, suspect: _Suspect, activity: Activity, *, is_starting: bool) -> None:
        """Add the last check interval to `suspect.hung_s`, or reset that if the process has made progress.

        Progress is enough I/O or memory growth; for a starting process, which imports modules, it is also CPU use.
        """
        cpu_s = activity.processor_s - suspect.last.processor_s
        # Several threads together can use more CPU time than has passed.
        busy_s = min(cpu_s, INTERVAL_S)
        suspect.last = activity
        suspect.lower_memory_baseline(activity)

        has_moved_data = activity.bytes_since(suspect.at_last_progress) >= PROGRESS_BYTES
        is_busy_starting = is_starting and activity.is_runnable and cpu_s
        if process.pid in self._table.stuck:
            # The process itself reports a hung thread, so the work of its other threads is no progress.
            suspect.hung_s += INTERVAL_S
        elif has_moved_data or is_busy_starting:
            suspect.hung_s = 0.0
            suspect.at_last_progress = activity
        else:
            # Time spent waiting for a CPU does not count, so that an overloaded machine kills nothing.
            suspect.hung_s += busy_s if activity.is_runnable else INTERVAL_S

        if process.kind == Kind.WORKER and not is_starting:
            # A worker has no long tasks, so its CPU time always counts. An endless loop that logs is caught too.
            suspect.cpu_s += busy_s
            suspect.hung_s = max(suspect.hung_s, suspect.cpu_s)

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
        self._timeout_factors[process.name] = min(2 * suspect.timeout_factor, FACTOR_MAX), healthy_at
        fields = {"name": process.name, "pid": process.pid}
        for thread in (stack.strip() or "none: the process is stopped, or waits in the kernel").split("\n\n"):
            self._log("warning", "stack of a hung process", **fields, stack=thread)
        self._log("error", "a process hung, so it was killed", **fields, hung_s=round(suspect.hung_s))
