"""Compare the CPU time of a lease keep-alive with etcd's: `python -m benchmarks.renewals --help`.

etcd's Go client renews 10,000 leases on 64 streams at the leader. All processes of all nodes count.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import tempfile
from pathlib import Path

from benchmarks.rig.peers import GRPC, etcd, etcd_urls, raftkv
from benchmarks.rig.processes import CpuMeter, processes
from raftkv_server.process.python_build import this_python
from raftkv_testing.ports import free_block
from tools.go.programs import build


def measure_us(url: str, streams: int, seconds: float) -> float:
    argv = [
        str(build(GRPC)),
        "-url",
        url,
        "-operation=renew",
        f"-workers={streams}",
        f"-seconds={seconds}",
        "-announce",
    ]
    servers = processes(os.getpid())
    meter = CpuMeter()
    with subprocess.Popen(argv, stdout=subprocess.PIPE) as client:
        assert client.stdout is not None
        client.stdout.readline()
        before_s = meter.read_s(servers)
        found = json.loads(client.stdout.readline())
        assert not found["failed"]
        spent_s = meter.read_s(servers) - before_s
        return 1e6 * spent_s / int(found["operations"])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--nodes", type=int, default=3)
    parser.add_argument("--engine", default="", help="consensus engine (default: the cluster's own)")
    parser.add_argument("--streams", type=int, default=64, help="each has 157 leases")
    parser.add_argument("--seconds", type=float, default=5)
    parser.add_argument("--before", type=Path, help="an older copy of this repository, to measure too")
    given = parser.parse_args()
    print(this_python(), flush=True)
    with tempfile.TemporaryDirectory(prefix="raftkv-bench-") as name, etcd(Path(name), given.nodes) as urls:
        theirs = measure_us(urls[0], given.streams, given.seconds)
    print(f"etcd: {theirs:.0f} µs")
    for tree in dict.fromkeys((given.before, None)):
        port = free_block(range(given.nodes))
        with (
            tempfile.TemporaryDirectory(prefix="raftkv-bench-") as name,
            raftkv(Path(name), "lmdb", given.nodes, given.engine, tree, etcd_port=port) as (urls, _process),
        ):
            ours = measure_us(etcd_urls(urls, port)[0], given.streams, given.seconds)
        print(f"{'before' if tree else 'RaftKV'}: {ours:.0f} µs, {ours / theirs:.1f} times etcd's")


if __name__ == "__main__":
    main()
