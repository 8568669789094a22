"""Measure what continuous backups cost puts: `python -m benchmarks.backups --help`.

Two clusters of three nodes run as shipped, and one of them backs itself up to a folder. After its first full backup,
they take turns: wrk puts 256-byte values to 100,000 keys at the leader. A turn lasts as long as one increment. The
goal is 0.95 of the rate without backups. On a machine that others use too, the rates scatter; the service's share of
the cluster's processor time says more then.

Exits with 1 if the backups had a gap. `tests.robustness.total_loss` measures the way back.
"""

from __future__ import annotations

import argparse
import statistics
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path
from typing import Any, Final, NamedTuple

from raftkv_backup.api import make_key

from benchmarks.rig.large_nodes import wait_for
from benchmarks.rig.peers import answer, need, raftkv, wrk
from benchmarks.rig.processes import command_line, cpu_seconds, processes
from raftkv_server.process.python_build import this_python

KEYS: Final = "100000"


class Turn(NamedTuple):
    rate: float
    service_share: float
    service_us: float


class Cluster(NamedTuple):
    urls: list[str]
    pid: int

    def leader(self) -> tuple[str, dict[str, Any]]:
        """Return its address and its status."""
        statuses = ((url, answer(f"{url}/v1/status")) for url in self.urls)
        return next((each for each in statuses if each[1]["role"] == "leader"), None) or sys.exit(
            "there is no leader"
        )

    def figures(self) -> dict[str, float]:
        return dict(self.leader()[1]["figures"].get("services", {}).get("backup", {}))

    def cpu_s(self) -> tuple[float, float]:
        """Return the processor seconds of the services, and of everything."""
        spent = {pid: cpu_seconds(pid) for pid in processes(self.pid)}
        return sum(each for pid, each in spent.items() if "raftkv_server.services" in command_line(pid)), sum(
            spent.values()
        )

    def measure(self, seconds: float, connections: int) -> Turn:
        url, before = self.leader()[0], self.cpu_s()
        puts = wrk(url, "raftkv.lua", "put", "linearizable", KEYS, seconds=seconds, connections=connections)
        if puts.errors or not puts.rate:
            sys.exit(f"{puts.errors} puts failed")
        service_s, all_s = (now - then for then, now in zip(before, self.cpu_s(), strict=True))
        return Turn(puts.rate, service_s / all_s, 1e6 * service_s / (puts.rate * seconds))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=int, default=10, help="duration of a turn, and of an increment")
    parser.add_argument("--connections", default="1,64")
    parser.add_argument("--engine", default="", help="consensus engine (default: the cluster's own)")
    arguments = parser.parse_args()
    print(this_python(), flush=True)
    need("wrk")
    with tempfile.TemporaryDirectory(prefix="raftkv-bench-") as name, ExitStack() as stack:

        def start(folder: Path, settings: dict[str, str]) -> Cluster:
            folder.mkdir()
            urls, process = stack.enter_context(raftkv(folder, "lmdb", 3, arguments.engine, settings=settings))
            return Cluster(urls, process.pid)

        (target := Path(name, "target")).mkdir()
        table = {"TARGET": target, "RECIPIENTS": make_key()[1], "INTERVAL_S": arguments.seconds}
        settings = {f"RAFTKV_SERVICE__BACKUP__{key}": str(value) for key, value in table.items()}
        plain = start(Path(name, "plain"), {})
        backed = start(Path(name, "backed"), {"RAFTKV_SERVICE__USE": "backup", **settings})
        wait_for(lambda: "full_revision" in backed.figures(), "the first full backup")
        for cluster in (plain, backed):
            cluster.measure(2, 64)
        for connections in map(int, arguments.connections.split(",")):
            pairs = []
            for number in range(arguments.rounds):
                order = (backed, plain) if number % 2 else (plain, backed)
                turns = {cluster.pid: cluster.measure(arguments.seconds, connections) for cluster in order}
                pairs.append((turns[plain.pid], turns[backed.pid]))
            _show(connections, pairs)
        revision = backed.leader()[1]["revision"]
        wait_for(lambda: backed.figures().get("saved_revision", 0) >= revision, "the last upload")
        if gaps := backed.figures()["gaps_total"]:
            sys.exit(f"the backups had {gaps:g} gaps, so full backups ran meanwhile")


def _show(connections: int, pairs: list[tuple[Turn, Turn]]) -> None:
    ratios = [backed.rate / plain.rate for plain, backed in pairs]
    plain, backed = (Turn(*map(statistics.median, zip(*turns, strict=True))) for turns in zip(*pairs, strict=True))
    print(
        f"{connections} connections: {backed.rate:,.0f} puts a second with backups, {plain.rate:,.0f} without; ratio "
        f"{statistics.median(ratios):.2f} ({' '.join(f'{ratio:.2f}' for ratio in ratios)}). The service takes "
        f"{backed.service_us:.1f} µs a put, {backed.service_share:.1%} of the processor time",
        flush=True,
    )


if __name__ == "__main__":
    main()
