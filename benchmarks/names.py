"""Measure what a name costs a put, in processor time: `python -m benchmarks.names --help`.

One node with LMDB asks for tokens; wrk puts 256-byte values. Puts with a name's token take turns with puts that carry
an admin's token from a token file, and with puts to a second node that asks for none. The ratios count.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import random
import secrets
import statistics
import tempfile
from pathlib import Path
from typing import Final

from benchmarks.peers import need, wrk
from raftkv_core.config import Config
from raftkv_core.directories.datadir import Layout
from raftkv_core.python_build import this_python
from raftkv_core.testing.deployment import Deployment
from raftkv_core.worker import administration

RULES: Final = ["bench/*", *(f"team{number}/*" for number in range(20))]


async def add_name(node: Deployment) -> str:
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

    os.environ["RAFTKV_BENCH_TOKEN"] = token
    first, before = revision(), cpu_us(node)
    failed = wrk(
        f"http://127.0.0.1:{node.port}", "raftkv.lua", "put", seconds=seconds, connections=connections
    ).errors
    if failed:
        raise SystemExit(f"{failed} puts failed")
    return (cpu_us(node) - before) / (revision() - first)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=20)
    parser.add_argument("--seconds", type=int, default=2, help="duration of each measurement")
    parser.add_argument("--connections", type=int, default=64)
    arguments = parser.parse_args()
    print(this_python(), flush=True)
    need("wrk")
    admin = secrets.token_hex(34)  # as long as a name's
    with tempfile.TemporaryDirectory(prefix="raftkv-bench-") as name:
        folder = Path(name)
        (folder / "tokens").write_text(admin)
        closed = Deployment(folder / "closed", storage="lmdb", extra=f'token_file = "{folder / "tokens"}"')
        with closed.started(), Deployment(folder / "open", storage="lmdb").started() as unasked:
            named = asyncio.run(add_name(closed))
            turns = [("a name", closed, named), ("a token file", closed, admin), ("no token", unasked, "")]
            spent: dict[str, list[float]] = {kind: [] for kind, _node, _token in turns}
            order = random.Random(1)
            for _ in range(1 + arguments.rounds):  # the first warms up
                order.shuffle(turns)
                for kind, node, token in turns:
                    spent[kind].append(measure(node, token, admin, arguments.seconds, arguments.connections))
    for kind, times in spent.items():
        ratios = [mine / theirs for mine, theirs in zip(spent["a name"][1:], times[1:], strict=True)]
        low, median, high = statistics.quantiles(ratios)
        compared = "" if kind == "a name" else f"; a name takes {median:.3f} of it (quartiles {low:.3f}, {high:.3f})"
        print(f"{kind}: {statistics.median(times[1:]):.1f} µs a put{compared}")


if __name__ == "__main__":
    main()
