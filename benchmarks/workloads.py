"""Compare RaftKV with etcd in the work that programs give it: lists, counts, transactions, locks and leases.

    python -m benchmarks.workloads [--before TREE] [--chart FILE.svg]

It prints one table in Markdown, after about two minutes. Each server has three nodes with default settings and
50,000 keys of 1 KiB. They take turns, and each figure is the median of the rounds. etcd's Go client sends the
requests to the leader and checks the answers (`etcd_grpc/workloads.go`). The rows "HTTP" compare RaftKV's own API
with etcd's JSON gateway; those answers are read but not decoded.

RaftKV remembers the counts of large ranges. In the rows "new range", each request or list has a new upper bound.

Needs Go, which builds etcd and its client at the first run.
"""

from __future__ import annotations

import argparse
import base64
import http.client
import json
import statistics
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Mapping
from contextlib import ExitStack, closing
from dataclasses import dataclass
from html import escape
from pathlib import Path
from urllib.parse import urlsplit

from benchmarks.peers import GRPC, answer, etcd, etcd_grpc, etcd_urls, progress, raftkv
from raftkv_server.process.python_build import this_python
from raftkv_testing.ports import free_block
from tools.go.programs import run_program

CONNECTIONS = 4


@dataclass(frozen=True)
class Server:
    """The addresses of a leader."""

    name: str
    grpc_url: str
    http_url: str


@dataclass(frozen=True)
class GrpcWork:
    """`operation` is one of the Go program's."""

    title: str
    operation: str
    callers: int = 1

    def measure_rate(self, server: Server, seconds: float) -> float:
        found = etcd_grpc(
            server.grpc_url, self.operation, seconds=seconds, workers=self.callers, connections=CONNECTIONS
        )
        if found.errors:
            sys.exit(f"{server.name}: {found.errors} requests of '{self.title}' failed or got a wrong answer")
        return found.rate


@dataclass(frozen=True)
class HttpWork:
    """The same read as a path of RaftKV, and as a range from the list's first key for etcd's gateway."""

    title: str
    path: str
    range_end: bytes
    options: tuple[tuple[str, int], ...] = ()
    callers: int = 1

    def measure_rate(self, server: Server, seconds: float) -> float:
        method, path, body = "GET", self.path, None
        if server.name == "etcd":
            key, end = (base64.b64encode(bound).decode() for bound in (b"list/", self.range_end))
            method, path, body = (
                "POST",
                "/v3/kv/range",
                json.dumps({"key": key, "range_end": end, **dict(self.options)}),
            )
        with closing(http.client.HTTPConnection(urlsplit(server.http_url).netloc, timeout=60)) as connection:
            began, done = time.monotonic(), 0
            while (elapsed_s := time.monotonic() - began) < seconds:
                connection.request(method, path, body)
                reply = connection.getresponse()
                content = reply.read()
                if reply.status != 200:
                    sys.exit(f"{server.name} answered {reply.status} to '{self.title}': {content[:200]!r}")
                done += 1
        return done / elapsed_s


Work = GrpcWork | HttpWork
WORK: tuple[Work, ...] = (
    GrpcWork("a page of 500 from 50,000 keys, with its count", "page"),
    GrpcWork("such a page of a new range", "first-page"),
    GrpcWork("all 50,000 keys in such pages, new range", "all-pages"),
    GrpcWork("count of 50,000 keys", "count"),
    GrpcWork("such a count of a new range", "first-count"),
    GrpcWork("10,000 keys without values", "keys"),
    GrpcWork("10,000 keys of 1 KiB", "list"),
    GrpcWork("20 keys", "short-list", 16),
    GrpcWork("a transaction of two gets", "reading-txn", 16),
    HttpWork(
        "HTTP: a page of 500, with its count", "/v1/kv?prefix=list/&limit=500&count", b"list0", (("limit", 500),)
    ),
    HttpWork("HTTP: count of 50,000 keys", "/v1/kv?prefix=list/&limit=0&count", b"list0", (("count_only", True),)),
    HttpWork("HTTP: export of 10,000 keys", "/v1/export?prefix=list/0", b"list/1"),
    GrpcWork("100 puts in a transaction", "batch", 4),
    GrpcWork("compare-and-set", "compare-and-set", 64),
    GrpcWork("lock and release", "lock"),
    GrpcWork("lock and release, contended", "lock", 8),
    GrpcWork("keep-alive", "keep-alive", 16),
)


