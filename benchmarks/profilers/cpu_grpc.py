"""Compare the processor time of several requests with an older copy: `python -m benchmarks.cpu_grpc --help`.

Like `benchmarks.cpu`, it loads two clusters of three nodes at the same time, and starts them in both orders. The load
comes from etcd's Go client. Each figure is the time of all processes of a cluster, divided by its requests.

    git worktree add ../before main
    python -m benchmarks.cpu_grpc ../before
"""

from __future__ import annotations

import argparse
import sys
import tempfile
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Final

from benchmarks.profilers.cpu import Cluster
from benchmarks.rig.peers import GRPC, etcd_grpc, etcd_urls, raftkv
from benchmarks.rig.report import format_spread
from raftkv_server.process.python_build import this_python
from raftkv_testing.ports import free_block
from tools.go.programs import run_program

NODES: Final = 3
WORK: Final = (
    *((operation, callers) for operation in ("put", "get", "compare-and-set") for callers in (1, 64)),
    ("batch", 4),
    ("lock", 8),
    ("own-lock", 32),
    ("first-count", 1),
    ("first-page", 1),
)


def measure(operation: str, callers: int, seconds: float, running: tuple[Cluster, str]) -> tuple[float, float]:
    """Return the processor seconds of a request, and the requests of a second."""
    cluster, url = running
    before_s = cluster.cpu_s()["all"]
    found = etcd_grpc(url, operation, seconds=seconds, workers=callers, connections=4)
    if found.errors:
        sys.exit(f"{found.errors} requests of '{operation}' failed or got a wrong answer")
    return (cluster.cpu_s()["all"] - before_s) / found.operations, found.rate


def start(stack: ExitStack, source: Path, engine: str) -> tuple[Cluster, str]:
    folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="raftkv-bench-")))
    port = free_block(range(NODES))
    urls, process = stack.enter_context(raftkv(folder, "lmdb", NODES, engine, source, etcd_port=port))
    url = etcd_urls(urls, port)[0]
    run_program(GRPC, ["-url", url, "-operation", "fill"])
    return Cluster(urls, process.pid), url


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("before", type=Path, help="older copy of this repository")
    parser.add_argument("--rounds", type=int, default=3, help="for each of the two orders in which clusters start")
    parser.add_argument("--seconds", type=float, default=2.0, help="duration of each measurement")
    parser.add_argument("--engine", default="", help="consensus engine (default: the cluster's own)")
    parser.add_argument("--only", nargs="+", metavar="OPERATION", help="only these rows")
    arguments = parser.parse_args()
    print(this_python(), flush=True)
    sources = {"before": arguments.before.resolve(), "now": Path(__file__).parents[2]}
    ratios = defaultdict(list)
    for order in ([*sources], [*reversed(sources)]):
        with ExitStack() as stack:
            running = {when: start(stack, sources[when], arguments.engine) for when in order}
            pool = stack.enter_context(ThreadPoolExecutor())
            for work in [each for each in WORK if each[0] in (arguments.only or each)]:
                load = partial(measure, *work, arguments.seconds)
                for number in range(1 + arguments.rounds):
                    before, now = pool.map(load, (running["before"], running["now"]))
                    if number:  # the first round warms up
                        ratios[work].append([new / old for old, new in zip(before, now, strict=True)])
    print("| now, as a multiple of before | callers | processor time: median (range) | rate |\n|---|---|---|---|")
    for (operation, callers), rounds in ratios.items():
        cells = map(format_spread, zip(*rounds, strict=True))
        print(f"| {operation} | {callers} | {' | '.join(cells)} |")


if __name__ == "__main__":
    main()
