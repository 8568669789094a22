"""Compare latency with etcd's on realistic disks and networks: `python -m benchmarks.latency`.

etcd's Go client offers a fixed rate of requests to all three members, half gets and half puts. A latency counts from
the request's planned start. Every store uses the same three disks and the same delay between its members. Only one
cluster runs at a time, since idle ones take CPU time too. Each result is the median of the rounds of all starts.

The disks are simulated, which needs root and /dev/fuse. --directories uses real ones. The rig's share is the CPU time
of the disk simulators and the relay, divided by theirs and the servers' together.
"""

from __future__ import annotations

import argparse
import os
import statistics
import tempfile
from collections import defaultdict
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path

from benchmarks.distance import ENGINES, NAMES, start_members
from benchmarks.rig.large_nodes import Etcd, Member, Raftkv
from benchmarks.rig.peers import GRPC, Measured, build_sidecar, etcd_grpc, median, python_path
from benchmarks.rig.processes import cpu_seconds, processes
from benchmarks.rig.slow_disk import can_simulate_disks, slow_disk
from benchmarks.rig.steadiness import add_steady_option, measure_steadily
from raftkv_server.process.python_build import this_python
from tools.go.programs import ROOT, run_program


def scratch(stack: ExitStack, parent: Path | None = None) -> Path:
    return Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="raftkv-bench-", dir=parent))).resolve()


def start(store: str, tree: Path | None, disks: Sequence[Path], round_trip_ms: float, stack: ExitStack) -> str:
    """Start a cluster, from another copy of this repository if `tree` is given. Return its client URLs."""
    members: list[Member] = []
    folder = scratch(stack)
    for name, disk in zip(NAMES, disks, strict=True):
        member = Etcd(folder, name) if store == "etcd" else Raftkv(folder, name, store)
        member.data = scratch(stack, disk)
        if tree is not None:
            member.enter = ("env", f"--chdir={tree}", f"PYTHONPATH={python_path(tree, folder)}")
        members.append(member)
    urls = ",".join(f"http://{member.client}" for member in start_members(members, round_trip_ms, stack))
    run_program(GRPC, ["-url", urls, "-operation", "fill", "-lists=false"])
    return urls


def measure_with_share(measure: Callable[[], Measured], rig: Sequence[int]) -> tuple[Measured, float]:
    """Return a measurement, and the share of the processes `rig` in the CPU time of the rig and the servers."""
    before = read_cpu_seconds()
    measured = measure()
    spent = {pid: seconds - before.get(pid, 0) for pid, seconds in read_cpu_seconds().items()}
    return measured, sum(spent[pid] for pid in rig) / sum(spent.values())


def read_cpu_seconds() -> dict[int, float]:
    seconds = {}
    for pid in processes(os.getpid()):
        with suppress(ProcessLookupError):  # a short-lived helper of a node
            seconds[pid] = cpu_seconds(pid)
    return seconds


def parse_arguments(words: Sequence[str] | None = None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rates", type=float, nargs="+", default=[200, 1_000], help="requests a second")
    parser.add_argument("--write-ms", type=int, default=1, help="delay of each write to a simulated disk")
    parser.add_argument("--round-trip-ms", type=float, default=1, help="between members")
    parser.add_argument("--directories", type=Path, nargs=3, help="one on each member's real disk")
    parser.add_argument("--before", type=Path, help="also measure this older copy of the repository")
    parser.add_argument("--starts", type=int, default=5, help="how often each cluster is created")
    parser.add_argument("--rounds", type=int, default=2, help="measurements of each rate in each start")
    parser.add_argument("--seconds", type=float, default=3, help="duration of each measurement")
    add_steady_option(parser)
    arguments = parser.parse_args(words)
    if min(*arguments.rates, arguments.starts, arguments.rounds, arguments.seconds) <= 0:
        parser.error("--rates, --starts, --rounds and --seconds must be above 0")
    if min(arguments.write_ms, arguments.round_trip_ms) < 0:
        parser.error("--write-ms and --round-trip-ms must be at least 0")
    if arguments.before and not (arguments.before / "pyproject.toml").is_file():
        parser.error(f"--before: {arguments.before} is not a copy of this repository")
    for directory in arguments.directories or ():
        if not directory.is_dir() or not os.access(directory, os.W_OK):
            parser.error(f"--directories: {directory} is not a writable directory")
    if not arguments.directories and not can_simulate_disks():
        parser.error("simulated disks need root and /dev/fuse; or use --directories")
    return arguments


def print_table(arguments: argparse.Namespace) -> None:
    """Measure each server at each rate, and print the results."""
    sides = {store: (store, None) for store in ("etcd", *ENGINES)}
    build_sidecar(ROOT)
    if arguments.before:
        build_sidecar(arguments.before)
        sides |= {f"{engine} before": (engine, arguments.before.resolve()) for engine in ENGINES}
    measure = partial(etcd_grpc, operation="half-gets", seconds=arguments.seconds, workers=1, connections=1)
    results: dict[tuple[str, float], list[Measured]] = defaultdict(list)
    shares: dict[tuple[str, float], list[float]] = defaultdict(list)
    with ExitStack() as stack:
        if (disks := arguments.directories) is None:
            disks = [stack.enter_context(slow_disk(scratch(stack), arguments.write_ms)) for _ in NAMES]
        rig = processes(os.getpid())  # the relay is a thread of this process
        for title, (store, tree) in arguments.starts * list(sides.items()):
            with ExitStack() as cluster:
                urls = start(store, tree, disks, arguments.round_trip_ms, cluster)
                measure(urls, rate=min(arguments.rates))  # warms up
                for rate in sorted(arguments.rounds * arguments.rates):
                    measured, share = measure_with_share(partial(measure, urls, rate=rate), rig)
                    results[title, rate].append(measured)
                    shares[title, rate].append(share)
    print(f"{this_python()}\n| median / p99 in ms | {' | '.join(sides)} |\n|---|{'---|' * len(sides)}")
    for rate in arguments.rates:
        cells = []
        for title in sides:
            result = median(results[title, rate])
            failures = f", {result.errors} failed" if result.errors else ""
            cells.append(f"{result.p50_ms:.1f} / {result.p99_ms:.1f}{failures}")
        print(f"| {rate:,.0f}/s | {' | '.join(cells)} |")
        cells = [f"{statistics.median(shares[title, rate]):.0%}" for title in sides]
        print(f"| the rig's share of CPU time | {' | '.join(cells)} |")


def main() -> None:
    arguments = parse_arguments()
    measure_steadily(partial(print_table, arguments), arguments)


if __name__ == "__main__":
    main()
