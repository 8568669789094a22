"""Compare what a fleet's keep-alives cost three nodes of RaftKV and of etcd.

    python -m benchmarks.fleet
    python -m benchmarks.fleet --before ../before --engine sidecar

Each of 10,000 programs has a lease with a TTL of ten seconds, and renews it three times in that time, on a stream or
an HTTP connection of its own. The programs are spread over the members. One more client puts a key at the leader 50
times a second. Each round starts each cluster anew and runs it alone, and each figure is the median of the rounds.

Go builds etcd, its client and the sidecar at the first run. Over HTTP, each program takes a file descriptor here and
one in a node: see `ulimit -n`.
"""

from __future__ import annotations

import argparse
import sys
import time
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path
from statistics import median
from typing import Final, NamedTuple

from benchmarks.rig.arms import ETCD_ARM, Arm, start_arm
from benchmarks.rig.costs import read_cpu_s
from benchmarks.rig.fleet import running_fleet
from benchmarks.rig.peers import build_sidecar, progress
from benchmarks.rig.report import format_markdown
from benchmarks.rig.steadiness import add_steady_option, measure_steadily
from raftkv_server.process.python_build import this_python

ENGINES: Final = ("sidecar", "pysyncobj")


class Case(NamedTuple):
    arm: Arm
    engine: str
    over_http: bool

    @property
    def title(self) -> str:
        if self.arm is ETCD_ARM:
            return "etcd"
        port = "HTTP" if self.over_http else "etcd's port"
        return f"`{self.engine}`, {port}{self.arm.name}"


class Sample(NamedTuple):
    cores: float
    put_p50_ms: float
    put_p99_ms: float
    renewal_p50_ms: float
    renewal_p99_ms: float


def measure(case: Case, leases: int, seconds: float) -> Sample:
    """Start a cluster and measure the fleet on it. Exit if a request fails or a lease is lost."""
    with start_arm(case.arm, case.engine) as server:
        http_urls = server.node_urls if case.over_http else ()
        with running_fleet(server.member_urls, http_urls, leases=leases, seconds=seconds) as wait_for_result:
            began = time.monotonic()
            cpu_before_s = read_cpu_s(server)
            result = wait_for_result()
            cores = (read_cpu_s(server) - cpu_before_s) / (time.monotonic() - began)

    puts = result["puts"]
    renewals = result["renewals"]
    if result["lost"] or renewals["failed"] or puts["failed"]:
        sys.exit(f"{case.title}: requests failed, or leases were lost: {result}")
    return Sample(cores, puts["p50_ms"], puts["p99_ms"], renewals["p50_ms"], renewals["p99_ms"])


def format_results(samples: Mapping[str, Sequence[Sample]]) -> str:
    """Return a table of the medians. A ratio is the median of the rounds' ratios to etcd."""
    lines = [["fleet", "cores", "÷ etcd", "put: median / p99, ms", "median ÷ etcd", "renewal: median / p99, ms"]]
    for title, rounds in samples.items():
        typical = Sample(*map(median, zip(*rounds, strict=True)))
        pairs = list(zip(rounds, samples["etcd"], strict=True))
        lines.append(
            [
                title,
                f"{typical.cores:.2f}",
                f"{median(ours.cores / etcd.cores for ours, etcd in pairs):.2f}",
                f"{typical.put_p50_ms:.1f} / {typical.put_p99_ms:.1f}",
                f"{median(ours.put_p50_ms / etcd.put_p50_ms for ours, etcd in pairs):.2f}",
                f"{typical.renewal_p50_ms:.1f} / {typical.renewal_p99_ms:.1f}",
            ]
        )
    return format_markdown(lines)


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--before", type=Path, metavar="TREE", help="also measure another copy of the repository")
    parser.add_argument("--engine", nargs="+", choices=ENGINES, default=ENGINES)
    parser.add_argument("--leases", type=int, default=10_000)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=5.0, help="duration of each measurement")
    add_steady_option(parser)
    options = parser.parse_args()
    if min(options.leases, options.rounds, options.seconds) <= 0:
        parser.error("--leases, --rounds and --seconds must be above 0")
    return options


def print_table(cases: list[Case], options: argparse.Namespace) -> None:
    """Measure each case in every round, and print the results."""
    samples: dict[str, list[Sample]] = {case.title: [] for case in cases}
    for number in range(options.rounds):
        for case in cases:
            progress(f"round {number + 1}: {case.title}")
            samples[case.title].append(measure(case, options.leases, options.seconds))
    progress("")
    print(format_results(samples))


def main() -> None:
    options = parse_options()
    arms = [Arm("")]
    if options.before:
        arms.append(Arm(", before", options.before.resolve()))
    if "sidecar" in options.engine:
        for arm in arms:
            build_sidecar(arm.tree)

    cases = [Case(ETCD_ARM, "etcd", over_http=False)]
    cases += [Case(arm, engine, http) for engine in options.engine for http in (False, True) for arm in arms]
    print(this_python(), flush=True)
    measure_steadily(partial(print_table, cases, options), options)


if __name__ == "__main__":
    main()
