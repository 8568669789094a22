"""Measure the cost of a thousand connections: `python -m benchmarks.connections --help`.

Three nodes run as shipped. Clients put and read (linearizable) at the leader, over few and many connections in turns.
Each figure is the median of the rounds. Look at the ratio, and check that nothing piles up. For that, the output has
the highest values seen of: commands waiting in a node, bytes waiting for its peers (if the engine reports them), and
private memory (RssAnon) of each kind of process. `engine` is a consensus engine in a separate process. Needs `wrk`.
"""

from __future__ import annotations

import argparse
import sys
import tempfile
import threading
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from rich.console import Console
from rich.table import Table

from benchmarks.growth import load
from benchmarks.peers import Measured, answer, median, need, progress, raftkv, wrk
from benchmarks.processes import members, own_memory_mib
from raftkv_server.process.python_build import this_python

KEYS = 10_000
POLL_INTERVAL_S = 0.5
OPERATIONS = {"put": ("put",), "get": ("get", "linearizable")}


@dataclass
class Peaks:
    """The highest values seen on any node."""

    waiting: int = 0
    queued_kib: float = 0.0
    node_mib: float = 0.0
    engine_mib: float = 0.0
    worker_mib: float = 0.0

    def sample(self, urls: list[str], pids: dict[str, int]) -> None:
        for name, pid in pids.items():
            own_mib = own_memory_mib(pid)
            if "worker" in name:
                self.worker_mib = max(self.worker_mib, own_mib)
            elif "engine" in name:
                self.engine_mib = max(self.engine_mib, own_mib)
            elif "gunicorn" not in name:
                self.node_mib = max(self.node_mib, own_mib)
        for url in urls:
            figures = answer(f"{url}/v1/status")["figures"]
            self.waiting = max(self.waiting, figures["proposer"]["waiting"])
            self.queued_kib = max(self.queued_kib, figures["consensus"].get("send_queue_bytes", 0) / 1024)


@contextmanager
def sampling(peaks: Peaks, urls: list[str], pids: dict[str, int]) -> Iterator[None]:
    """Take samples until the block ends. Raises the error of a failed sample there."""
    over = threading.Event()
    failed: list[Exception] = []

    def sample() -> None:
        try:
            while not over.wait(POLL_INTERVAL_S):
                peaks.sample(urls, pids)
        except Exception as error:  # noqa: BLE001 - raised below, on the waiting thread
            failed.append(error)

    thread = threading.Thread(target=sample)
    thread.start()
    try:
        yield
    finally:
        over.set()
        thread.join()
    if failed:
        raise failed[0]


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--few", type=int, default=64)
    parser.add_argument("--many", type=int, default=1_000)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=int, default=5, help="duration of each measurement")
    parser.add_argument("--engine", default="", help="consensus engine (default: the cluster's own)")
    arguments = parser.parse_args()
    print(this_python(), flush=True)
    need("wrk")
    counts = (arguments.few, arguments.many)
    measured: dict[tuple[str, int], list[Measured]] = defaultdict(list)
    peaks: dict[tuple[str, int], Peaks] = defaultdict(Peaks)
    with (
        tempfile.TemporaryDirectory(prefix="raftkv-bench-") as name,
        raftkv(Path(name), "lmdb", 3, arguments.engine) as (urls, process),
    ):
        load(urls[0], KEYS)
        pids = members(process.pid)
        for number in range(arguments.rounds):
            for operation, words in OPERATIONS.items():
                for count in counts:
                    progress(f"round {number + 1}: {operation}, {count} connections")
                    with sampling(peaks[operation, count], urls, pids):
                        found = wrk(urls[0], "raftkv.lua", *words, seconds=arguments.seconds, connections=count)
                    measured[operation, count].append(found)
    progress("")
    return 1 if show(measured, peaks, arguments.few) else 0


def show(measured: dict[tuple[str, int], list[Measured]], peaks: dict[tuple[str, int], Peaks], few: int) -> int:
    """Print the table; return the number of failed requests."""
    table = Table(title="median of the rounds; highest values of waiting data and private memory")
    for name in (
        *("operation", "connections", "a second", f"x {few}", "p50 ms", "p99 ms", "failed"),
        *("commands waiting", "KiB for peers", "node MiB", "engine MiB", "worker MiB"),
    ):
        table.add_column(name, justify="left" if name == "operation" else "right")
    medians = {key: median(rounds) for key, rounds in measured.items()}
    for (operation, count), result in medians.items():
        seen = peaks[operation, count]
        table.add_row(
            operation,
            f"{count:,}",
            f"{result.rate:,.0f}",
            f"{result.rate / medians[operation, few].rate:.2f}",
            f"{result.p50_ms:.1f}",
            f"{result.p99_ms:.1f}",
            str(result.errors),
            f"{seen.waiting:,}",
            f"{seen.queued_kib:,.0f}",
            f"{seen.node_mib:.0f}",
            f"{seen.engine_mib:.0f}",
            f"{seen.worker_mib:.0f}",
        )
    Console(width=140).print(table)
    return sum(result.errors for result in medians.values())


if __name__ == "__main__":
    sys.exit(main())
