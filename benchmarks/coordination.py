"""Measure locks and watches in units of a put: `python -m benchmarks.coordination [--before TREE]`.

The Python client asks the leader of three nodes. Each round measures a put and then the three workloads, and the
table has the medians of all rounds. Beside each time stand the log entries and the leader's storage commits for one
operation, which depend little on the machine's load.
"""

from __future__ import annotations

import argparse
import json
import os
import queue
import statistics
import subprocess
import sys
import tempfile
import threading
import time
import urllib.request
from collections import defaultdict
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from typing import Final

from raftkv_client import Client

CONTENDERS: Final = 8
VALUE: Final = "v" * 256
ROOT: Final = Path(__file__).parents[1]

Workload = Callable[[str, float], tuple[int, float]]
"""Takes a URL and the seconds to run. Returns the number of operations, and the mean seconds of one."""


def until(end: float) -> Iterator[None]:
    """Yield once, and again until the time `end`."""
    yield
    while time.perf_counter() < end:
        yield


def connect(url: str) -> Client:
    db = Client(url)
    db.get("bench", level="stale")
    return db


def puts(url: str, seconds: float) -> tuple[int, float]:
    with connect(url) as db:
        began = time.perf_counter()
        count = len([db.put("bench", VALUE) for _ in until(began + seconds)])
        return count, (time.perf_counter() - began) / count


def locks(url: str, seconds: float, contenders: int = 1) -> tuple[int, float]:
    """Take and release one lock. Each contender is a thread with its own client."""
    clients, holding = [connect(url) for _ in range(contenders)], threading.Lock()
    began = time.perf_counter()

    def contend(db: Client) -> int:
        count = 0
        with db:
            for _ in until(began + seconds):
                with db.lock("bench"):
                    if not holding.acquire(blocking=False):
                        raise RuntimeError("two clients hold the lock")
                    time.sleep(0)
                    holding.release()
                count += 1
        return count

    with ThreadPoolExecutor(contenders) as threads:
        count = sum(threads.map(contend, clients))
    return count, (time.perf_counter() - began) / count


def events(url: str, seconds: float) -> tuple[int, float]:
    """Time from the start of a put to its event at another client. The next put follows at once."""
    arrivals: queue.SimpleQueue[float] = queue.SimpleQueue()
    delays = []
    with connect(url) as db, connect(url) as watcher, closing(watcher.watch("watched")) as watch:

        def follow() -> None:
            for _change in watch:
                arrivals.put(time.perf_counter())

        threading.Thread(target=follow, daemon=True).start()
        for _ in until(time.perf_counter() + seconds):
            began = time.perf_counter()
            db.put("watched", VALUE)
            delays.append(arrivals.get(timeout=60) - began)
    return len(delays), statistics.fmean(delays)


WORKLOADS: Final[dict[str, Workload]] = {
    "put": puts,
    "lock and release": locks,
    f"hand-over among {CONTENDERS}": lambda url, seconds: locks(url, seconds, CONTENDERS),
    "from a put to its event": events,
}


def counters(url: str) -> tuple[int, int]:
    """Return the node's log entries and storage commits so far."""
    with urllib.request.urlopen(f"{url}/v1/status", timeout=60) as reply:
        status = json.load(reply)
    return status["applied_index"], status["figures"]["storage"]["commits"]


def measure(url: str, seconds: float, rounds: int) -> dict[str, list[float]]:
    """Return each workload's milliseconds, time in puts, log entries and storage commits."""
    measured: defaultdict[str, list[tuple[float, ...]]] = defaultdict(list)
    for _ in range(rounds):
        times = {}
        for name, workload in WORKLOADS.items():
            before = counters(url)
            count, times[name] = workload(url, seconds)
            counts = [(now - then) / count for then, now in zip(before, counters(url), strict=True)]
            measured[name].append((times[name] * 1_000, times[name] / times["put"], *counts))
    return {name: [*map(statistics.median, zip(*rows, strict=True))] for name, rows in measured.items()}


def run(tree: Path, arguments: argparse.Namespace) -> None:
    """Measure a copy of this repository, with its own client."""
    from benchmarks.rig.peers import raftkv  # noqa: PLC0415 - the measuring process imports only the tree's client

    source = None if tree == ROOT else tree
    with (
        tempfile.TemporaryDirectory() as folder,
        raftkv(Path(folder), "lmdb", arguments.nodes, arguments.engine, source) as (urls, _process),
    ):
        argv = [sys.executable, __file__, "--url", urls[0]]
        argv += ["--seconds", str(arguments.seconds), "--rounds", str(arguments.rounds)]
        environ = {**os.environ, "PYTHONPATH": str(tree)}
        output = subprocess.run(argv, env=environ, stdout=subprocess.PIPE, check=True).stdout
    print(f"{'before' if source else 'this tree':26}{'ms':>8}{'puts':>8}{'entries':>9}{'commits':>9}")
    for name, (milliseconds, in_puts, entries, commits) in json.loads(output).items():
        print(f"  {name:24}{milliseconds:8.2f}{in_puts:8.2f}{entries:9.2f}{commits:9.2f}", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--before", type=Path, metavar="TREE", help="also measure another copy of this repository")
    parser.add_argument("--nodes", type=int, default=3)
    parser.add_argument("--engine", default="", help="the consensus engine, if not the default")
    parser.add_argument("--seconds", type=float, default=0.8, help="for each workload in each round")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--url", help="measure this running node instead, and print JSON")
    arguments = parser.parse_args()
    if arguments.url:
        print(json.dumps(measure(arguments.url, arguments.seconds, arguments.rounds)))
        return
    from raftkv_server.process.python_build import this_python  # noqa: PLC0415 - an older tree lacks it

    print(f"On {this_python()}")
    run(ROOT, arguments)
    if arguments.before:
        run(arguments.before.resolve(), arguments)


if __name__ == "__main__":
    main()
