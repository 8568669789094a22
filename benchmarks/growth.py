"""Measure the cost of a growing store: `make bench`, or `python -m benchmarks.growth --help`.

Compares a node with few keys to a node with many, both with LMDB and default settings: puts per second (the median of
alternating rounds), start-up time, and private memory (RssAnon; the kernel can reclaim the store's mapped pages at
any time). Then it measures the time from `raftkv up` in an empty directory to the first acknowledged write. With
three nodes and values of 100 bytes, it also measures how long it takes to load the keys, to back them up, and to
start another cluster from the backup. `--copies` measures only these three, `--no-copies` everything else. Needs
`wrk`.
"""

from __future__ import annotations

import argparse
import http.client
import statistics
import subprocess
import sys
import tempfile
import time
import urllib.parse
from contextlib import ExitStack
from pathlib import Path

import msgpack
from rich.console import Console
from rich.table import Table

from benchmarks.rig.peers import VALUE, need, progress, raftkv, wrk
from benchmarks.rig.processes import command_line, own_memory_mib, processes
from raftkv_server.process.python_build import this_python

KEYS_A_TRANSACTION = 500
COPIES = ("loading, in transactions of 1,000, s", "`raftkv backup`, s", "`raftkv up --restore`, s")


def load(url: str, keys: int, keys_a_transaction: int = KEYS_A_TRANSACTION, value: bytes = VALUE) -> None:
    """Put `bench/00000` and so on, in transactions."""
    connection = http.client.HTTPConnection(urllib.parse.urlsplit(url).netloc, timeout=60)
    for first in range(0, keys, keys_a_transaction):
        operations = [
            {"op": "put", "key": b"bench/%05d" % number, "value": value}
            for number in range(first, min(keys, first + keys_a_transaction))
        ]
        body = msgpack.packb({"then": operations})
        connection.request("POST", "/v1/txn", body, {"content-type": "application/msgpack"})
        answer = connection.getresponse()
        answer.read()
        if answer.status != 200:
            raise SystemExit(f"the node returned {answer.status} for a transaction")
    connection.close()


def largest_memory_mib(pid: int, what: str) -> float:
    """Return the memory of the largest process below `pid` whose command line contains `what`."""
    return max(own_memory_mib(each) for each in processes(pid) if what in command_line(each))


def seconds_to_start(folder: Path) -> float:
    """Return the time until a node with data is ready."""
    began = time.monotonic()
    with raftkv(folder, "lmdb"):
        return time.monotonic() - began


def seconds_to_first_write() -> float:
    """Return the time from `raftkv up` in an empty directory to the first acknowledged write."""
    with tempfile.TemporaryDirectory(prefix="raftkv-bench-") as name:
        began = time.monotonic()
        with raftkv(Path(name), "lmdb") as ((url,), _process):
            connection = http.client.HTTPConnection(urllib.parse.urlsplit(url).netloc, timeout=30)
            connection.request("PUT", "/v1/kv/first", VALUE)
            if connection.getresponse().status != 204:
                raise SystemExit("the first write failed")
            return time.monotonic() - began


def seconds_to_copy(keys: int) -> tuple[float, ...]:
    """Return the seconds to load, to back up and to restore `keys` keys.

    The restore lasts until all nodes are ready.
    """
    with tempfile.TemporaryDirectory(prefix="raftkv-bench-") as name:
        folder, backup = Path(name), Path(name) / "backup"
        with raftkv(folder, "lmdb", 3) as ((url, *_urls), _process):
            began = time.monotonic()
            load(url, keys, 1_000, VALUE[:100])
            loaded = time.monotonic()
            config = folder / "lmdb" / "node1" / "raftkv.toml"
            command = [sys.executable, "-m", "raftkv_server.cli", "backup", str(backup), "--config", str(config)]
            subprocess.run(command, check=True, capture_output=True)
            saved = time.monotonic()
        (folder / "restored").mkdir()
        restoring = time.monotonic()
        with raftkv(folder / "restored", "lmdb", 3, backup=backup):
            return loaded - began, saved - loaded, time.monotonic() - restoring


