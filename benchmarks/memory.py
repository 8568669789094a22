"""Check whether memory stays bounded over ten million writes: `python -m benchmarks.memory --help`.

Three nodes run as shipped. wrk puts values of 256 bytes at the leader, to a bounded number of keys, over 64
connections. `--transaction 10` puts ten in each request, which is faster. Every few seconds this samples the private
memory (RssAnon) of each process, and the size of the logs and LMDB files on disk. It prints a line after each tenth
of the writes. At the end it shows each process's memory at a fifth of the writes, at the end and at most, with a
verdict on its growth. Ctrl-C ends the run early, with the same figures so far. The exit status is 1 if a process
grew. Needs `wrk`.
"""

from __future__ import annotations

import argparse
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from rich.console import Console
from rich.table import Table

from benchmarks.peers import HERE, answer, need, raftkv
from benchmarks.processes import members, own_memory_mib
from raftkv_server.process.python_build import this_python

CONNECTIONS = 64
GROWTH_MIB = 16.0
"""Less than this does not count as growth: caches fill up at different times, and the allocator keeps freed
memory."""
WRITES_MIN = 1_000_000
"""Number of writes below which caches may still be filling up."""
LONG_S = 7 * 86_400
KINDS = ("node", "engine", "gunicorn", "worker")
"""Kinds of processes; `engine` is a consensus engine in a separate process."""


@dataclass(frozen=True)
class Sample:
    """One sample. `own_mib` is the memory by process; the disk's figures are those of the node with the most data."""

    seconds: float
    writes: int
    own_mib: dict[str, float]
    log_mib: float
    storage_mib: float


def size_mib(folder: Path) -> float:
    """Return the space allocated on disk. Files may disappear meanwhile."""
    blocks = 0
    for path in folder.rglob("*"):
        with suppress(FileNotFoundError):
            blocks += path.stat().st_blocks
    return blocks / 2_048


@contextmanager
def putting(url: str, keys: int, transaction: int) -> Iterator[Callable[[], None]]:
    """Run wrk during the block; the yielded function raises if wrk has ended."""
    argv = ["wrk", "-t1", f"-c{CONNECTIONS}", f"-d{LONG_S}s", "-s", str(HERE / "wrk" / "raftkv.lua"), url]
    with subprocess.Popen(
        [*argv, "--", "put", "-", str(keys), str(transaction)], stdout=subprocess.DEVNULL
    ) as process:

        def check() -> None:
            if process.poll() is not None:
                raise SystemExit(f"wrk ended with status {process.returncode}")

        try:
            yield check
        finally:
            process.kill()


def samples(root: Path, urls: list[str], pid: int, arguments: argparse.Namespace) -> Iterator[Sample]:
    """Yield samples until all writes are done."""
    folders = sorted(root.glob("lmdb*/node*/data"))
    assert len(folders) == len(urls)
    revision = int(answer(f"{urls[0]}/v1/status")["revision"])
    began = time.monotonic()
    with putting(urls[0], arguments.keys, arguments.transaction) as check:
        writes = 0
        while writes < arguments.writes:
            time.sleep(arguments.every)
            check()
            requests = int(answer(f"{urls[0]}/v1/status")["revision"]) - revision
            writes = requests * arguments.transaction
            yield Sample(
                time.monotonic() - began,
                writes,
                {name: own_memory_mib(each) for name, each in members(pid).items()},
                max(size_mib(folder / "log") + size_mib(folder / "consensus") for folder in folders),
                max(size_mib(folder / "storage") for folder in folders),
            )


def line(sample: Sample, before: Sample | None) -> str:
    """Describe one tenth of the writes, with the largest process of each kind."""
    writes, seconds = sample.writes, sample.seconds
    if before is not None:
        writes, seconds = writes - before.writes, seconds - before.seconds
    largest = {
        kind: max(mib for name, mib in sample.own_mib.items() if kind in name and (kind != "node" or " " not in name))
        for kind in KINDS
        if any(kind in name for name in sample.own_mib)
    }
    return (
        f"{sample.writes:>12,} writes, {writes / seconds:,.0f} a second; private memory of the largest "
        + ", ".join(f"{kind} {mib:.0f} MiB" for kind, mib in largest.items())
        + f"; on disk log {sample.log_mib:,.0f} MiB, storage {sample.storage_mib:,.0f} MiB"
    )


def show(taken: list[Sample]) -> bool:
    """Print the table; return whether a process grew. Each figure is the median of several samples, as a single one
    is down to chance."""
    if not taken:
        print("ended before the first sample")
        return False
    writes = taken[-1].writes

    def at(low: float, high: float) -> list[Sample]:
        return [sample for sample in taken if low * writes <= sample.writes <= high * writes] or taken[-1:]

    early, late = at(0.15, 0.25), at(0.9, 1.0)
    millions = (late[0].writes - early[0].writes) / 1e6
    table = Table(title=f"private memory over {writes:,} writes, MiB")
    for name in ("process", "at 20 %", "at the end", "most", "a million writes", "verdict"):
        table.add_column(name, justify="left" if name in ("process", "verdict") else "right")
    grew = False
    for name in taken[-1].own_mib:
        sizes = [[sample.own_mib[name] for sample in part if name in sample.own_mib] for part in (early, late, taken)]
        if not sizes[0]:
            table.add_row(name, "-", f"{statistics.median(sizes[1]):.1f}", f"{max(sizes[2]):.1f}", "-", "is new")
            continue
        begin, end = statistics.median(sizes[0]), statistics.median(sizes[1])
        grown = end - begin >= GROWTH_MIB
        grew |= grown
        rate = f"{(end - begin) / millions:+.1f}" if millions > 0 else "-"
        verdict = f"grew by {end - begin:.0f} MiB" if grown else "bounded" if writes >= WRITES_MIN else "too short"
        table.add_row(name, f"{begin:.1f}", f"{end:.1f}", f"{max(sizes[2]):.1f}", rate, verdict)
    Console(width=110).print(table)
    return grew


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--writes", type=int, default=10_000_000)
    parser.add_argument("--keys", type=int, default=100_000)
    parser.add_argument("--transaction", type=int, default=1, help="writes in each request")
    parser.add_argument("--engine", default="", help="consensus engine (default: the cluster's own)")
    parser.add_argument("--every", type=float, default=5.0, help="seconds between two samples")
    arguments = parser.parse_args()
    print(this_python(), flush=True)
    need("wrk")
    taken: list[Sample] = []
    reported: Sample | None = None
    with tempfile.TemporaryDirectory(prefix="raftkv-bench-") as name:
        try:
            with raftkv(Path(name), "lmdb", 3, arguments.engine) as (urls, process):
                for sample in samples(Path(name), urls, process.pid, arguments):
                    taken.append(sample)
                    tenths = 10 * sample.writes // arguments.writes
                    if tenths > (0 if reported is None else 10 * reported.writes // arguments.writes):
                        print(line(sample, reported), flush=True)
                        reported = sample
        except KeyboardInterrupt:
            print("ended early", flush=True)
        finally:
            grew = show(taken)  # even if a process died after hours
    return 1 if grew else 0


if __name__ == "__main__":
    sys.exit(main())
