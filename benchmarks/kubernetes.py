"""Measure what a Kubernetes control plane costs its store: `python -m benchmarks.kubernetes --help`.

An apiserver, the controllers and the scheduler run on three nodes of etcd, and then of RaftKV with each engine. The
results are the CPU time of all the store's processes. Kubernetes' programs must be on PATH.
"""

from __future__ import annotations

import argparse
import os
import shutil
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

from benchmarks.rig.peers import etcd, etcd_urls, leader_first, raftkv, running, wait_until_answered
from benchmarks.rig.processes import CpuMeter, processes
from benchmarks.rig.report import format_spread
from raftkv_server.process.python_build import this_python
from raftkv_testing.ports import free_http_port
from tests.kubernetes.api import CONFIGMAPS, Api
from tests.kubernetes.controllers import controllers
from tests.support.apiserver import Apiserver

SETTLE_S = 5.0
"""Time for the controllers to finish starting."""


@contextmanager
def store(name: str, folder: Path, *, keeps_up: bool = False) -> Iterator[list[str]]:
    """Run etcd, or RaftKV with the engine `name`, and yield the endpoints for etcd clients.

    RaftKV's nodes are restarted under `raftkv serve`, unless `keeps_up` leaves them running under `raftkv up`.
    """
    if name == "etcd":
        with etcd(folder, 3) as urls:
            yield urls
        return
    port = free_http_port(3)
    with ExitStack() as stack:
        urls, _process = stack.enter_context(raftkv(folder, "lmdb", 3, name, etcd_port=port))
        if not keeps_up:
            stack.close()
            for config in sorted(folder.glob("*/node*/raftkv.toml")):
                argv = [sys.executable, "-m", "raftkv_server.cli", "serve", "--config", str(config)]
                process = stack.enter_context(running(argv, [], folder / "serve.log"))
            for url in urls:
                wait_until_answered(f"{url}/readyz", process)
            urls = leader_first(urls)
        yield etcd_urls(urls, port)


def measure(name: str, idle_s: float, configmaps: int, *, keeps_up: bool) -> tuple[float, float]:
    """Return the store's CPU seconds while the control plane is idle, and while it creates ConfigMaps."""
    with (
        tempfile.TemporaryDirectory(prefix="raftkv-bench-") as folder,
        store(name, Path(folder), keeps_up=keeps_up) as urls,
    ):
        pids = processes(os.getpid())[1:]
        meter = CpuMeter()
        with Apiserver(Path(folder, "plane"), ",".join(urls)) as server, controllers(server):
            time.sleep(SETTLE_S)
            began = meter.read_s(pids)
            time.sleep(idle_s)
            idled = meter.read_s(pids)
            with closing(Api(server)) as api:
                api.fill(CONFIGMAPS, configmaps, data={"v": "x" * 1_024})
            return idled - began, meter.read_s(pids) - idled


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--engines", default="pysyncobj,sidecar")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--idle-seconds", type=float, default=30.0)
    parser.add_argument("--configmaps", type=int, default=2_000, help="of 1 KiB, from four clients")
    parser.add_argument("--up", action="store_true", help="run `raftkv up`, which polls them, not `raftkv serve`")
    arguments = parser.parse_args()
    if not shutil.which("kube-apiserver"):
        sys.exit("kube-apiserver is not on PATH; CONTRIBUTING.md says how to get Kubernetes' programs")
    print(this_python(), flush=True)
    rounds: dict[str, list[tuple[float, float]]] = {name: [] for name in ("etcd", *arguments.engines.split(","))}
    for _ in range(arguments.rounds):
        for name, measured in rounds.items():
            measured.append(measure(name, arguments.idle_seconds, arguments.configmaps, keeps_up=arguments.up))
    works = f"idle for {arguments.idle_seconds:g} s", f"{arguments.configmaps:,} ConfigMaps"
    for column, work in enumerate(works):
        for name, measured in rounds.items():
            print(f"{work:20} {name:10} {format_spread([each[column] for each in measured])} CPU seconds")


if __name__ == "__main__":
    main()
