"""Compare a `file:` store with `raftkv up --nodes 1`, `sqlite3` and `diskcache`, in one process and in four.

python -m benchmarks.local --rounds 5

All of them sync each put.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import time
from collections import defaultdict
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

from benchmarks.rig.peers import python_path
from benchmarks.rig.report import format_spread
from benchmarks.rig.steadiness import add_steady_option, measure_steadily
from raftkv_client import Client
from raftkv_server.process.python_build import this_python
from raftkv_testing.ports import free_http_port
from tools.go.programs import ROOT

RAFTKV = """
from raftkv_client import Client
db = Client(sys.argv[1])
get, put = db.get, db.put
"""
SQLITE = """
import sqlite3
db = sqlite3.connect(sys.argv[1] + "/db", isolation_level=None, timeout=600)
db.executescript("pragma journal_mode=wal; pragma synchronous=full")
db.execute("create table if not exists kv (k text primary key, v blob) without rowid")
get = lambda key: db.execute("select v from kv where k = ?", (key,)).fetchone()
put = lambda key, value: db.execute("insert or replace into kv values (?, ?)", (key, value))
"""
DISKCACHE = """
import diskcache
db = diskcache.Cache(sys.argv[1], timeout=600, sqlite_synchronous=2)
get, put = db.get, db.set
"""
PROGRAM = """
import sys, time
began = time.perf_counter()
{opening}
put("key", bytes(256))
first_ms = (time.perf_counter() - began) * 1e3
import json
print(json.dumps(first_ms), flush=True)
for line in sys.stdin:
    puts, gets = json.loads(line)
    def call(number):
        if puts:
            put("key", number.to_bytes(256, "big"))
        for _ in range(gets):
            get("key")
    count, began, used = 0, time.perf_counter(), time.process_time()
    while (passed := time.perf_counter() - began) < 1:
        for count in range(count + 1, count + 21):
            call(count)
    memory = int(open("/proc/self/status").read().split("VmHWM:")[1].split()[0]) / 1_024
    print(json.dumps([count / passed, (time.process_time() - used) / count * 1e6, memory]), flush=True)
"""

WORKLOADS = {
    "puts/s": (1, 0),
    "a put and a get, per s": (1, 1),
    "a put and 19 gets, per s": (1, 19),
    "gets/s": (0, 1),
}
"""The puts and gets of one step. The CPU time is that of the last workload."""


def run_programs(opening: str, address: str, count: int) -> dict[str, float]:
    """Start the programs one after the other, and let them run each workload at the same time."""
    found: dict[str, float] = {}
    with ExitStack() as stack:
        pipes = []
        for _ in range(count):
            command = [sys.executable, "-c", PROGRAM.format(opening=opening), address]
            program = stack.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE))
            assert program.stdin is not None
            assert program.stdout is not None
            found.setdefault("first put, ms", json.loads(program.stdout.readline()))
            pipes.append((program.stdin, program.stdout))
        for title, step in WORKLOADS.items():
            for orders, _answers in pipes:
                orders.write(f"{json.dumps(step)}\n".encode())
                orders.flush()
            rates, used, memory = zip(*[json.loads(answers.readline()) for _orders, answers in pipes], strict=True)
            found[title] = sum(rates)
    return {**found, "program's CPU time for a get, µs": median(used), "program's memory, MiB": max(memory)}


def measure(opening: str, address: str, folder: str) -> dict[str, float]:
    found = run_programs(opening, address, 1)
    found["disk, MB"] = sum(each.stat().st_size for each in Path(folder).rglob("*")) / 1e6
    four = run_programs(opening, address, 4)
    if address.startswith("file:"):
        with Client(address) as db:  # close() waits until the background server has exited
            db.get("key")
    return found | {f"{name}, four processes": four[name] for name in ("puts/s", "gets/s")}


def with_node(folder: str) -> dict[str, float]:
    port = free_http_port(1)
    command = [sys.executable, "-m", "raftkv_server.cli", "up", "--nodes=1", f"--data-dir={folder}"]
    began, url = time.perf_counter(), f"127.0.0.1:{port}"
    with subprocess.Popen([*command, f"--http-port={port}"], stdout=subprocess.PIPE) as up, Client(url) as db:
        try:
            assert up.stdout is not None
            assert b"Try it:\n" in up.stdout
            db.put("key", bytes(256))
            first_ms = (time.perf_counter() - began) * 1e3
            return {**measure(RAFTKV, url, folder), "first put, ms": first_ms}
        finally:
            up.terminate()
            up.communicate()


def with_tree(tree: Path) -> dict[str, float]:
    """Measure the `file:` store of another copy of this repository, in one process."""
    with TemporaryDirectory() as store, TemporaryDirectory() as scratch:
        paths = python_path(tree.resolve(), Path(scratch)).split(os.pathsep)
        return run_programs(f"sys.path[:0] = {paths}{RAFTKV}", f"file:{store}", 1)


def compare_trees(before: Path, rounds: int) -> None:
    """Print this tree's rates relative to those of `before`. The rounds alternate the order."""
    ratios = defaultdict(list)
    for number in range(rounds):
        order = (ROOT, before) if number % 2 else (before, ROOT)
        rates = {tree: with_tree(tree) for tree in order}
        for title in WORKLOADS:
            ratios[title].append(rates[ROOT][title] / rates[before][title])

    for title, values in ratios.items():
        print(f"{title}: {format_spread(values)} times as many")


def run_round() -> dict[str, dict[str, float]]:
    with ExitStack() as stack:
        store, node, sqlite, cache = (stack.enter_context(TemporaryDirectory()) for _ in range(4))
        return {
            "`file:`": measure(RAFTKV, f"file:{store}", store),
            "`up --nodes 1`": with_node(node),
            "`sqlite3`": measure(SQLITE, sqlite, sqlite),
            "`diskcache`": measure(DISKCACHE, cache, cache),
        }


def compare_stores(round_count: int) -> None:
    """Measure all four stores, and print the medians."""
    rounds = [run_round() for _ in range(round_count)]
    stores = [*rounds[0]]
    print(this_python())
    print(f"| | {' | '.join(stores)} |\n|{'---|' * (len(stores) + 1)}")
    for name in rounds[0][stores[0]]:
        medians = (f"{median(each[store][name] for each in rounds):,.1f}" for store in stores)
        print(f"| {name} | {' | '.join(medians)} |")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--before", type=Path, metavar="TREE", help="compare with another copy of the repository")
    add_steady_option(parser)
    options = parser.parse_args()
    if options.before:
        compare_trees(options.before, options.rounds)
        return

    measure_steadily(partial(compare_stores, options.rounds), options)


if __name__ == "__main__":
    main()
