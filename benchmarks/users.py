"""Measure what a user's rights cost a put, in processor time: `python -m benchmarks.users --help`.

wrk puts 256-byte values to three single nodes with LMDB: with a name's token, with a token of a token file,
and without a token. They run at the same time, so that whatever else the machine does slows all alike. The first two
swap their nodes after each round. The ratios count.
"""

from __future__ import annotations

import argparse
import asyncio
import secrets
import statistics
import tempfile
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from typing import Final

from benchmarks.peers import need, wrk
from raftkv_core.config import Config
from raftkv_server.frontend.worker import administration
from raftkv_server.process.datadir import Layout
from raftkv_server.process.python_build import this_python
from raftkv_testing.deployment import Deployment

RULES: Final = ["bench/*", *(f"team{number}/*" for number in range(20))]


async def add_user(node: Deployment) -> str:
    """Return the token of a new name."""
    async with administration(Config.from_json(Layout(node.data).resolved_file.read_bytes())) as names:
        return str((await names.add("bench", write=RULES))["token"])


def cpu_us(node: Deployment) -> float:
    """Return the processor time of all its threads, which the scheduler counts in nanoseconds."""
    tasks = (task for pid in node.pids() for task in Path(f"/proc/{pid}/task").iterdir())
    return sum(int((task / "schedstat").read_text().split()[0]) for task in tasks) / 1_000


def measure(node: Deployment, token: str, admin: str, seconds: float, connections: int) -> float:
    """Return the microseconds of a put."""

    def revision() -> int:
        return int(node.request("GET", "/v1/status", headers={"Authorization": f"Bearer {admin}"}).json()["revision"])

    words = ("put", "linearizable", "10000", "1", *([token] if token else []))
    first, before = revision(), cpu_us(node)
    failed = wrk(
        f"http://127.0.0.1:{node.port}", "raftkv.lua", *words, seconds=seconds, connections=connections
    ).errors
    if failed:
        raise SystemExit(f"{failed} puts failed")
    return (cpu_us(node) - before) / (revision() - first)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=20)
    parser.add_argument("--seconds", type=int, default=3, help="duration of each measurement")
    parser.add_argument("--connections", type=int, default=64)
    arguments = parser.parse_args()
    print(this_python(), flush=True)
    need("wrk")
    admin = secrets.token_hex(34)  # as long as a name's
    spent: dict[str, list[float]] = {"a name": [], "a token file": [], "no token": []}
    with tempfile.TemporaryDirectory(prefix="raftkv-bench-") as name, ExitStack() as stack:
        file = Path(name) / "tokens"
        file.write_text(admin)
        *closed, unasked = (
            stack.enter_context(Deployment(Path(name) / str(number), storage="lmdb", extra=extra).started())
            for number, extra in enumerate([f'token_file = "{file}"'] * 2 + [""])
        )
        named = [(node, asyncio.run(add_user(node))) for node in closed]
        threads = stack.enter_context(ThreadPoolExecutor(len(spent)))
        for _ in range(1 + arguments.rounds):  # the first warms up
            named.reverse()
            running = [
                threads.submit(measure, node, token, admin, arguments.seconds, arguments.connections)
                for node, token in (named[0], (named[1][0], admin), (unasked, ""))
            ]
            for times, measured in zip(spent.values(), running, strict=True):
                times.append(measured.result())
    for kind, times in spent.items():
        ratios = [mine / theirs for mine, theirs in zip(spent["a name"][1:], times[1:], strict=True)]
        low, median, high = statistics.quantiles(ratios)
        compared = "" if kind == "a name" else f"; a name takes {median:.3f} of it (quartiles {low:.3f}, {high:.3f})"
        print(f"{kind}: {statistics.median(times[1:]):.1f} µs a put{compared}")


if __name__ == "__main__":
    main()
