"""Measure the processor time of a write, by process: `python -m benchmarks.cpu --help`.

Three nodes with LMDB run as shipped; wrk puts 256-byte values at the leader over 64 connections. On a machine that
others use too, processor time says much more than rates. To see the effect of a change, give an older copy of this
repository, and read the ratio. Both clusters are loaded at the same time, because a shared machine's speed can change
by a quarter from one second to the next. Their rates are therefore lower than that of one alone.

    git worktree add ../before main
    python -m benchmarks.cpu --before ../before

With `--turns`, one cluster gets plain puts, and the other gets the Python client's, which can be repeated safely.
With `--timeouts`, the puts of one cluster have timeouts of 2, 5, 10 and 30 s. The shortest get separate entries.
With `--schemas`, one cluster has a hundred schemas, none of which concerns the puts.
With `--quotas`, one cluster has a thousand quotas, and each put changes the use of one. The clusters swap
roles halfway, because two equal ones can differ by more than the quotas cost.
"""

from __future__ import annotations

import argparse
import statistics
import sys
import tempfile
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from typing import Final, NamedTuple

from rich.console import Console
from rich.table import Table

from benchmarks.rig.peers import answer, need, raftkv, wrk
from benchmarks.rig.processes import cpu_seconds, members
from raftkv_client import Client
from raftkv_server.process.python_build import this_python

KINDS: Final = ("leader", "a follower", "workers", "all")
WARM_UP_S: Final = 2.0


class Cluster(NamedTuple):
    """A running cluster."""

    urls: list[str]
    """Addresses of the nodes, the leader's first."""
    pid: int

    def cpu_s(self) -> dict[str, float]:
        """Return processor seconds since the start. `workers` are all processes that are neither a node nor its
        engine."""
        leader = answer(f"{self.urls[0]}/v1/status")["node_id"]
        spent: dict[str, float] = defaultdict(float)
        for name, pid in members(self.pid).items():
            node, _, part = name.partition(" ")
            kind = ("leader" if node == leader else "a follower") if part in ("", "engine") else "workers"
            spent[kind] += cpu_seconds(pid)
        spent["all"] = sum(spent.values())
        spent["a follower"] /= len(self.urls) - 1
        return spent

    def proposed(self) -> tuple[int, int]:
        """Return the number of proposed commands and entries."""
        proposer = answer(f"{self.urls[0]}/v1/status")["figures"]["proposer"]
        return proposer["commands"], proposer["entries"]

    def measure(self, seconds: float, connections: int, operation: str = "put", threads: int = 1) -> dict[str, float]:
        """Return the microseconds a put by kind of process, and the puts in an entry and a second."""
        cpu_before, (commands_before, entries_before) = self.cpu_s(), self.proposed()
        url = self.urls[0]
        failed = wrk(url, "raftkv.lua", operation, seconds=seconds, connections=connections, threads=threads).errors
        cpu_after, (commands, entries) = self.cpu_s(), self.proposed()
        commands -= commands_before
        if failed or not commands:
            raise SystemExit(f"{failed} of {commands} puts failed")
        spent = {kind: 1e6 * (cpu_after[kind] - cpu_before[kind]) / commands for kind in KINDS}
        return {**spent, "puts an entry": commands / (entries - entries_before), "puts a second": commands / seconds}


def set_quotas(url: str, *, is_wanted: bool) -> None:
    """Give the keys of the load a thousand quotas, or remove them."""
    with Client(url) as db:
        for number in range(1_000):
            if is_wanted:
                db.set_quota(f"bench/{number}/", keys_max=1_000, bytes_max=1 << 30)
            else:
                db.remove_quota(f"bench/{number}/")


