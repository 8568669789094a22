"""Compare RaftKV with etcd on this machine, in the same run: `make bench`, or `python -m benchmarks.versus_etcd
--help`.

Each runs with default settings, with one node or, with `--nodes 3`, three. The load is 10,000 keys with 256-byte
values over 64 keep-alive connections; `--connections` takes other numbers and prints a table for each. The servers
are measured alternately, so a machine that slows down slows both. Each result is the median of the rounds, and the
ratio is what counts.

wrk loads RaftKV, and etcd through its HTTP gateway. In addition, etcd's own client loads both over gRPC
(`etcd_grpc/`, a Go program that is built when it is first needed). It uses as many workers over 4 connections, as one
connection for each worker cost both ends half as much again. `--grpc-only` skips the HTTP rows. In the row
`watch event`, each worker watches one key, which a single client puts again as soon as all have the event; the cost
of the put is shared among them.

`server us` is the CPU time of all nodes for one operation. On a busy machine it says more than the rate.

`--engines pysyncobj,sidecar` runs one cluster with each consensus engine (`make sidecar` builds the program of the
second). `unsynced` has `[log] sync = false`: its writes do not survive a power loss, so do not compare it with the
rest. RaftKV's results depend on how the interpreter was built: use the one that you deploy on
(docs/run/choosing-an-engine.md). Needs `wrk` (Debian: `apt-get install wrk`), and Go, which builds etcd.
"""

from __future__ import annotations

import argparse
import base64
import http.client
import json
import sys
import tempfile
import time
import urllib.parse
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass, replace
from pathlib import Path

from rich.console import Console
from rich.table import Table

from benchmarks.rig.peers import (
    VALUE,
    Measured,
    answer,
    etcd,
    etcd_grpc,
    etcd_urls,
    median,
    need,
    progress,
    raftkv,
    wrk,
)
from benchmarks.rig.processes import cpu_seconds, etcd_processes, processes
from raftkv_core.registry import Registry
from raftkv_server.process.python_build import this_python
from raftkv_testing.ports import free_block

KEYS = 10_000
VALUE_BASE64 = base64.b64encode(VALUE).decode()
CONNECTIONS_TO_PRELOAD = 16
ETCD = ("etcd", "etcd gRPC")
"""Names for the same cluster, by protocol."""
AFTERMATH_S = 0.3
"""Time for a server to commit acknowledged writes to storage, which counts towards their cost."""
PEERS = {1: "lmdb,memory,memory unsynced", 3: "lmdb"}


@dataclass(frozen=True)
class Row:
    """A line of the table: the server, the operation, and wrk's script with its arguments. With an empty script,
    etcd's own client does the measuring."""

    peer: str
    name: str
    script: str
    arguments: tuple[str, ...]
    url: str

    def measure(self, roots: list[int], *, seconds: float, connections: int, grpc_connections: int) -> Measured:
        """Run this row's load, and measure the CPU time of the processes `roots` and their descendants."""
        pids = [pid for root in roots for pid in processes(root)]
        before_s = sum(map(cpu_seconds, pids))
        measured = self._load(seconds, connections, grpc_connections)
        time.sleep(AFTERMATH_S)
        return replace(measured, server_us=(sum(map(cpu_seconds, pids)) - before_s) / (measured.rate * seconds) * 1e6)

    def _load(self, seconds: float, connections: int, grpc_connections: int) -> Measured:
        if self.script:
            return wrk(self.url, self.script, *self.arguments, seconds=seconds, connections=connections)
        (operation,) = self.arguments
        return etcd_grpc(self.url, operation, seconds=seconds, workers=connections, connections=grpc_connections)


def preload(row: Row) -> None:
    """Put every key once, over 16 connections, so that each read finds one."""
    address = urllib.parse.urlsplit(row.url).netloc

    def put_share(first: int) -> None:
        connection = http.client.HTTPConnection(address, timeout=30)
        for number in range(first, KEYS, CONNECTIONS_TO_PRELOAD):
            key = f"bench/{number:05d}"
            if row.script == "etcd.lua":
                body = json.dumps({"key": base64.b64encode(key.encode()).decode(), "value": VALUE_BASE64})
                connection.request("POST", "/v3/kv/put", body)
            else:
                connection.request("PUT", f"/v1/kv/{key}", VALUE)
            answer = connection.getresponse()
            answer.read()
            if answer.status >= 300:
                raise SystemExit(f"{row.peer} returned {answer.status} for a put")
        connection.close()

    with ThreadPoolExecutor(CONNECTIONS_TO_PRELOAD) as pool:
        list(pool.map(put_share, range(CONNECTIONS_TO_PRELOAD)))


def levels_of(leader: str, followers: list[str]) -> tuple[str, ...]:
    """Return the read levels to measure: lease reads only with several nodes, and if the engine supports them."""
    engine = str(answer(f"{leader}/v1/status")["consensus"])
    can = {row.name: row.capabilities for row in Registry.discover().rows if row.kind == "consensus"}[engine]
    leases = followers and "lease_reads" in can
    return ("linearizable", "lease", "stale") if leases else ("linearizable", "stale")


