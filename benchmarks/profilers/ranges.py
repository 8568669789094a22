"""Measure whether locks and counts slow down as the store grows: `python -m benchmarks.ranges --help`.

    python -m benchmarks.ranges locks --keys 1000000
    python -m benchmarks.ranges count --keys 10000000 --before ../before

`locks` loads two clusters of three nodes at the same time, one empty and one with many keys. In each, 32 callers of
etcd's Go client take and release mutexes of their own. `count` asks one node for the number of all its keys, each
time with a new upper bound, so that it remembers no count.
"""

from __future__ import annotations

import argparse
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Final

from benchmarks.growth import load
from benchmarks.profilers.cpu import Cluster
from benchmarks.profilers.cpu_grpc import NODES, measure
from benchmarks.rig.peers import VALUE, answer, etcd_urls, progress, raftkv
from benchmarks.rig.report import format_spread
from raftkv_server.process.python_build import this_python
from raftkv_testing.ports import free_block

LOCK_CALLERS: Final = 32
LOCK_SECONDS: Final = 2.0
COUNT_TIMEOUT_S: Final = 60


def fill(url: str, keys: int) -> None:
    progress(f"writing {keys:,} keys")
    load(url, keys, 1_000, VALUE[:100])


def compare_locks(folder: Path, keys: int, rounds: int) -> None:
    with ExitStack() as stack, ThreadPoolExecutor() as pool:
        clusters = []
        for name, size in ("empty", 0), ("full", keys):
            (folder / name).mkdir()
            port = free_block(range(NODES))
            urls, process = stack.enter_context(raftkv(folder / name, "lmdb", NODES, "sidecar", etcd_port=port))
            fill(urls[0], size)
            clusters.append((Cluster(urls, process.pid), etcd_urls(urls, port)[0]))
        work = partial(measure, "own-lock", LOCK_CALLERS, LOCK_SECONDS)
        _warm_up, *measured = ([*pool.map(work, clusters)] for _ in range(1 + rounds))
    for column, figure in enumerate(("processor time", "rate")):
        ratios = [full[column] / empty[column] for empty, full in measured]
        print(f"{figure} of a lock with {keys:,} keys: {format_spread(ratios)} times that in an empty store")


def seconds_to_count(url: str, keys: int) -> float:
    query = f"start=bench/&end=bench0{time.time_ns()}&limit=0&count&timeout_s={COUNT_TIMEOUT_S}"
    began = time.monotonic()
    if (counted := answer(f"{url}/v1/kv?{query}", timeout_s=COUNT_TIMEOUT_S)["count"]) != keys:
        raise SystemExit(f"the node counted {counted:,} of {keys:,} keys")
    return time.monotonic() - began


def compare_counts(folder: Path, keys: int, rounds: int, before: Path | None) -> None:
    """The older copy writes the store, so that both can open it."""
    with raftkv(folder, "lmdb", source=before) as ((url,), _process):
        fill(url, keys)
    for name, source in [*([("before", before)] if before else []), ("now", None)]:
        with raftkv(folder, "lmdb", source=source) as ((url,), _process):
            first, *others = (1_000 * seconds_to_count(url, keys) for _ in range(1 + rounds))
        print(f"{name}: a count of {keys:,} keys takes {format_spread(others)} ms; the first took {first:.0f} ms")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("work", choices=("locks", "count"))
    parser.add_argument("--keys", type=int, default=1_000_000, help="with values of 100 bytes")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--before", type=Path, metavar="TREE", help="for `count`: an older copy, to measure too")
    arguments = parser.parse_args()
    print(this_python(), flush=True)
    with tempfile.TemporaryDirectory(prefix="raftkv-bench-") as folder:
        if arguments.work == "locks":
            compare_locks(Path(folder), arguments.keys, arguments.rounds)
        else:
            before = arguments.before and arguments.before.resolve()
            compare_counts(Path(folder), arguments.keys, arguments.rounds, before)


if __name__ == "__main__":
    main()