def show(results: dict[str, list[dict[str, float]]]) -> None:
    """Print the medians, and the median ratio of the pairs."""
    table = Table(title="µs of processor time a put, median of the rounds", caption=f"Python {sys.version}")
    for name in ("", *results, *(["ratio", "of each round"] if len(results) > 1 else [])):
        table.add_column(name, justify="right" if name else "left")
    for kind in next(iter(results.values()))[0]:
        columns = [[each[kind] for each in rounds] for rounds in results.values()]
        cells = [f"{statistics.median(column):.1f}" for column in columns]
        if len(columns) > 1:
            ratios = [now / before for before, now in zip(*columns, strict=True)]
            cells += [f"{statistics.median(ratios):.2f}", " ".join(f"{ratio:.2f}" for ratio in ratios)]
        table.add_row(kind, *cells)
    Console(width=110).print(table)


def _measure(
    order: list[str],
    operations: dict[str, str],
    arguments: argparse.Namespace,
    results: dict[str, list[dict[str, float]]],
) -> None:
    """Start the clusters in this order, and add their rounds to `results`. Each gets both places, because the second
    of two equal clusters has cost up to 4 % more."""
    threads = arguments.connections if arguments.turns else 1  # each is a client with its own series of puts
    with tempfile.TemporaryDirectory(prefix="raftkv-bench-") as name, ExitStack() as stack:
        clusters: dict[str, Cluster] = {}
        for when in order:
            source = (
                arguments.before.resolve() if when == "before" and arguments.before else Path(__file__).parents[2]
            )
            is_checked = when == "now" and arguments.schemas
            settings = {"RAFTKV_WRITE_CHECK__USE": "schema"} if is_checked else {}
            folder = Path(name) / when
            folder.mkdir()
            urls, process = stack.enter_context(
                raftkv(folder, "lmdb", 3, arguments.engine, source, settings=settings)
            )
            if is_checked:
                with Client(urls[0]) as db:
                    db.put_many({f"raftkv/schemas/team{number}/": "{}" for number in range(100)})
            if arguments.quotas:
                set_quotas(urls[0], is_wanted=when == "now")
            clusters[when] = Cluster(urls, process.pid)
            clusters[when].measure(WARM_UP_S, arguments.connections, "vary" if arguments.quotas else "put")
        pool = stack.enter_context(ThreadPoolExecutor())
        for number in range(arguments.rounds * (1 + arguments.quotas)):
            if number == arguments.rounds:
                clusters = dict(zip(clusters, reversed(clusters.values()), strict=True))
                for when, cluster in clusters.items():
                    set_quotas(cluster.urls[0], is_wanted=when == "now")
            measuring = {
                when: pool.submit(
                    cluster.measure, arguments.seconds, arguments.connections, operations[when], threads
                )
                for when, cluster in clusters.items()
            }
            for when, measured in measuring.items():
                results[when].append(measured.result())


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    other = parser.add_mutually_exclusive_group()
    other.add_argument("--before", type=Path, help="older copy of this repository")
    other.add_argument(
        "--turns", action="store_true", help="compare puts that can be repeated safely with plain ones"
    )
    other.add_argument("--timeouts", action="store_true", help="compare puts with four timeouts and with one")
    other.add_argument(
        "--schemas", action="store_true", help="compare a cluster that checks schemas with one that does not"
    )
    other.add_argument("--quotas", action="store_true", help="compare a cluster with quotas and one without")
    parser.add_argument("--rounds", type=int, default=3, help="for each of the two orders in which clusters start")
    parser.add_argument("--seconds", type=float, default=5.0, help="duration of each measurement")
    parser.add_argument("--connections", type=int, default=64)
    parser.add_argument("--engine", default="", help="consensus engine (default: the cluster's own)")
    arguments = parser.parse_args()
    print(this_python(), flush=True)
    need("wrk")
    operations = {"before": "put"} if arguments.before or arguments.schemas else {}
    operations |= {"plain": "plain", "in turn": "turn"} if arguments.turns else {"now": "put"}
    if arguments.quotas:
        operations = {"before": "vary", "now": "vary"}
    if arguments.timeouts:
        operations = {"one timeout": "same", "four": "mixed"}
    results: dict[str, list[dict[str, float]]] = {when: [] for when in operations}
    for order in ([*operations], [*reversed(operations)]):
        _measure(order, operations, arguments, results)
    show(results)


if __name__ == "__main__":
    main()
