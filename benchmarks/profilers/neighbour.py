"""Measure how a noisy user affects another's puts, with and without rate limits: `python -m benchmarks.neighbour`.

One node with LMDB serves both users, as each node enforces rate limits independently.

`blue` puts 256 bytes every 5 ms, each timed from when it was due. `red` floods from six processes of wrk, which never
wait for `Retry-After`: small puts, large values, lists, watches, lock requests and keep-alives. Quiet and limited
rounds alternate, so that other load on the machine affects both alike. The flood without limits comes last, as its
backlog would spoil later rounds. The exit status is 1 if the limited flood more than doubles blue's 99th percentile.
That percentile covers all puts during the limited floods. The baseline is the median quiet round, so that one disk
stall cannot inflate it.

Then `red` overloads the node, with its limits and without: more watches than the node has connections, puts and gets
of 1 MiB, counts, and the status. `blue` holds a lock of five seconds throughout; the run fails if it loses the lock.
"""

from __future__ import annotations

import argparse
import asyncio
import gc
import os
import secrets
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, Final

from benchmarks.rig.peers import BENCHMARKS, need
from benchmarks.rig.processes import CpuMeter
from raftkv_client import AsyncClient, Client
from raftkv_client.cli.connection_options import CliClient, document
from raftkv_server.frontend.connections import allow_files
from raftkv_server.process.python_build import this_python
from raftkv_testing.deployment import Deployment

LIMITS: Final = ("--writes=200/s", "--write-bytes=100KiB/s", "--reads=2000/s", "--watches=100", "--leases=100")
FLOODS: Final = {"puts": 32, "large": 4, "lists": 8, "watches": 150, "claims": 8, "keep-alives": 8}
"""The number of connections for each kind of request."""
CROWD: Final = {"streams": 1_100 * min(8, os.cpu_count() or 1), "huge": 100, "huge gets": 8, "counts": 8, "status": 8}
LISTED_KEYS: Final = 5_000
PUTS_PER_S: Final = 200
BLUE_CONNECTIONS_MAX: Final = 64
"""Without a bound, `blue` would open so many connections during a stall that it would overload the node itself."""
WARM_S: Final = 1.5
"""Time for a flood to connect, and to use up its rate limit's burst allowance of one second."""
RATIO_MAX: Final = 2.0


@contextmanager
def flood(url: str, token: str, lease: str, kinds: Mapping[str, int] = FLOODS) -> Iterator[None]:
    with ExitStack() as stack:
        for kind, connections in kinds.items():
            argv = ["wrk", "-t1", f"-c{connections}", "-d1h", "-s", str(BENCHMARKS / "wrk" / "flood.lua"), url]
            wrk = stack.enter_context(subprocess.Popen([*argv, "--", kind, token, lease], stdout=subprocess.DEVNULL))
            stack.callback(wrk.terminate)
        time.sleep(WARM_S)
        yield


async def put_steadily(url: str, token: str, seconds: float) -> list[float]:
    """Put at a fixed rate, and return each latency in milliseconds. A slow put does not delay the next one."""
    connections = asyncio.Semaphore(BLUE_CONNECTIONS_MAX)

    async def put(number: int, due: float) -> float:
        async with connections:
            await db.put(f"blue/{number % 1_000}", bytes(256))
        return 1_000 * (time.monotonic() - due)

    async with AsyncClient(url, token=token) as db:
        await asyncio.gather(*(db.put("blue/warm", b"") for _ in range(8)))
        began, puts = time.monotonic(), []
        for number in range(round(seconds * PUTS_PER_S)):
            due = began + number / PUTS_PER_S
            await asyncio.sleep(due - time.monotonic())
            puts.append(asyncio.ensure_future(put(number, due)))
        return await asyncio.gather(*puts)


def percentile(rounds: list[list[float]], part: float) -> float:
    times = sorted(each for one in rounds for each in one)
    return times[int(part * len(times))]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--seconds", type=float, default=5, help="duration of each measurement")
    arguments = parser.parse_args()
    print(this_python(), flush=True)
    need("wrk")
    allow_files(CROWD["streams"])
    gc.disable()  # a garbage collection in this process would add 30 ms to the measured latency
    times: dict[str, list[list[float]]] = {"quiet": [], "flood with limits": [], "flood without limits": []}
    got: dict[str, Any] = {}
    cores: dict[str, float] = {}
    meter = CpuMeter()
    with tempfile.TemporaryDirectory(prefix="raftkv-bench-") as name, ExitStack() as stack:
        admin = Path(name) / "admin"
        admin.write_text(secrets.token_hex())
        node = stack.enter_context(Deployment(Path(name), storage="lmdb", extra=f'token_file = "{admin}"').started())
        url, config = f"http://127.0.0.1:{node.port}", str(node.config)

        def token(*words: str) -> str:
            argv = [sys.executable, "-m", "raftkv_server.cli", "token", *words, "--config", config]
            return subprocess.run(argv, check=True, capture_output=True, text=True).stdout.strip()

        def measure(what: str) -> None:
            began, before_s = time.monotonic(), meter.read_s(node.pids())
            times.setdefault(what, []).append(asyncio.run(put_steadily(url, blue, arguments.seconds)))
            cores[what] = (meter.read_s(node.pids()) - before_s) / (time.monotonic() - began)
            with CliClient(url, admin, None) as db:
                callers = db.ask("GET", "/v1/top", read=document)["callers"]
            got[what] = next((each for each in callers if each["name"] == "red"), None)

        red, blue = token("add", "red", "--team", "red"), token("add", "blue", "--team", "blue")
        db = stack.enter_context(Client(url, token=red))
        db.put_many({f"red/listed/{number}": bytes(100) for number in range(LISTED_KEYS)})
        lease = stack.enter_context(db.lease(600)).lease
        stack.enter_context(stack.enter_context(Client(url, token=blue)).lock("blue/nightly", ttl=5))
        token("limit", "red", *LIMITS)
        for _ in range(arguments.rounds):
            measure("quiet")
            with flood(url, red, lease):
                measure("flood with limits")
        with flood(url, red, lease, CROWD):
            measure("crowd with limits")
        token("limit", "red", *(f"{each.partition('=')[0]}=none" for each in LIMITS))
        with flood(url, red, lease):
            measure("flood without limits")
        with flood(url, red, lease, CROWD):
            measure("crowd without limits")
    print("blue has kept its lock")
    quiet = statistics.median(percentile([one], 0.99) for one in times["quiet"])
    for what, each in times.items():
        p99 = percentile(each, 0.99)
        print(f"{what}: blue's p50 {percentile(each, 0.5):.1f} ms, p99 {p99:.1f} ms ({p99 / quiet:.2f} of quiet)")
        print("  p99 of each round:", *(f"{percentile([one], 0.99):.1f}" for one in each))
        print(f"  the node used {cores[what]:.2f} cores in the last round")
        if what != "quiet":
            kinds = ("writes", "write_bytes", "reads", "refusals", "watches", "leases")
            print("  red, by `raftkv top`:", ", ".join(f"{got[what][kind]:,.0f} {kind}" for kind in kinds))
    sys.exit(percentile(times["flood with limits"], 0.99) > RATIO_MAX * quiet)


if __name__ == "__main__":
    main()
