"""Measure how the cost of each bulk feature grows with its input: `python -m benchmarks.growth --help`.

Each feature runs on a new node, at one size and at ten times that size. A growth above 15 is marked, and the program
then exits with status 1. CPU time and private memory are those of the node and the client together, less those of a
client that does nothing. For waiters they are the node's alone. Each waiter takes a file descriptor: see `ulimit -n`.
"""

from __future__ import annotations

import argparse
import os
import re
import resource
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final, NamedTuple

from benchmarks.rig.bulk_features import FEATURES, Feature, Trial
from benchmarks.rig.peers import etcd_urls, progress, python_path, raftkv
from benchmarks.rig.processes import EXITED, CpuMeter, own_memory_mib, processes
from raftkv_server.process.python_build import this_python
from raftkv_testing.ports import free_block
from tools.go.programs import ROOT

FACTOR: Final = 10
GROWTH_MAX: Final = 15
CPU_NOISE_S: Final = 0.1
MEMORY_NOISE_MIB: Final = 8.0
"""A smaller cost counts as this much, because a growth from next to nothing would be mostly noise. Sampling
also misses the brief memory peak of a small input.
"""
SAMPLE_INTERVAL_S: Final = 0.02
SETTLE_S: Final = 0.5
"""How long the node gets to commit the prepared keys."""
ONE_WORKER: Final = {"RAFTKV_TRANSPORT__HTTP__WORKERS": "1", "RAFTKV_TRANSPORT__ETCD__WORKERS": "1"}


class Cost(NamedTuple):
    cpu_s: float
    memory_mib: float


class Result(NamedTuple):
    total: Cost
    client_start: Cost

    @property
    def net(self) -> Cost:
        return Cost(
            max(CPU_NOISE_S, self.total.cpu_s - self.client_start.cpu_s),
            max(MEMORY_NOISE_MIB, self.total.memory_mib - self.client_start.memory_mib),
        )


@contextmanager
def start_trial(tree: Path, size: int) -> Iterator[Trial]:
    """Run one node with the code in `tree`, which its clients use too."""
    with tempfile.TemporaryDirectory(prefix="raftkv-bench-") as name:
        directory = Path(name)
        port = free_block(range(1))
        with raftkv(directory, "lmdb", 1, "solo", tree, etcd_port=port, settings=ONE_WORKER) as (urls, _process):
            environ = {**os.environ, "RAFTKV_URL": urls[0], "PYTHONPATH": python_path(tree, directory)}
            yield Trial(size, urls[0], etcd_urls(urls, port)[0], directory, environ)


def list_children() -> list[int]:
    return processes(os.getpid())[1:]


def read_memory_mib() -> float:
    total_mib = 0.0
    for pid in list_children():
        with suppress(*EXITED):
            total_mib += own_memory_mib(pid)
    return total_mib


def measure_cost(action: Callable[[Trial], None], trial: Trial) -> Cost:
    """Return the CPU time of all child processes during `action`, and the highest increase of their memory."""
    meter = CpuMeter()

    def read_cpu_s() -> float:
        exited = resource.getrusage(resource.RUSAGE_CHILDREN)
        return meter.read_s(list_children()) + exited.ru_utime + exited.ru_stime

    def sample_memory() -> None:
        while not has_ended.wait(SAMPLE_INTERVAL_S):
            samples_mib.append(read_memory_mib())

    samples_mib = [read_memory_mib()]
    has_ended = threading.Event()
    sampler = threading.Thread(target=sample_memory)
    cpu_before_s = read_cpu_s()
    sampler.start()
    try:
        action(trial)
    finally:
        has_ended.set()
        sampler.join()
    return Cost(read_cpu_s() - cpu_before_s, max(samples_mib) - samples_mib[0])


def measure_feature(feature: Feature, tree: Path, size: int) -> Result:
    progress(f"{feature.title}, {size:,}")
    with start_trial(tree, size) as trial:
        feature.prepare(trial)
        time.sleep(SETTLE_S)
        client_start = measure_cost(feature.start_client, trial)
        return Result(measure_cost(feature.run, trial), client_start)


def report_growth(feature: Feature, size: int, before: Path | None) -> bool:
    """Measure a feature and print its row. Returns whether its cost grows too fast."""
    small = measure_feature(feature, ROOT, size)
    large = measure_feature(feature, ROOT, FACTOR * size)
    cpu_growth = large.net.cpu_s / small.net.cpu_s
    memory_growth = large.net.memory_mib / small.net.memory_mib
    is_marked = max(cpu_growth, memory_growth) > GROWTH_MAX
    row = (
        f"{feature.title:55} {FACTOR * size:7,}: {large.net.cpu_s:6.2f} s (x{cpu_growth:4.1f}), "
        f"{large.net.memory_mib:4.0f} MiB (x{memory_growth:4.1f})"
    )
    if before is not None:
        earlier = measure_feature(feature, before, FACTOR * size)
        row += f", {large.total.cpu_s / earlier.total.cpu_s:.2f} times the total CPU time of --before"
    progress("")
    print(row + ("  GROWS TOO FAST" if is_marked else ""), flush=True)
    return is_marked


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", default="", metavar="PATTERN", help="only features that this expression matches")
    parser.add_argument("--scale", type=float, default=1.0, help="a factor for all sizes")
    parser.add_argument("--before", type=Path, metavar="TREE", help="also run another copy, at the larger size")
    arguments = parser.parse_args()
    _soft_limit, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))
    before = arguments.before and arguments.before.resolve()

    print(f"{this_python()}\nThe cost at the larger size, and its growth from a tenth of that size:", flush=True)
    features = [feature for feature in FEATURES if re.search(arguments.only, feature.title)]
    marks = [report_growth(feature, round(arguments.scale * feature.size), before) for feature in features]
    sys.exit(1 if any(marks) else 0)


if __name__ == "__main__":
    main()
