"""Measure what a large store costs three nodes, compared with etcd: `python -m benchmarks.large --help`.

Each GB has a million small values and 15,000 large ones. Two members are restored from a generated backup; etcd is
filled by transactions instead. A third member joins. Then come 2,000 puts of random keys, a backup, the restart of a
follower, and the third member's catch-up from a snapshot, after the other members have trimmed the entries that it
missed. A client writes up to 20 times a second during every step except the restore. `pysyncobj` sends snapshots at
full speed here, as the other stores always do; at its default rate, a step would also count minutes of those writes.

Each step prints its CPU time by member and process. The last table compares the runs. Exits with 1 if there was an
election or a failed write.

    python -m benchmarks.large --gigabytes 1 --stores sidecar,pysyncobj,etcd
    python -m benchmarks.large --gigabytes 1,10 --stores sidecar

The runs are sequential, and each deletes its data. A run needs disk space for six times its data, plus 2 GB.
"""

from __future__ import annotations

import argparse
import shutil
import signal
import sys
import tempfile
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from typing import Final

from benchmarks.rig.large_data import Data
from benchmarks.rig.large_meter import COMMAND, Step, measuring
from benchmarks.rig.large_nodes import Etcd, Member, Raftkv, retry_request
from raftkv_server.process.python_build import this_python

STORES: Final = ("sidecar", "pysyncobj", "etcd")
NAMES: Final = ("one", "two", "three")
PUTS: Final = 2_000
CLIENTS: Final = 8
AFTERMATH_S: Final = 2.0
"""Time for the members to commit acknowledged writes to storage, which counts towards the cost of the puts."""


class Run:
    """The benchmark of one store at one data size. `measure` collects the results in `figures`."""

    def __init__(self, folder: Path, store: str, data: Data) -> None:
        self.figures: dict[str, float] = dict.fromkeys(("elections", "failed writes", "slowest write, s"), 0.0)
        self._backup = folder / "backup"
        self._data = data
        self._etcds = [Etcd(folder, name) for name in NAMES if store == "etcd"]
        self._nodes = [Raftkv(folder, name, store) for name in NAMES if store != "etcd"]
        self._members: list[Member] = [*self._etcds, *self._nodes]

    def measure(self) -> None:
        with ExitStack() as stack:
            for member in self._members:
                stack.callback(member.stop)
            if self._etcds:
                self._load()
            else:
                self._restore()
            for step in (self._join, self._put, self._back_up, self._restart, self._catch_up):
                step()

    def _restore(self) -> None:
        self._data.write_backup(self._backup)
        founders = self._nodes[:2]
        for node in self._nodes:
            node.configure(founders)
        for node in founders:
            with measuring([node], self._data) as meter:
                meter.run(node.restore(self._backup))
        self._backup.unlink()
        self._report("restore", meter.step, COMMAND)
        self._start(founders)
        self._nodes[2].start()
        self._nodes[2].status()

    def _load(self) -> None:
        one, two, _three = self._etcds
        self._start([one], short_log=True)
        one.load(self._data.pairs())
        one.forget(one.status().raftIndex)
        self._start([one])
        one.add(two)
        two.wait_until_current()

    def _join(self) -> None:
        leader, three = self._leader(), self._members[2]
        with measuring(self._members, self._data, leader) as meter:
            meter.run(leader.add(three))
            three.wait_until_current()
        self._report("join", meter.step, leader.name, three.name)

    def _put(self) -> None:
        leader = self._leader()
        with measuring(self._members, self._data, leader) as meter, ThreadPoolExecutor(CLIENTS) as pool:
            list(pool.map(leader.put, (self._data.any_small_key() for _ in range(PUTS))))
            time.sleep(AFTERMATH_S)
        step = meter.step
        self._report("puts", step)
        self.figures["a put, ms"] = 1_000 * self.figures.pop("puts, s") / (PUTS + step.writes)
        self.figures["disk of a member, GB"] = max(step.disk_bytes.values()) / 1e9

    def _back_up(self) -> None:
        leader = self._leader()
        with measuring(self._members, self._data, leader) as meter:
            meter.run(leader.back_up(self._backup))
        self._backup.unlink()
        self._report("backup", meter.step, leader.name, COMMAND)

    def _restart(self) -> None:
        leader = self._leader()
        follower = next(member for member in self._members if member is not leader)
        follower.stop()
        with measuring(self._members, self._data, leader) as meter:
            self._start([follower])
        self._report("restart", meter.step, follower.name)

    def _catch_up(self) -> None:
        """Measure how the third member catches up from a snapshot.

        The other members are restarted twice: first to trim their logs, then to restore their default settings.
        """
        *others, three = self._members
        copies = three.copies()
        three.stop()
        self._start(others, short_log=True)
        index = self._leader().status().raftIndex
        for member in others:
            member.forget(index)
        self._start(others)
        leader = self._leader()
        with measuring(self._members, self._data, leader) as meter:
            self._start([three])
        retry_request(lambda: three.copies() > copies, "a snapshot for the member that was down")
        self._report("catch-up", meter.step, leader.name, three.name)
        self.figures["catch-up, disk in GB"] = meter.step.disk_bytes[three.name] / 1e9

    def _start(self, members: Sequence[Member], *, short_log: bool = False) -> None:
        for member in members:
            member.stop()
        for member in members:
            member.start(short_log=short_log)
        for member in members:
            member.wait_until_current()

    def _leader(self) -> Member:
        def find() -> list[Member]:
            running = [member for member in self._members if member.process]
            return [each for each in running if (status := each.status()).leader == status.header.member_id != 0]

        return retry_request(find, "an election")[0]

    def _report(self, name: str, step: Step, *concerned: str) -> None:
        """Print a step's measurements, and record those of the `concerned` members (default: all) for the summary."""
        figures = self.figures
        figures[f"{name}, s"] = step.cpu_of(*concerned)
        figures[f"{name}, MiB"] = max(step.memory_mib.get(each, 0.0) for each in concerned or step.memory_mib)
        figures["elections"] += step.elections
        figures["failed writes"] += step.failed_writes
        figures["slowest write, s"] = max(figures["slowest write, s"], step.slowest_write_s)
        writes = f"; {step.writes} writes, {step.failed_writes} failed, the slowest in {step.slowest_write_s:.2f} s"
        print(f"  {name}: {step.wall_s:.1f} s" + f"{writes}; {step.elections} elections" * bool(step.writes))
        for who, by_kind in sorted(step.cpu_s.items()):
            kinds = ", ".join(f"{kind} {seconds:.2f}" for kind, seconds in sorted(by_kind.items()))
            mark = "*" if who in concerned or not concerned else " "
            print(
                f"   {mark}{who:8}{step.cpu_of(who):7.2f} s {step.memory_mib.get(who, 0):6.0f} MiB  {kinds}",
                flush=True,
            )


