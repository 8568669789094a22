"""Find the processes of a deployment, and read their private memory and CPU time from /proc."""

from __future__ import annotations

import os
import time
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Final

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

EXITED: Final = (FileNotFoundError, ProcessLookupError)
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
    for pid in found:
        with suppress(*EXITED):
            for children in _thread_texts(pid, "children"):
                found += map(int, children.split())
    return found


def etcd_processes() -> list[int]:
    """Return the etcd members that this program has started."""
    found = []
    for pid in processes(os.getpid()):
        with suppress(*EXITED):
            if _text(pid, "comm") == "etcd\n":
                found.append(pid)
    return found


def members(root: int) -> dict[str, int]:
    """Return the processes below `raftkv up` by name: `node1`, `node1 engine` if consensus is a separate process,
    `node1 gunicorn`, `node1 worker 1` and so on."""
    named: dict[str, int] = {}
    workers: dict[str, list[int]] = {}
    for pid in processes(root):
        with suppress(*EXITED):
            environ = dict(entry.partition("=")[::2] for entry in _text(pid, "environ").split("\0"))
            if "RAFTKV_RESOLVED" not in environ:
                continue

            node = Path(environ["RAFTKV_RESOLVED"]).parents[2].name
            if NODE_MODULE in command_line(pid):
                named[node] = pid
            elif _parent(pid) == root:
                named[f"{node} gunicorn"] = pid
            elif NODE_MODULE in command_line(_parent(pid)):
                named[f"{node} engine"] = pid
            else:
                workers.setdefault(node, []).append(pid)

    for node, pids in workers.items():
        named |= {f"{node} worker {number}": pid for number, pid in enumerate(sorted(pids), 1)}
    return dict(sorted(named.items()))


def command_line(pid: int) -> str:
    return _text(pid, "cmdline").replace("\0", " ")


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
    statuses = _thread_texts(pid, "status")
    return sum(int(status.partition("\nvoluntary_ctxt_switches:")[2].split()[0]) for status in statuses)


def _read_mib(pid: int, file: str, field: str) -> float:
    """Return a size from a file in /proc/PID. Raises one of `EXITED`, also if the process is not reaped yet."""
    words = _text(pid, file).partition(f"\n{field}:")[2].split()
    if not words:
        raise ProcessLookupError(pid)
    return int(words[0]) / 1024


def _parent(pid: int) -> int:
    return int(_stat(pid)[1])


def _stat(pid: int) -> list[str]:
    """Return the fields of /proc/PID/stat that follow the process name, which may contain spaces."""
    return _text(pid, "stat").rpartition(")")[2].split()


def _text(pid: int, name: str) -> str:
    return Path(f"/proc/{pid}/{name}").read_text()


def _thread_texts(pid: int, name: str) -> list[str]:
    """Return the file `name` of each of the process's threads."""
    texts = []
    for task in Path(f"/proc/{pid}/task").iterdir():
        with suppress(*EXITED):  # the thread has just exited
            texts.append((task / name).read_text())
    return texts