def start_servers(stack: ExitStack, arguments: argparse.Namespace) -> list[Server]:
    """Start and fill etcd, this tree's RaftKV and, if there is one, the older tree's."""
    folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="raftkv-bench-")))
    url = stack.enter_context(etcd(folder, arguments.nodes))[0]
    servers = [Server("etcd", url, url)]
    trees = {"RaftKV": None} | ({"before": arguments.before.resolve()} if arguments.before else {})
    for name, tree in trees.items():
        progress(f"starting {name}")
        (folder / name).mkdir()
        port = free_block(range(arguments.nodes))
        urls, _process = stack.enter_context(
            raftkv(folder / name, "lmdb", arguments.nodes, arguments.engine, tree, etcd_port=port)
        )
        servers.append(Server(name, etcd_urls(urls, port)[0], urls[0]))
    for server in servers:
        progress(f"filling {server.name}")
        run_program(GRPC, ["-url", server.grpc_url, "-operation", "fill"])
    return servers


def measure(servers: list[Server], rounds: int, seconds: float) -> dict[Work, dict[str, float]]:
    """Return the median rate of each work, by server."""
    rates: dict[Work, dict[str, float]] = {}
    for work in WORK:
        found = defaultdict(list)
        for number in range(rounds):
            progress(f"{work.title}: round {number + 1}")
            for server in servers:
                found[server.name].append(work.measure_rate(server, seconds))
        rates[work] = {name: statistics.median(each) for name, each in found.items()}
    return rates


def format_table(rates: Mapping[Work, Mapping[str, float]]) -> str:
    """Return Markdown, with columns that line up on a terminal too."""
    names = [*rates[WORK[0]]]
    rows = [["work", "callers", *(f"{name}, a second" for name in names), *(f"{name} / etcd" for name in names[1:])]]
    for work, rate in rates.items():
        shown = [f"{each:,.0f}" if each >= 100 else f"{each:.3g}" for each in rate.values()]
        rows.append(
            [work.title, str(work.callers), *shown, *(f"{rate[name] / rate['etcd']:.2f}" for name in names[1:])]
        )
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    rows.insert(1, ["-" * width for width in widths])
    return "\n".join("| " + " | ".join(map(str.ljust, row, widths)) + " |" for row in rows)


def draw_chart(rates: Mapping[Work, Mapping[str, float]], peer: str) -> str:
    """Return an SVG with one bar for each work: RaftKV's rate as a multiple of etcd's. Bars end at three times."""
    left, unit, step = 340, 120, 22
    height = step * (len(rates) + 2)
    parts = [f'<text x="{left + unit}" y="15" text-anchor="middle">{escape(peer)} = 1</text>']
    for number, (work, rate) in enumerate(rates.items(), 1):
        ratio, top = rate["RaftKV"] / rate["etcd"], number * step
        width, colour = round(min(ratio, 3) * unit), "#2a7ab0" if ratio >= 1 else "#d08030"
        parts += [
            f'<text x="{left - 8}" y="{top + 13}" text-anchor="end">{escape(work.title)}</text>',
            f'<rect x="{left}" y="{top}" width="{width}" height="16" fill="{colour}"/>',
            f'<text x="{left + max(width, unit) + 6}" y="{top + 13}">{ratio:.2f}</text>',
        ]
    return (
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{left + 3 * unit + 60}" height="{height}" '
        'font-family="sans-serif" font-size="13">\n<rect width="100%" height="100%" fill="white"/>\n'
        + "\n".join(parts)
        + f'\n<path d="M{left + unit} {step - 3}V{height - step}" stroke="black"/>\n</svg>\n'
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--before", type=Path, metavar="TREE", help="an older copy of the repository, to measure too")
    parser.add_argument("--chart", type=Path, metavar="FILE", help="also draw the ratios, as SVG")
    parser.add_argument("--nodes", type=int, default=3, choices=(1, 3))
    parser.add_argument("--engine", default="", help="consensus engine (default: the cluster's own)")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=0.5, help="duration of each measurement")
    arguments = parser.parse_args()
    with ExitStack() as stack:
        servers = start_servers(stack, arguments)
        peer = f"etcd {answer(f'{servers[0].http_url}/version')['etcdserver']}"
        rates = measure(servers, arguments.rounds, arguments.seconds)
    progress("")
    print(f"{peer} and RaftKV on {this_python()}; nodes: {arguments.nodes}\n\n{format_table(rates)}")
    if arguments.chart:
        arguments.chart.write_text(draw_chart(rates, peer))


if __name__ == "__main__":
    main()
