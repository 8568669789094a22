"""Compare this tree with etcd, with an older copy of the repository, or with itself without a feature.

    python -m benchmarks.compare
    python -m benchmarks.compare --before ../before --engine sidecar --only "half gets" --starts 6
    python -m benchmarks.compare --feature quotas --together

Two clusters run with default settings. Each round measures a workload of `workloads.py` on both, in alternating
order. Each cluster has 10,000 keys of 256 bytes, and for lists 50,000 of 1 KiB. A ratio is the median of the rounds,
with their range. The speed of a cluster varies by several per cent from one start to the next, so use five or more
--starts for small differences: a ratio is then the geometric mean of the starts, with its 95 % confidence interval.
`--before .` shows the noise.

The rows "HTTP" need `wrk`. Go builds etcd, its client and the sidecar at the first run. The features `backups`
and `schemas` need the optional libraries that `make dev` installs.
"""

from __future__ import annotations

import argparse
import re
import sys
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Final

from benchmarks.features import FEATURES
from benchmarks.rig.arms import ETCD_ARM, Arm, start_arm
from benchmarks.rig.costs import Sample, measure_memory_mib, take_sample
from benchmarks.rig.peers import GRPC, build_sidecar, is_leader, need, progress
from benchmarks.rig.report import Result, draw_chart, format_details, format_table
from benchmarks.rig.steadiness import add_steady_option, measure_steadily
from benchmarks.rig.work import HttpWork, PythonWork, Server, Work, title_of
from benchmarks.workloads import ALL_WORK, DEFAULT_WORK
from raftkv_server.process.python_build import this_python
from tools.go.programs import run_program

SETTLE_S: Final = 1.0
"""Time for a cluster to finish the background work of its start, or of writing the keys."""


def measure_rounds(
    work: Work, arms: Sequence[Arm], servers: dict[str, Server], start: int, options: argparse.Namespace
) -> list[Sequence[Sample]]:
    """Return each round's samples, in the order of `arms`."""

    def measure(arm: Arm) -> Sample:
        server = servers[arm.name]
        sample = take_sample(replace(work, **arm.work), server, options.seconds, with_details=options.details)
        if not is_leader(server.grpc_url):
            sys.exit(f"{arm.name} changed its leader during '{title_of(work)}'; repeat on a quieter machine")
        return sample

    if isinstance(work, PythonWork):
        arms = [arm for arm in arms if arm is not ETCD_ARM]
    rounds: list[Sequence[Sample]] = []
    with ThreadPoolExecutor(len(arms) if options.together else 1) as pool:
        for number in range(options.rounds):
            progress(f"{title_of(work)}: round {number + 1}")
            step = -1 if (start + number) % 2 else 1  # each measurement leaves background work for the next
            rounds.append(list(pool.map(measure, arms[::step]))[::step])
    return rounds


def compare(arms: Sequence[Arm], engine: str, workloads: Sequence[Work], options: argparse.Namespace) -> list[Result]:
    """Measure the workloads on `options.starts` fresh pairs of clusters, and print the results."""
    results = [Result(title_of(work)) for work in workloads]
    for number in range(options.starts):
        progress(f"starting {engine}")
        with ExitStack() as stack:
            # The order in which the clusters are started and filled can change their speed by a few per cent.
            order = arms[::-1] if number % 2 else arms
            servers = {arm.name: stack.enter_context(start_arm(arm, engine)) for arm in order}
            time.sleep(SETTLE_S)
            memory = " / ".join(f"{measure_memory_mib(servers[arm.name]):.0f}" for arm in arms)
            for arm in order:
                fill = ["-url", servers[arm.name].grpc_url, "-operation", "fill", f"-lists={not options.feature}"]
                run_program(GRPC, fill)
                if arm.prepare:
                    arm.prepare(servers[arm.name])
            time.sleep(SETTLE_S)
            for work, result in zip(workloads, results, strict=True):
                result.starts.append(measure_rounds(work, arms, servers, number, options))
            for arm in arms:
                if arm.verify:
                    arm.verify(servers[arm.name])
    progress("")
    names = [arm.name for arm in arms]
    print(f"\n{engine}; memory when empty and idle: {memory} MiB\n\n{format_table(results, names)}", flush=True)
    if options.details:
        print(f"\n{format_details(results, names)}", flush=True)
    return results


def choose_arms(options: argparse.Namespace) -> tuple[Arm, Arm]:
    """Return the candidate and the baseline."""
    if options.feature:
        return FEATURES[options.feature].candidate, FEATURES[options.feature].baseline
    if not options.before:
        return Arm("RaftKV"), ETCD_ARM
    if not (options.before / "raftkv_core").is_dir():
        sys.exit(f"{options.before} is not a copy of this repository; make one with `git worktree add`")
    return Arm("now"), Arm("before", options.before.resolve())


def choose_workloads(engine: str, options: argparse.Namespace) -> Sequence[Work]:
    if not (options.feature or options.only):
        return DEFAULT_WORK[engine]
    offered = FEATURES[options.feature].work if options.feature else ALL_WORK
    chosen = [work for work in offered if re.search(options.only, title_of(work))]
    if not chosen:
        sys.exit(f"no workload matches {options.only!r}; choose among:\n" + "\n".join(map(title_of, offered)))
    return chosen


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    baseline = parser.add_mutually_exclusive_group()
    baseline.add_argument("--before", type=Path, metavar="TREE", help="compare with another copy of the repository")
    baseline.add_argument("--feature", choices=FEATURES, help="compare a cluster with this feature and one without")
    parser.add_argument("--engine", nargs="+", choices=DEFAULT_WORK, help="default: all, or sidecar for a feature")
    parser.add_argument("--only", default="", metavar="REGEX", help="only the workloads whose title matches")
    parser.add_argument("--starts", type=int, default=1, help="how often both clusters are created")
    parser.add_argument("--rounds", type=int, default=5, help="measurements of each workload in each start")
    parser.add_argument("--seconds", type=float, default=1.0, help="duration of each measurement")
    parser.add_argument("--together", action="store_true", help="load both at once: steadier CPU times, lower rates")
    parser.add_argument("--details", action="store_true", help="add wake-ups, log entries, syncs and commits")
    parser.add_argument("--chart", type=Path, metavar="FILE", help="also draw the ratios of rates, as SVG")
    add_steady_option(parser)
    options = parser.parse_args()
    if min(options.starts, options.rounds, options.seconds) <= 0:
        parser.error("--starts, --rounds and --seconds must be above 0")
    return options


def main() -> None:
    options = parse_options()
    arms = choose_arms(options)
    engines = options.engine or (["sidecar"] if options.feature else DEFAULT_WORK)
    plan = {engine: choose_workloads(engine, options) for engine in engines}
    if any(isinstance(work, HttpWork) for workloads in plan.values() for work in workloads):
        need("wrk")
    if "sidecar" in plan:
        for tree in {arm.tree for arm in arms}:
            build_sidecar(tree)
    print(this_python(), flush=True)
    sections = {
        engine: measure_steadily(partial(compare, arms, engine, workloads, options), options)
        for engine, workloads in plan.items()
    }
    if options.chart:
        options.chart.write_text(draw_chart(sections, arms[1].name), encoding="utf-8")


if __name__ == "__main__":
    main()
