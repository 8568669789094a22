"""Measures what a workload costs a cluster: CPU time and wake-ups by kind of process, and the nodes' own counters."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Mapping
from contextlib import suppress
from typing import Final, NamedTuple

from benchmarks.rig.peers import answer
from benchmarks.rig.processes import (
    EXITED,
    command_line,
    count_wakeups,
    cpu_seconds,
    processes,
    proportional_memory_mib,
)
from benchmarks.rig.work import Server, Work
from raftkv_server.process.launch_commands import NODE_MODULE

__all__ = ["CPU_US", "Sample", "measure_memory_mib", "read_cpu_s", "take_sample"]

CPU_US: Final = "CPU µs"
_PROCESS_KINDS: Final = {NODE_MODULE: "nodes", "raftkv-sidecar": "sidecars", "raftkv_server.services": "services"}
"""Maps a substring of a process's command line to its kind."""
_COUNTERS: Final = {
    "log entries": ("proposer", "entries"),
    "log syncs": ("consensus", "log_syncs"),
    "deliveries": ("consensus", "applied_runs"),
    "storage commits": ("storage", "commits"),
    "read indexes": ("reads", "barrier_rounds"),
    "quorum rounds": ("consensus", "read_rounds"),
}
"""The group and name of each counter in a node's status."""
_STATUS_AGE_S: Final = 1.2
"""A sidecar reports its counters once a second."""


class Sample(NamedTuple):
    """The result of one round on one cluster. `costs` are per operation, summed over all nodes."""

    rate: float
    p99_ms: float
    costs: Mapping[str, float]


def take_sample(work: Work, server: Server, seconds: float, *, with_details: bool) -> Sample:
    """Run the workload once. Without details, the only cost is the total CPU time."""
    counters = _read_node_counters(server) if with_details else Counter()
    usage = _read_usage(server, with_details=with_details)
    measured = work.measure(server, seconds)
    spent = _read_usage(server, with_details=with_details) - usage
    if with_details:
        spent += _read_node_counters(server) - counters
    return Sample(
        measured.rate, measured.p99_ms, {name: total / measured.operations for name, total in spent.items()}
    )


def measure_memory_mib(server: Server) -> float:
    """Return the proportional set size of all processes of the cluster."""
    total = 0.0
    for pid in _list_processes(server):
        with suppress(*EXITED):
            total += proportional_memory_mib(pid)
    return total


def read_cpu_s(server: Server) -> float:
    """Return the CPU time that the running processes of the cluster have used so far."""
    return _read_usage(server, with_details=False)[CPU_US] / 1e6


def _list_processes(server: Server) -> list[int]:
    return [pid for root in server.roots for pid in processes(root)]


def _read_usage(server: Server, *, with_details: bool) -> Counter[str]:
    usage: Counter[str] = Counter()
    for pid in _list_processes(server):
        with suppress(*EXITED):
            cpu_us = round(1e6 * cpu_seconds(pid))
            usage[CPU_US] += cpu_us
            if with_details:
                kind = next((kind for word, kind in _PROCESS_KINDS.items() if word in command_line(pid)), "others")
                usage.update({f"{CPU_US} of {kind}": cpu_us, f"wake-ups of {kind}": count_wakeups(pid)})
    return usage


def _read_node_counters(server: Server) -> Counter[str]:
    counters: Counter[str] = Counter()
    if server.node_urls:
        time.sleep(_STATUS_AGE_S)
    for url in server.node_urls:
        groups = answer(f"{url}/v1/status")["figures"]
        counters.update({title: groups[group].get(name, 0) for title, (group, name) in _COUNTERS.items()})
    return counters
