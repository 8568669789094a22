"""Find the processes of a deployment, and read their private memory and CPU time."""

from __future__ import annotations

import time
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Final

import psutil

from raftkv_server.process.launch_commands import NODE_MODULE

__all__ = [
    "EXITED",
    "CpuMeter",
    "command_line",
    "count_wakeups",
    "cpu_seconds",
    "etcd_processes",
    "members",
    "own_memory_mib",
    "processes",
    "proportional_memory_mib",
]

EXITED: Final = (FileNotFoundError, ProcessLookupError, psutil.NoSuchProcess)
"""A listed process can exit before it is read: a node that has just started runs `raftkv-sidecar try`."""


class CpuMeter:
    """Adds up the CPU time of processes. One that has exited keeps its last reading, so the total never falls."""

    def __init__(self) -> None:
        self._seconds: dict[int, float] = {}

    def read_s(self, pids: Iterable[int]) -> float:
        """Return the CPU time of these processes, and of all that were read before."""
        for pid in pids:
            with suppress(*EXITED):
                self._seconds[pid] = cpu_seconds(pid)
        return sum(self._seconds.values())


def processes(root: int) -> list[int]:
    """Return the pid `root` and the pids of all its descendants."""
    found = [root]
    with suppress(*EXITED):
        found += [child.pid for child in psutil.Process(root).children(recursive=True)]
    return found


def etcd_processes() -> list[int]:
    """Return the etcd members that this program has started."""
    found = []
    for child in psutil.Process().children(recursive=True):
        with suppress(*EXITED):
            if child.name() == "etcd":
                found.append(child.pid)
    return found


def members(root: int) -> dict[str, int]:
    """Return the processes below `raftkv up` by name: `node1`, `node1 engine` if consensus is a separate process,
    `node1 gunicorn`, `node1 worker 1` and so on."""
    named: dict[str, int] = {}
    workers: dict[str, list[int]] = {}
    for pid in processes(root):
        with suppress(*EXITED):
            process = psutil.Process(pid)
            environ = process.environ()
            if "RAFTKV_RESOLVED" not in environ:
                continue

            node = Path(environ["RAFTKV_RESOLVED"]).parents[2].name
            if NODE_MODULE in command_line(pid):
                named[node] = pid
            elif process.ppid() == root:
                named[f"{node} gunicorn"] = pid
            elif NODE_MODULE in command_line(process.ppid()):
                named[f"{node} engine"] = pid
            else:
                workers.setdefault(node, []).append(pid)

    for node, pids in workers.items():
        named |= {f"{node} worker {number}": pid for number, pid in enumerate(sorted(pids), 1)}
    return dict(sorted(named.items()))


def command_line(pid: int) -> str:
    """Return the process's arguments, joined by spaces; "" if it has exited and is not reaped yet."""
    try:
        return " ".join(psutil.Process(pid).cmdline())
    except psutil.ZombieProcess:
        return ""


def own_memory_mib(pid: int) -> float:
    """Return RssAnon, which excludes pages of files: the system can reclaim those at any time."""
    return _read_mib(pid, "status", "RssAnon")


def proportional_memory_mib(pid: int, *, with_files: bool = True) -> float:
    """Return the PSS, in which each page is divided among the processes that share it. So forks can be added up."""
    return _read_mib(pid, "smaps_rollup", "Pss" if with_files else "Pss_Anon")


def cpu_seconds(pid: int) -> float:
    """Return the CPU time of all threads since the start. Raises ProcessLookupError if the process has exited."""
    clock = ~pid << 3 | 2  # what clock_getcpuclockid(3) returns on Linux; /proc counts in steps of 10 ms
    try:
        return time.clock_gettime(clock)
    except OSError as error:
        raise ProcessLookupError(pid) from error


def count_wakeups(pid: int) -> int:
    """Return the number of voluntary context switches of the process's current threads."""
    total = 0
    for thread in psutil.Process(pid).threads():
        with suppress(*EXITED):
            total += psutil.Process(thread.id).num_ctx_switches().voluntary
    return total


def _read_mib(pid: int, file: str, field: str) -> float:
    """Return a size from a file in /proc/PID, which has more of them than psutil.

    Raises one of `EXITED`, also if the process is not reaped yet.
    """
    words = Path(f"/proc/{pid}/{file}").read_text().partition(f"\n{field}:")[2].split()
    if not words:
        raise ProcessLookupError(pid)
    return int(words[0]) / 1024
