"""Find the processes of a deployment, and read their private memory and processor time from /proc."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path
from typing import Final

from raftkv_server.process.launch import NODE_LABEL

__all__ = [
    "command_line",
    "cpu_seconds",
    "members",
    "own_memory_mib",
    "processes",
    "proportional_memory_mib",
    "thread_counts",
]

_TICKS_A_SECOND: Final = os.sysconf("SC_CLK_TCK")


def processes(root: int) -> list[int]:
    """Return `root` and all processes below it."""
    found = [root]
    for pid in found:
        with suppress(FileNotFoundError, ProcessLookupError):  # it has just ended
            for task in Path(f"/proc/{pid}/task").iterdir():
                found += map(int, (task / "children").read_text().split())
    return found


def members(root: int) -> dict[str, int]:
    """Return the processes below `raftkv up` by name: `node1`, `node1 engine` if consensus is a separate process,
    `node1 gunicorn`, `node1 worker 1` and so on."""
    named: dict[str, int] = {}
    workers: dict[str, list[int]] = {}
    for pid in processes(root):
        environ = {}
        with suppress(FileNotFoundError, ProcessLookupError):  # it has just ended
            environ = dict(entry.partition("=")[::2] for entry in _text(pid, "environ").split("\0"))
        if "RAFTKV_RESOLVED" not in environ:
            continue
        node = Path(environ["RAFTKV_RESOLVED"]).parents[2].name
        if NODE_LABEL in command_line(pid):
            named[node] = pid
        elif _parent(pid) == root:
            named[f"{node} gunicorn"] = pid
        elif NODE_LABEL in command_line(_parent(pid)):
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
    return int(_text(pid, "status").partition("RssAnon:")[2].split()[0]) / 1024


def proportional_memory_mib(pid: int, *, with_files: bool = True) -> float:
    """Return the PSS, in which each page is divided among the processes that share it. So forks can be added up."""
    name = "Pss" if with_files else "Pss_Anon"
    return int(_text(pid, "smaps_rollup").partition(f"\n{name}:")[2].split()[0]) / 1024


def cpu_seconds(pid: int) -> float:
    """Return the processor time of all threads since the start, in user space and in the kernel."""
    fields = _stat(pid)
    return (int(fields[11]) + int(fields[12])) / _TICKS_A_SECOND


def thread_counts(pid: int) -> tuple[int, int]:
    """Return the nanoseconds that the present threads have run, and how often they have waited."""
    nanoseconds = waits = 0
    for task in Path(f"/proc/{pid}/task").iterdir():
        nanoseconds += int((task / "schedstat").read_text().split()[0])
        waits += int((task / "status").read_text().partition("\nvoluntary_ctxt_switches:")[2].split()[0])
    return nanoseconds, waits


def _parent(pid: int) -> int:
    return int(_stat(pid)[1])


def _stat(pid: int) -> list[str]:
    """Return the fields from the state on. The process name before them may contain spaces."""
    return _text(pid, "stat").rpartition(")")[2].split()


def _text(pid: int, name: str) -> str:
    return Path(f"/proc/{pid}/{name}").read_text()
