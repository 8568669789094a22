"""Measure what a scrub costs puts: `python -m benchmarks.scrub --help`.

Three nodes run as shipped, and are filled with values of 1 KiB. wrk puts 256-byte values at the leader in four turns:
without a scrub, twice while all three members scrub, and without one again. Memory is what the nodes have allocated,
without the pages of their data files.
"""

from __future__ import annotations

import argparse
import re
import statistics
import sys
import tempfile
import time
from pathlib import Path
from typing import Final
from urllib.request import Request, urlopen

from benchmarks.large_nodes import wait_for
from benchmarks.peers import answer, need, progress, raftkv, wrk
from raftkv_client import Client
from raftkv_server.process.python_build import this_python

BATCH_KEYS: Final = 1_000


def count_scrubs(urls: list[str]) -> int:
    return sum(answer(f"{url}/v1/status")["scrub"]["state"] == "running" for url in urls)


def memory_mib(urls: list[str]) -> float:
    texts = (Path(f"/proc/{answer(f'{url}/v1/status')['pid']}/status").read_text("utf-8") for url in urls)
    return max(int(re.findall(r"RssAnon:\s+(\d+)", text)[0]) for text in texts) / 1_024


def measure_rates(urls: list[str], seconds: float) -> dict[int, float]:
    """Return the puts a second, by the number of connections."""
    leader = next(url for url in urls if answer(f"{url}/v1/status")["role"] == "leader")
    return {each: wrk(leader, "raftkv.lua", "put", seconds=seconds, connections=each).rate for each in (1, 64)}


def measure_round(urls: list[str], seconds: float, delay_s: float) -> tuple[dict[int, float], float]:
    """Return the ratio of the rates by connections, and how long the scrub took without the puts' time."""
    before, began = measure_rates(urls, seconds), time.monotonic()
    urlopen(Request(f"{urls[0]}/v1/scrub", method="POST")).close()
    time.sleep(delay_s)
    first, second = measure_rates(urls, seconds), measure_rates(urls, seconds)
    if count_scrubs(urls) < len(urls):
        sys.exit("a scrub ended before the puts did; give more --megabytes or fewer --seconds")
    during_mib = memory_mib(urls)
    wait_for(lambda: not count_scrubs(urls), "the end of the scrubs")
    took_s, after = time.monotonic() - began - 4 * seconds, measure_rates(urls, seconds)
    print(f"scrub: {took_s:.0f} s; {during_mib:.0f} MiB during it, {memory_mib(urls):.0f} afterwards", flush=True)
    return {each: (first[each] + second[each]) / (before[each] + after[each]) for each in before}, took_s


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--megabytes", type=int, default=1_000)
    parser.add_argument("--rounds", type=int, default=3, help="each measures a later part of the scrub")
    parser.add_argument("--seconds", type=float, default=3.0, help="duration of each measurement")
    parser.add_argument("--engine", default="", help="consensus engine (default: the cluster's own)")
    arguments = parser.parse_args()
    print(this_python(), flush=True)
    need("wrk")
    with (
        tempfile.TemporaryDirectory(prefix="raftkv-bench-") as name,
        raftkv(Path(name), "lmdb", 3, arguments.engine) as (urls, _process),
    ):
        with Client(urls[0]) as db:
            for batch in range(arguments.megabytes):
                progress(f"filling: {batch} MB")
                db.put_many({f"data/{batch:05}/{number:04}": "x" * 1_024 for number in range(BATCH_KEYS)})
        progress("")
        measure_rates(urls, arguments.seconds)
        rounds, took_s = [], 0.0
        for number in range(arguments.rounds):
            ratios, took_s = measure_round(urls, arguments.seconds, took_s * number / (arguments.rounds + 1))
            rounds.append(ratios)
    for connections in rounds[0]:
        found = [each[connections] for each in rounds]
        listed = " ".join(f"{ratio:.2f}" for ratio in found)
        print(f"{connections} connections: puts keep {statistics.median(found):.2f} of their rate ({listed})")


if __name__ == "__main__":
    main()
