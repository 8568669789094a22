"""Measure how much a scrub slows down puts: `python -m benchmarks.scrub --help`.

Three nodes run with default settings, and are filled with values of 1 KiB. wrk puts 256-byte values at the leader,
first without a scrub and then while all three members scrub. Memory is what the nodes have allocated, without the
pages of their data files.
"""

from __future__ import annotations

import argparse
import re
import statistics
import sys
import tempfile
from pathlib import Path
from typing import Final
from urllib.request import Request, urlopen

from benchmarks.rig.large_nodes import retry_request
from benchmarks.rig.peers import answer, need, progress, raftkv, wrk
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


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--megabytes", type=int, default=1_000)
    parser.add_argument("--rounds", type=int, default=5, help="measurements before the scrub, and as many during it")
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
        retry_request(lambda: not count_scrubs(urls), "the end of the scrubs that follow a start")
        before = [measure_rates(urls, arguments.seconds) for _ in range(arguments.rounds)]
        before_mib = memory_mib(urls)
        urlopen(Request(f"{urls[0]}/v1/scrub", method="POST")).close()
        during = [measure_rates(urls, arguments.seconds) for _ in range(arguments.rounds)]
        if count_scrubs(urls) < len(urls):
            sys.exit("a scrub ended before the puts did; give more --megabytes or fewer --seconds")
        print(f"{before_mib:.0f} MiB before the scrub, {memory_mib(urls):.0f} during it")
    for connections in before[0]:
        plain, slowed = ([round(each[connections]) for each in rounds] for rounds in (before, during))
        ratio = statistics.median(slowed) / statistics.median(plain)
        print(f"{connections} connections: puts keep {ratio:.2f} of their rate ({plain} before, {slowed} during it)")


if __name__ == "__main__":
    main()