def rows_for(urls: dict[str, list[str]]) -> list[Row]:
    """Return all operations at the leader, whose address comes first; with more nodes, also puts and reads at a
    follower."""
    rows: list[Row] = []
    reads: dict[str, tuple[str, ...]]
    for peer, (leader, *followers) in urls.items():
        if peer.endswith(" gRPC"):
            script, reads = "", {"linearizable get": ("get",), "watch event": ("watch",)}
        elif peer == "etcd":
            script, reads = "etcd.lua", {"linearizable get": ("get",)}
        else:
            levels = levels_of(leader, followers)
            script, reads = "raftkv.lua", {f"{level} get": ("get", level) for level in levels}
        rows.append(Row(peer, "put", script, ("put",), leader))
        if followers:
            rows.append(Row(peer, "put at a follower", script, ("put",), followers[0]))
        rows += [Row(peer, name, script, arguments, leader) for name, arguments in reads.items()]
        if followers:
            name = "linearizable get"
            rows.append(Row(peer, f"{name} at a follower", script, reads[name], followers[0]))
    return rows


def show(rows: list[Row], results: dict[Row, list[Measured]], connections: int) -> int:
    """Print the table; return the number of failed requests."""
    table = Table(title=f"{connections} connections, median of the rounds", caption=f"RaftKV on {this_python()}")
    compared = [peer for peer in ETCD if any(row.peer == peer for row in rows)]
    for name in (
        "peer",
        "operation",
        "a second",
        *(f"x {peer}" for peer in compared),
        "p50 ms",
        "p99 ms",
        "server us",
        "failed",
    ):
        table.add_column(name, justify="left" if name in ("peer", "operation") else "right")
    medians = {row: median(results[row]) for row in rows}
    rates = {(row.peer, row.name): medians[row].rate for row in rows}
    for row, result in medians.items():
        # For read levels that etcd does not have, the ratio is to its linearizable reads.
        name = "linearizable get" if row.name in ("lease get", "stale get") else row.name
        ratios = [f"{result.rate / rates[peer, name]:.2f}" if (peer, name) in rates else "" for peer in compared]
        table.add_row(
            row.peer,
            row.name,
            f"{result.rate:,.0f}",
            *ratios,
            f"{result.p50_ms:.1f}",
            f"{result.p99_ms:.1f}",
            f"{result.server_us:.0f}",
            str(result.errors),
        )
    progress("")
    Console(width=130).print(table)
    return sum(result.errors for result in medians.values())


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--nodes", type=int, default=1, choices=(1, 3))
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=int, default=5, help="duration of each measurement")
    parser.add_argument("--connections", default="64", help="number of connections, or several: 1,8,64")
    parser.add_argument("--grpc-connections", type=int, default=4, help="connections shared by all workers over gRPC")
    parser.add_argument("--grpc-only", action="store_true", help="measure only with etcd's own client")
    parser.add_argument(
        "--peers", help="storage engines to compare with etcd (default: all; on three nodes, only lmdb)"
    )
    parser.add_argument(
        "--engines", help="consensus engines, each with every storage engine (default: the cluster's own)"
    )
    arguments = parser.parse_args()
    need("wrk")
    with tempfile.TemporaryDirectory(prefix="raftkv-bench-") as path, ExitStack() as stack:
        folder = Path(path)
        urls = {"etcd": stack.enter_context(etcd(folder, arguments.nodes))}
        roots = {"etcd": etcd_processes()}
        urls["etcd gRPC"] = urls["etcd"]
        for peer in (arguments.peers or PEERS[arguments.nodes]).split(","):
            for engine in (arguments.engines or "").split(","):
                name, port = f"raftkv {peer} {engine}".strip(), free_block(range(arguments.nodes))
                urls[name], process = stack.enter_context(
                    raftkv(folder, peer, arguments.nodes, engine, etcd_port=port)
                )
                roots[name] = [process.pid]
                urls[f"{name} gRPC"] = etcd_urls(urls[name], port)
        rows = rows_for(urls)
        for row in rows:
            if row.name == "put" and row.script:
                progress(f"{row.peer}: {KEYS:,} keys")
                preload(row)
        rows = [row for row in rows if not (arguments.grpc_only and row.script)]
        failed = 0
        for connections in map(int, arguments.connections.split(",")):
            results: dict[Row, list[Measured]] = defaultdict(list)
            for round_number in range(arguments.rounds):
                for row in sorted(rows, key=lambda row: row.name):  # rows that are compared run close in time
                    progress(f"round {round_number + 1}: {row.peer} {row.name}")
                    measured = row.measure(
                        roots[row.peer.removesuffix(" gRPC")],
                        seconds=arguments.seconds,
                        connections=connections,
                        grpc_connections=arguments.grpc_connections,
                    )
                    results[row].append(measured)
            failed += show(rows, results, connections)
        return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