Row = tuple[str, str, float, float]
"""A metric's name, its format specifier, and its values with few and with many keys."""


def copies(sizes: tuple[int, int], rounds: int) -> list[Row]:
    few, many = ([seconds_to_copy(size) for _ in range(rounds)] for size in sizes)
    medians = ([statistics.median(column) for column in zip(*times, strict=True)] for times in (few, many))
    return [(name, ".1f", *pair) for name, *pair in zip(COPIES, *medians, strict=True)]


def show(sizes: tuple[int, int], rows: list[Row]) -> None:
    few, many = sizes
    table = Table(title="median of the rounds")
    for name in ("", f"{few:,} keys", f"{many:,} keys", "many : few"):
        table.add_column(name, justify="right" if name else "left")
    for name, form, at_few, at_many in rows:
        table.add_row(name, format(at_few, form), format(at_many, form), f"{at_many / at_few:.2f}")
    Console(width=100).print(table)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--few", type=int, default=10_000)
    parser.add_argument("--many", type=int, default=1_000_000)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=int, default=5, help="duration of each measurement")
    parser.add_argument("--copies", action="store_true", help="only load, back up and restore the keys")
    parser.add_argument("--no-copies", action="store_true", help="everything else, for example with ten million keys")
    arguments = parser.parse_args()
    print(this_python(), flush=True)
    sizes = (arguments.few, arguments.many)
    if arguments.copies:
        show(sizes, copies(sizes, arguments.rounds))
        return
    need("wrk")
    rates: dict[int, list[float]] = {size: [] for size in sizes}
    memory: dict[tuple[int, str], float] = {}
    with tempfile.TemporaryDirectory(prefix="raftkv-bench-") as name:
        folders = {size: Path(name) / str(size) for size in sizes}
        for size, folder in folders.items():
            folder.mkdir()
            progress(f"{size:,} keys")
            with raftkv(folder, "lmdb") as ((url,), _process):
                load(url, size)
        with ExitStack() as stack:  # new processes, so that both have done the same work when memory is measured
            nodes = {size: stack.enter_context(raftkv(folder, "lmdb")) for size, folder in folders.items()}
            for number in range(arguments.rounds):
                for size, ((url,), _process) in nodes.items():
                    progress(f"round {number + 1}: {size:,} keys")
                    measured = wrk(
                        url, "raftkv.lua", "put", "-", str(size), seconds=arguments.seconds, connections=64
                    )
                    rates[size].append(measured.rate)
            progress("")
            for size, (_urls, process) in nodes.items():
                for what in ("raftkv_server.node", "raftkv_transport_http_falcon"):
                    memory[size, what] = largest_memory_mib(process.pid, what)
        starts: dict[int, list[float]] = {size: [] for size in sizes}
        for _ in range(arguments.rounds):
            for size, folder in folders.items():
                starts[size].append(seconds_to_start(folder))
    first_write = [seconds_to_first_write() for _ in range(arguments.rounds)]

    few, many = sizes
    rows: list[Row] = [
        ("puts a second", ",.0f", statistics.median(rates[few]), statistics.median(rates[many])),
        ("start, s", ".2f", statistics.median(starts[few]), statistics.median(starts[many])),
    ]
    for name, what in (("node", "raftkv_server.node"), ("HTTP worker", "raftkv_transport_http_falcon")):
        rows.append((f"private memory of the {name}, MiB", ".0f", memory[few, what], memory[many, what]))
    show(sizes, rows if arguments.no_copies else rows + copies(sizes, arguments.rounds))
    print(f"from `raftkv up` to the first acknowledged write: {statistics.median(first_write):.2f} s")


if __name__ == "__main__":
    main()
