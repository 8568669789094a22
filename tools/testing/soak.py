"""Run tests that take long or depend on chance, as many as requested: `make soak`. The gate runs short versions.

    make soak ARGS="--minutes 60 --engine sidecar"   # three real nodes, random faults of all kinds, clients checked
    make soak ARGS="--kills 100"                     # the same nodes; 100 kills of the leader, and 20 of all nodes
    make soak ARGS="--damages 200"                   # corrupts a member's disk 200 times, and lists all failures
    make soak ARGS="--formations 60"                 # 60 clusters form and change their members under faults
    make soak ARGS="--seeds 10000"                   # whole clusters in simulated time, one for each seed
    make soak ARGS="--rounds 20"                     # repeats each power loss, kill and full disk 20 times

Without any of these options: ten minutes for each engine, and a thousand seeds. The run ends at the first failure.
Ctrl-C ends a run of real nodes early, with its report.
"""

from __future__ import annotations

import argparse
import os
import signal
import subprocess
import sys
from collections.abc import Iterator

__all__ = ["runs"]

ENGINES = ("pysyncobj", "sidecar")
MINUTES, SEEDS = 10.0, 1000
REPORTED_S = 300
"""Time that tox gives a run after Ctrl-C to check its results and print them."""


def runs(arguments: list[str]) -> Iterator[list[str]]:
    """Yield tox's arguments for each requested run."""
    parser = argparse.ArgumentParser(prog="make soak", description="Long runs under faults.")
    parser.add_argument("--minutes", type=float, help="minutes of random faults on three real nodes, for each engine")
    parser.add_argument(
        "--kills",
        type=int,
        help="kills of the leader, for each engine, and a fifth as many of all nodes",
    )
    parser.add_argument("--damages", type=int, help="damages to the disk of one member at a time, for each engine")
    parser.add_argument("--formations", type=int, help="clusters that form under faults, for each engine")
    parser.add_argument("--engine", choices=ENGINES, help="use only this engine (default: both, one after the other)")
    parser.add_argument("--members", type=int, help="with --minutes: size of the cluster (default: 3)")
    parser.add_argument("--observers", type=int, help="with --minutes and sidecar: further members without a vote")
    parser.add_argument("--mixed", action="store_true", help="with --minutes: one member runs the last release")
    parser.add_argument("--seed", type=int, default=1, help="random seed of these faults")
    parser.add_argument("--seeds", type=int, help="number of clusters to simulate")
    parser.add_argument("--start", type=int, default=0, help="first seed of the simulated clusters")
    parser.add_argument("--rounds", type=int, help="how often to repeat each power loss, kill and full disk")
    chosen = parser.parse_args(arguments)
    amounts = (chosen.minutes, chosen.kills, chosen.damages, chosen.formations, chosen.seeds, chosen.rounds)
    if all(amount is None for amount in amounts):
        chosen.minutes, chosen.seeds = MINUTES, (None if chosen.engine else SEEDS)
    if chosen.seeds:
        jobs = len(os.sched_getaffinity(0))
        yield [
            "-e",
            "simulation",
            "--",
            "--seeds",
            f"{chosen.seeds}",
            "--start",
            f"{chosen.start}",
            "--jobs",
            f"{jobs}",
        ]
    if chosen.rounds:
        yield ["-e", "faults", "--override", f"testenv:faults.set_env+=FAULT_ROUNDS={chosen.rounds}"]
    runs_of_real_nodes = {
        "--kills": chosen.kills,
        "--damages": chosen.damages,
        "--formations": chosen.formations,
        "--minutes": chosen.minutes,
    }
    for option, amount in runs_of_real_nodes.items():
        if amount:
            for engine in [chosen.engine] if chosen.engine else ENGINES:
                options = [option, f"{amount:g}", "--seed", f"{chosen.seed}", "--numprocesses", "0"]
                options += [f"--members={chosen.members}"] * bool(chosen.members) + ["--mixed"] * chosen.mixed
                options += [f"--observers={chosen.observers}"] * bool(chosen.observers and engine == "sidecar")
                yield ["-e", "robustness", "--", *options, "-k", engine]


def main() -> int:
    wanted = list(runs(sys.argv[1:]))
    signal.signal(signal.SIGINT, lambda _signal, _frame: None)  # the run gets Ctrl-C from the terminal, and fails
    patient = ["--override", f"testenv:robustness.suicide_timeout={REPORTED_S}"]
    for each in wanted:
        command = [sys.executable, "-m", "tox", "run", *patient, *each]
        if code := subprocess.run(command, check=False).returncode:  # noqa: S603 - our own command line
            return code
    return 0


if __name__ == "__main__":
    sys.exit(main())
