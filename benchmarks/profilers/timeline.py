"""Show when a single request passes each part of the store: `python -m benchmarks.timeline --help`.

One client puts or reads 256-byte values over one connection to the leader or a follower, one after the other. Marked
functions record when they are called (`timeline_marks/`). The output shows for each process when it calls them after
the request was sent, in microseconds, as the median of all requests. Each mark costs about one microsecond.
"""

from __future__ import annotations

import argparse
import itertools
import os
import socket
import statistics
import tempfile
import time
from bisect import bisect_left
from collections import Counter
from pathlib import Path
from urllib.parse import urlsplit

from rich.console import Console
from rich.table import Table

from benchmarks.profilers.timeline_marks.sitecustomize import RECORD
from benchmarks.rig.peers import VALUE, raftkv
from benchmarks.rig.processes import members
from raftkv_server.process.python_build import this_python

SOURCE = Path(__file__).parents[2]
WARM_UP = 200


def ask(url: str, requests: int, *, put: bool) -> list[tuple[int, int]]:
    """Send requests one at a time. Return the send and response time of each in nanoseconds, without the warm-up."""
    host, _, port = urlsplit(url).netloc.partition(":")
    times = []
    with socket.create_connection((host, int(port))) as connection:
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        for number in range(requests):
            head = f"{'PUT' if put else 'GET'} /v1/kv/bench/{number % 100} HTTP/1.1\r\nHost: {host}\r\n"
            body = b"Content-Length: %d\r\n\r\n%b" % (len(VALUE), VALUE) if put else b"\r\n"
            began = time.monotonic_ns()
            connection.sendall(head.encode() + body)
            answer = connection.recv(4096)
            times.append((began, time.monotonic_ns()))
            if not answer.startswith(b"HTTP/1.1 20"):
                raise SystemExit(f"refused: {answer.decode()}")
    return times[WARM_UP:]


class Marks:
    """The function calls that one process recorded."""

    def __init__(self, file: Path) -> None:
        named = (line.rstrip("\n").split("\t", 1) for line in file.with_suffix(".names").open())
        names = {int(number): name for number, name in named}
        records = itertools.takewhile(lambda record: record[0], RECORD.iter_unpack(file.read_bytes()))
        self._calls = [(at, names[number]) for at, number in records]

    def during(self, times: list[tuple[int, int]]) -> dict[str, list[int]]:
        """Return the times of the functions that most requests call, counted from when the request was sent."""
        seen: dict[str, list[int]] = {}
        requests: Counter[str] = Counter()
        for began, end in times:
            calls = self._calls[bisect_left(self._calls, (began,)) : bisect_left(self._calls, (end,))]
            for at, name in calls:
                seen.setdefault(name, []).append(at - began)
            requests.update({name for _at, name in calls})
        return {name: after for name, after in seen.items() if 2 * requests[name] > len(times)}


def show_hops(title: str, times: list[tuple[int, int]], marks: dict[str, Marks]) -> None:
    rows = [(statistics.median(end - began for began, end in times), "client", "response read")]
    for process, found in marks.items():
        rows += [(statistics.median(after), process, name) for name, after in found.during(times).items()]
    table = Table("µs", "since the last", "process", "", title=title, caption=str(this_python()))
    table.columns[0].justify = table.columns[1].justify = "right"
    last = 0.0
    for at, process, meaning in sorted(rows):
        table.add_row(f"{at / 1e3:,.0f}", f"{(at - last) / 1e3:,.0f}", process, meaning)
        last = at
    Console(width=110).print(table)


def show_functions(title: str, times: list[tuple[int, int]], marks: dict[str, Marks]) -> None:
    """List the functions, and count the modules of RaftKV that contain them."""
    modules = set()
    table = Table("process", "module", "function", "calls", title=title, caption=str(this_python()))
    for process, found in marks.items():
        for name, after in found.during(times).items():
            file, _, function = name.partition("\t")
            module = file.removeprefix(f"{SOURCE}/")
            if module != file and ".venv" not in module:
                modules.add(module)
            table.add_row(process, module.rpartition("site-packages/")[2], function, f"{len(after) / len(times):.1f}")
    console = Console(width=200)
    console.print(table)
    console.print(f"{title}: {table.row_count} functions, {len(modules)} modules of RaftKV")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--nodes", type=int, default=1)
    parser.add_argument("--requests", type=int, default=1_000)
    parser.add_argument("--engine", default="", help="consensus engine (default: the cluster's own)")
    parser.add_argument("--follower", action="store_true", help="send requests to a follower, not to the leader")
    parser.add_argument(
        "--functions", action="store_true", help="list every function that a request calls, and count the modules"
    )
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="raftkv-bench-") as name:
        marked = Path(name) / "marks"
        marked.mkdir()
        os.environ["BENCHMARK_TIMELINE"] = str(marked)
        if arguments.functions:
            os.environ["BENCHMARK_EVERY_CALL"] = "yes"
        os.environ["PYTHONPATH"] = str(Path(__file__).with_name("timeline_marks"))
        with raftkv(Path(name), "lmdb", arguments.nodes, arguments.engine, SOURCE) as (urls, process):
            url = urls[-1 if arguments.follower else 0]
            puts = ask(url, WARM_UP + arguments.requests, put=True)
            gets = ask(url, WARM_UP + arguments.requests, put=False)
            marks = {node: Marks(marked / str(pid)) for node, pid in members(process.pid).items()}
        show = show_functions if arguments.functions else show_hops
        show("a put", puts, marks)
        show("a linearizable get", gets, marks)


if __name__ == "__main__":
    main()
