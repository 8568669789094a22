"""Compare `Client` and `AsyncClient` on both engines with etcd and its Python clients pyetcd and aetcd.

    python -m benchmarks.python_clients
    python -m benchmarks.python_clients --only "list|lock" --starts 1

Three clusters of three nodes run with default settings. In each start, every workload is measured once with each
client, at the leader and at a follower, in shuffled order. A rate is relative to that of etcd with the better of its
clients, which is chosen for each row by the median of all starts. From five starts on, a ratio is the geometric mean
with its 95 % confidence interval; below, the median with the range.

Go builds etcd and the sidecar at the first run, and pip installs etcd's clients into an environment of their own.
"""

from __future__ import annotations

import argparse
import re
import sys
import time
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import replace
from random import Random
from statistics import median
from typing import Final, NamedTuple

from benchmarks.compare import SETTLE_S
from benchmarks.rig.arms import ETCD_ARM, Arm, start_arm
from benchmarks.rig.costs import Sample
from benchmarks.rig.peers import Measured, build_sidecar, is_leader, progress
from benchmarks.rig.report import Result, format_markdown, format_rate_ratio
from benchmarks.rig.steadiness import add_steady_option, measure_steadily
from benchmarks.rig.work import PythonWork, Server
from raftkv_server.process.python_build import this_python
from tools.go.programs import ROOT

ENGINES: Final = ("sidecar", "pysyncobj")
ETCD: Final = "etcd"
RIVALS: Final = {"Client": "pyetcd", "AsyncClient": "aetcd"}
"""For each of our clients, etcd's client of the same kind."""


class Row(NamedTuple):
    work: PythonWork
    libraries: tuple[str, ...] = ("Client", "AsyncClient")


ROWS: Final = (
    Row(PythonWork("put", "put")),
    Row(PythonWork("get", "get")),
    Row(PythonWork("half gets, half puts, 8 threads", "mixed", 8), ("Client",)),
    Row(PythonWork("half gets, half puts, 64 tasks", "mixed", 64), ("AsyncClient",)),
    Row(PythonWork("lock and release", "lock")),
    Row(PythonWork("one lock, 8 callers", "lock", 8)),
    Row(PythonWork("from a put to its event", "event")),
    Row(PythonWork("list of 1,000 keys", "list")),
    Row(PythonWork("list of 1,000 keys with attributes", "list_typed")),
)


class Case(NamedTuple):
    """What is measured once in each start. `store` is an engine of RaftKV, or etcd."""

    work: PythonWork
    store: str


Results = Mapping[Case, Sequence[Measured]]


def cases_of(row: Row, *, at_follower: bool) -> Iterator[Case]:
    work = replace(row.work, at_follower=at_follower)
    for library in row.libraries:
        yield Case(replace(work, library=RIVALS[library]), ETCD)
        for engine in ENGINES:
            yield Case(replace(work, library=library), engine)


def start_clusters(stack: ExitStack) -> dict[str, Server]:
    servers = {engine: stack.enter_context(start_arm(Arm(engine), engine)) for engine in ENGINES}
    servers[ETCD] = stack.enter_context(start_arm(ETCD_ARM, ETCD))
    time.sleep(SETTLE_S)
    return servers


def measure(rows: Sequence[Row], starts: int, seconds: float) -> Results:
    """The cases of one comparison run close together, because the machine's speed drifts."""
    comparisons = [list(cases_of(row, at_follower=at_follower)) for row in rows for at_follower in (False, True)]
    results = defaultdict(list)
    dice = Random(0)
    for start in range(starts):
        with ExitStack() as stack:
            servers = start_clusters(stack)
            for cases in comparisons:
                for case in dice.sample(cases, len(cases)):
                    progress(f"start {start + 1}: {case.work.title}")
                    server = servers[case.store]
                    results[case].append(case.work.measure(server, seconds))
                    if not is_leader(server.grpc_url):
                        sys.exit(f"{case.store} changed its leader; repeat on a quieter machine")
    progress("")
    return results


def compare_rates(ours: Sequence[Measured], theirs: Sequence[Measured]) -> str:
    result = Result("")
    for pair in zip(ours, theirs, strict=True):
        samples = [Sample(each.rate, each.p99_ms, {}) for each in pair]
        result.starts.append([samples])
    return format_rate_ratio(result)


def table_lines(row: Row, results: Results, *, at_follower: bool) -> Iterator[list[str]]:
    def median_rate(case: Case) -> float:
        return median(each.rate for each in results[case])

    def median_cpu_us(*cases: Case) -> float:
        return median(each.client_cpu_us for case in cases for each in results[case])

    cases = list(cases_of(row, at_follower=at_follower))
    best = max((case for case in cases if case.store == ETCD), key=median_rate)
    for library in row.libraries:
        ours = [case for case in cases if case.work.library == library]
        yield [
            row.work.title,
            "follower" if at_follower else "leader",
            f"`{library}`",
            *(compare_rates(results[case], results[best]) for case in ours),
            f"{median_rate(best):,.0f} ({best.work.library})",
            f"{median_cpu_us(*ours):,.0f} / {median_cpu_us(best):,.0f}",
        ]


def format_results(rows: Sequence[Row], results: Results) -> str:
    engines = [f"`{engine}`" for engine in ENGINES]
    lines = [["workload", "at", "client", *engines, "etcd's rate per s", "client's CPU time, µs: ours / etcd's"]]
    for row in rows:
        for at_follower in (False, True):
            lines += table_lines(row, results, at_follower=at_follower)
    return format_markdown(lines)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", default="", metavar="REGEX", help="only the workloads whose title matches")
    parser.add_argument("--starts", type=int, default=5, help="how often the clusters are created")
    parser.add_argument("--seconds", type=float, default=0.5, help="duration of each measurement")
    add_steady_option(parser)
    options = parser.parse_args()
    if min(options.starts, options.seconds) <= 0:
        parser.error("--starts and --seconds must be above 0")
    rows = [row for row in ROWS if re.search(options.only, row.work.title)]
    if not rows:
        parser.error("no workload matches; choose among:\n" + "\n".join(row.work.title for row in ROWS))

    build_sidecar(ROOT)
    print(this_python(), flush=True)
    measure_steadily(lambda: print(format_results(rows, measure(rows, options.starts, options.seconds))), options)


if __name__ == "__main__":
    main()
