"""Compare the rates of this tree with those of older copies, with a confidence interval for each ratio.

    python -m benchmarks.profilers.releases ../before --engine sidecar --rows "all members: put, 8 callers" put

The rows are those of `benchmarks.workloads`. That program starts each cluster once, so its rounds share what makes
one start faster than another. Here each sample comes from new clusters, which take short turns in a rotating order.
Name this tree as a copy too, to see the noise.
"""

from __future__ import annotations

import argparse
import random
import tempfile
import time
from collections import defaultdict
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from statistics import geometric_mean, quantiles
from typing import Final

from benchmarks.rig.peers import GRPC, etcd_urls, progress, raftkv
from benchmarks.rig.work import Server, Work
from benchmarks.workloads import GRPC_WORK, HTTP_WORK, MIXED_WORK, SETTLE_S, title_of
from raftkv_testing.ports import free_block
from tools.go.programs import run_program

ALL_WORK: Final[Sequence[Work]] = (*MIXED_WORK, *GRPC_WORK, *HTTP_WORK)
ROWS: Final = {title_of(work): work for work in ALL_WORK}
RESAMPLES: Final = 2_000


def start(stack: ExitStack, tree: Path, engine: str) -> Server:
    nodes = 1 if engine == "solo" else 3
    folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="raftkv-bench-")))
    port = free_block(range(nodes))
    urls, process = stack.enter_context(raftkv(folder, "lmdb", nodes, engine, tree, etcd_port=port))
    members = etcd_urls(urls, port)
    run_program(GRPC, ["-url", members[0], "-operation", "fill"])
    return Server(str(tree), members[0], urls[0], (process.pid,), tuple(members))


def format_interval(ratios: Sequence[float]) -> str:
    """Return the geometric mean, with its 95 % interval by the bootstrap."""
    draw = random.Random(0).choices
    means = [geometric_mean(draw(ratios, k=len(ratios))) for _ in range(RESAMPLES)]
    low, *_, high = quantiles(means, n=40)
    return f"{geometric_mean(ratios):.2f} ({low:.2f} to {high:.2f})"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("copies", type=Path, nargs="+", help="older copies of this repository")
    parser.add_argument("--rows", nargs="+", required=True, choices=ROWS, metavar="TITLE")
    parser.add_argument("--engine", default="sidecar", help="consensus engine; `solo` runs one node")
    parser.add_argument("--starts", type=int, default=6, help="number of samples")
    parser.add_argument("--seconds", type=float, default=0.3, help="duration of each measurement")
    parser.add_argument("--turns", type=int, default=3, help="how often a sample measures the trees in both orders")
    arguments = parser.parse_args()
    trees = [Path(__file__).parents[2], *(copy.resolve() for copy in arguments.copies)]
    ratios = defaultdict(list)
    for sample in range(arguments.starts):
        progress(f"start {sample + 1}")
        order = [(sample + offset) % len(trees) for offset in range(len(trees))]
        with ExitStack() as stack:
            servers = {index: start(stack, trees[index], arguments.engine) for index in order}
            for title in arguments.rows:
                time.sleep(2 * SETTLE_S)  # the previous row's last commit is no cost of this one
                rates = [0.0] * len(trees)
                for index in (*order, *reversed(order)) * arguments.turns:
                    rates[index] += ROWS[title].measure(servers[index], arguments.seconds).rate
                ratios[title].append([rates[0] / rate for rate in rates[1:]])
    progress("")
    print(f"| this tree's rate, as a multiple of | {' | '.join(map(str, arguments.copies))} |")
    print("|---" * len(trees) + "|")
    for title, samples in ratios.items():
        print(f"| {title} | {' | '.join(map(format_interval, zip(*samples, strict=True)))} |")


if __name__ == "__main__":
    main()
