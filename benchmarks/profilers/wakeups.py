"""Count processor time and wake-ups of three nodes, idle and for each request: `python -m benchmarks.wakeups`.

A wake-up is a thread that goes on after it has waited. Other load on the machine changes these counts far less than
rates. The servers take turns; all of them run all the time, so each is idle while another works. Memory is PSS.
"""

from __future__ import annotations

import argparse
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Final

from benchmarks.rig.peers import etcd_grpc, progress
from benchmarks.rig.processes import command_line, processes, proportional_memory_mib, thread_counts
from benchmarks.rig.work import CONNECTIONS, Server
from benchmarks.workloads import Cluster, started
from raftkv_server.process.launch import NODE_LABEL
from raftkv_server.process.python_build import this_python

WORK: Final = {
    "a put": ("put", 1),
    "a put, 8 callers": ("put", 8),
    "a get, 8 callers": ("get", 8),
    "an event, 8 watches": ("watch", 8),
}
KINDS: Final = {NODE_LABEL: "nodes", "raftkv-sidecar": "sidecars"}
"""By a word of their command line."""


def counts(server: Server) -> Counter[tuple[str, str]]:
    """Return microseconds and wake-ups since the start, by kind of process."""
    found: Counter[tuple[str, str]] = Counter()
    for pid in (pid for root in server.roots for pid in processes(root)):
        kind = next((kind for word, kind in KINDS.items() if word in command_line(pid)), "others")
        nanoseconds, wakeups = thread_counts(pid)
        found.update({(kind, "µs"): nanoseconds // 1_000, (kind, "wake-ups"): wakeups})
    return found


def idle(seconds: float, _server: Server) -> float:
    began = time.monotonic()
    time.sleep(seconds)
    return time.monotonic() - began


def work(operation: str, callers: int, seconds: float, server: Server) -> float:
    """Return the number of requests."""
    return etcd_grpc(server.grpc_url, operation, seconds=seconds, workers=callers, connections=CONNECTIONS).operations


def show(title: str, servers: Sequence[Server], rounds: int, run: Callable[[Server], float]) -> None:
    spent: dict[str, Counter[tuple[str, str]]] = defaultdict(Counter)
    units: dict[str, float] = defaultdict(float)
    for number in range(rounds):
        for server in reversed(servers) if number % 2 else servers:
            progress(f"{title}: {server.name}")
            before = counts(server)
            units[server.name] += run(server)
            spent[server.name] += counts(server) - before
    progress("")
    print(title)
    for name, found in spent.items():
        cells = []
        for unit in ("µs", "wake-ups"):
            parts = {kind: count / units[name] for (kind, its), count in sorted(found.items()) if its == unit}
            detail = ", ".join(f"{kind} {part:,.1f}" for kind, part in parts.items())
            cells.append(f"{sum(parts.values()):9,.1f} {unit}" + f" ({detail})" * (len(parts) > 1))
        print(f"  {name:7}{cells[0]:72}{cells[1]}", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--before", type=Path, metavar="TREE", help="an older copy of the repository, to measure too")
    parser.add_argument("--engine", default="sidecar")
    parser.add_argument("--only", default="", metavar="WORDS", help="only rows with these words")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=1.0, help="duration of each measurement")
    arguments = parser.parse_args()
    rows = {"an idle second": partial(idle, arguments.seconds)}
    rows |= {title: partial(work, *how, arguments.seconds) for title, how in WORK.items()}
    print(f"three nodes, {arguments.engine}, on {this_python()}")
    with started(Cluster("three nodes", 3, arguments.engine, ()), arguments.before) as servers:
        for server in servers:
            mib = sum(proportional_memory_mib(pid) for root in server.roots for pid in processes(root))
            print(f"  {server.name:7}{mib:9.0f} MiB")
        for title, run in rows.items():
            if arguments.only in title:
                show(title, servers, arguments.rounds, run)


if __name__ == "__main__":
    main()