def print_table(results: dict[tuple[str, float], dict[str, float]]) -> None:
    """Print all results, with their ratios to the same store's first size."""
    print(f"\n{'':22}" + "".join(f"{f'{store} {size:g} GB':>20}" for store, size in results))
    for name in dict.fromkeys(name for figures in results.values() for name in figures):
        cells = []
        for (store, _size), figures in results.items():
            first = next(each for (other, _), each in results.items() if other == store)
            ratio = f" ({figures[name] / first[name]:.2f})" if first is not figures and first.get(name) else ""
            cells.append(f"{figures[name]:,.2f}{ratio}" if name in figures else "-")
        print(f"{name:22}" + "".join(f"{cell:>20}" for cell in cells))
    print("s: CPU time of the members marked *, together. MiB: the highest private memory of one of them.")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--gigabytes", default=[1.0], type=lambda text: [*map(float, text.split(","))])
    parser.add_argument("--stores", default=STORES, type=lambda text: text.split(","), help=",".join(STORES))
    parser.add_argument("--directory", default=tempfile.gettempdir(), help="a directory on a disk, for the data")
    arguments = parser.parse_args()
    if not set(arguments.stores) <= set(STORES):
        parser.error(f"--stores takes {', '.join(STORES)}")
    needed, free = 6 * max(arguments.gigabytes) + 2, shutil.disk_usage(arguments.directory).free / 1e9
    if free < needed:
        parser.error(f"{arguments.directory} has {free:.0f} GB free, and this needs {needed:.0f}; pass --directory")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))
    print(this_python(), flush=True)
    results = {}
    for size in arguments.gigabytes:
        for store in arguments.stores:
            print(f"{store}, {size:g} GB", flush=True)
            with tempfile.TemporaryDirectory(prefix="raftkv-bench-", dir=arguments.directory) as folder:
                run = Run(Path(folder), store, Data(size))
                run.measure()
            results[store, size] = run.figures
    print_table(results)
    return int(any(figures["elections"] or figures["failed writes"] for figures in results.values()))


if __name__ == "__main__":
    sys.exit(main())
