"""Forwards problems logged by any process of a node to the node's status, for `raftkv doctor` and its alert.

    logger.error("the sidecar ended", check="crashes")              # with `logging`: extra={"check": "crashes"}
    report("overload", "clients were refused")                      # without a line in the log

Every logged traceback counts too, as the check `errors`. The first incidents of a check have the severity `note`,
because the node has coped with them; the third in ten minutes is a warning.

Incidents travel through a pipe that the supervisor makes and all processes inherit. Unlike the node's socket, it also
serves the supervisor and a transport's first process, and it keeps what they write while the node is down. Unlike a
file, it never waits for a disk.
"""

from __future__ import annotations

import os
import time
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from functools import cache
from typing import Final

import msgspec

from raftkv_core.values import Finding

__all__ = ["INCIDENTS_FD", "LASTING", "REMEDIES", "WINDOW_S", "IncidentPipe", "inherited_pipe", "report"]

INCIDENTS_FD: Final = "RAFTKV_INCIDENTS_FD"
"""The environment variable that passes the pipe to a child process: both file descriptors, and the inode."""

WINDOW_S: Final = 600.0
"""How long an incident stays reported: enough for an alert to fire and an operator to investigate."""
REPEATS: Final = 3
BURST_S: Final = 1.0
"""Incidents less than this many seconds apart count as one."""
SUMMARY_LETTERS_MAX: Final = 400
"""Maximum summary length, which keeps a line within the 4 KiB that a pipe writes atomically."""
READ_BYTES: Final = 1 << 20

REMEDIES: Final = {
    "audit_log": "The node was down or too busy; its log has the lines that the audit log lacks",
    "bad_reads": "The read was refused, and the node scrubs its store. Check the disk with `dmesg` and `smartctl`",
    "crashes": "It was restarted. The log says why it exited; after SIGKILL, look for a lack of memory in `dmesg`",
    "errors": "That is a bug in RaftKV or a plugin. Report it with the traceback from the log",
    "hangs": "The log has its stack. Unless somebody stopped it or its disk stalled, report that as a bug",
    "log_growth": "The log grows until storage has made its entries durable. Check the space and speed of the disk",
    "log_lost": "Check the program that reads the node's standard error, such as journald",
    "node_socket": "Make the data directory and XDG_RUNTIME_DIR writable: new workers cannot reach the node",
    "open_files": "Raise the limit of open files (`ulimit -n`, LimitNOFILE), and restart the node",
    "overload": "Slow the clients down. Or raise that limit, with `ulimit -n` for connections, and restart the node",
    "routes": "Repair or remove that plugin, and restart the node",
    "stalls": "Find what else uses that machine's disk and CPUs, or give the node a faster one",
}
LASTING: Final = frozenset({"routes"})
"""Kinds of incident that are logged once, but persist until a restart."""


class IncidentPipe:
    """A non-blocking pipe through which a node's processes report problems to the node process."""

    def __init__(self, ends: tuple[int, int] | None = None, now: Callable[[], float] = time.monotonic) -> None:
        self.ends = ends or os.pipe2(os.O_CLOEXEC | os.O_NONBLOCK)
        self._now = now
        self._times: dict[str, deque[float]] = {}

    @property
    def environ(self) -> Mapping[str, str]:
        """The environment variable that identifies the pipe to a child that inherits `ends`."""
        return {INCIDENTS_FD: f"{self.ends[0]},{self.ends[1]},{os.fstat(self.ends[1]).st_ino}"}

    def report(self, check: str, summary: str) -> None:
        """Report an incident to the node process. `check` is its kind, a key of `REMEDIES`."""
        now = self._now()
        times = self._times.setdefault(check, deque(maxlen=REPEATS))
        if check not in LASTING and times and now - times[-1] < BURST_S:
            return

        times.append(now)
        summary = summary[:SUMMARY_LETTERS_MAX].encode(errors="replace").decode()
        remedy = REMEDIES[check]
        if check in LASTING:
            finding = Finding(check, "warning", summary, remedy)
        elif len(times) == REPEATS and now - times[0] < WINDOW_S:
            remedy += ". This finding clears ten minutes after the last event, or with a restart"
            finding = Finding(check, "warning", f"repeatedly, {summary}", remedy)
        else:
            finding = Finding(check, "note", f"in the last ten minutes, {summary}", remedy)

        # The pipe is full if the node has been down for long. The incident is then dropped.
        with suppress(OSError):
            os.write(self.ends[1], msgspec.json.encode(finding) + b"\n")

    def read(self) -> Iterator[Finding]:
        """Yield the incidents received so far. Only the node process calls this."""
        with suppress(BlockingIOError):
            for line in os.read(self.ends[0], READ_BYTES).splitlines():
                # A transport's program may have written other data to this descriptor by mistake.
                with suppress(msgspec.DecodeError):
                    yield msgspec.json.decode(line, type=Finding)

    def close(self) -> None:
        for end in self.ends:
            os.close(end)


@cache
def inherited_pipe() -> IncidentPipe | None:
    """Return the supervisor's pipe for incident reports.

    Returns None without a supervisor, or in a grandchild that inherited the environment variable but not the pipe.
    """
    with suppress(KeyError, ValueError, OSError):
        read, write, inode = map(int, os.environ[INCIDENTS_FD].split(","))
        if os.fstat(write).st_ino == inode:
            return IncidentPipe((read, write))
    return None


def report(check: str, summary: str) -> None:
    """Report an incident of this process, if a supervisor started it."""
    pipe = inherited_pipe()
    if pipe is not None:
        pipe.report(check, summary)
