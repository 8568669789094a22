"""Compare a `file:` store with `raftkv up --nodes 1`, `sqlite3` and `diskcache`, in one process and in four.

python -m benchmarks.local --rounds 5

All of them sync each put.
"""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
import time
from contextlib import ExitStack
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

from raftkv_client import Client
from raftkv_server.process.python_build import this_python
from raftkv_testing.ports import free_http_port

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
for name in sys.stdin:
    call = (lambda n: get("key")) if name == "get\\n" else lambda n: put("key", n.to_bytes(256, "big"))
    count, began, used = 0, time.perf_counter(), time.process_time()
    while (passed := time.perf_counter() - began) < 1:
        for count in range(count + 1, count + 21):
            call(count)
    memory = int(open("/proc/self/status").read().split("VmHWM:")[1].split()[0]) / 1_024
    print(json.dumps([count / passed, (time.process_time() - used) / count * 1e6, memory]), flush=True)
"""


def run_programs(opening: str, address: str, count: int) -> dict[str, float]:
    """Start the programs one after the other, and let them put and then get at the same time."""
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
        for call in ("put", "get"):
            for orders, _answers in pipes:
                orders.write(f"{call}\n".encode())
                orders.flush()
            rates, used, memory = zip(*[json.loads(answers.readline()) for _orders, answers in pipes], strict=True)
            found[f"{call}s/s"] = sum(rates)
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


def run_round() -> dict[str, dict[str, float]]:
    with ExitStack() as stack:
        store, node, sqlite, cache = (stack.enter_context(TemporaryDirectory()) for _ in range(4))
        return {
            "`file:`": measure(RAFTKV, f"file:{store}", store),
            "`up --nodes 1`": with_node(node),
            "`sqlite3`": measure(SQLITE, sqlite, sqlite),
            "`diskcache`": measure(DISKCACHE, cache, cache),
        }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=5)
    rounds = [run_round() for _ in range(parser.parse_args().rounds)]
    stores = [*rounds[0]]
    print(this_python())
    print(f"| | {' | '.join(stores)} |\n|{'---|' * (len(stores) + 1)}")
    for name in rounds[0][stores[0]]:
        medians = (f"{median(each[store][name] for each in rounds):,.1f}" for store in stores)
        print(f"| {name} | {' | '.join(medians)} |")


if __name__ == "__main__":
    main()
