"""Measure how long a cluster takes no writes after its leader was killed: `python -m benchmarks.failover --help`.

Three nodes run as shipped. The leader is killed (kill -9), including its engine if that is a separate process, while
a client keeps writing at another node, each time over a new connection. The output shows the time from the kill to
the next acknowledged write, and the number of attempts. The node is started again, and the next kill waits until it
has caught up.

With --restart nothing is killed. Instead, each node in turn is stopped normally and started again, as for an upgrade.
The output shows the longest time in each round between two acknowledged writes of a client that retries.
"""

from __future__ import annotations

import argparse
import http.client
import os
import signal
import statistics
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

from benchmarks.peers import VALUE, answer, raftkv
from benchmarks.processes import processes
from raftkv_server.process.python_build import this_python
from raftkv_testing.deployment import wait_for

ATTEMPT_S = 0.25
"""Timeout after which the client tries again."""


def statuses(urls: list[str]) -> list[dict[str, object]]:
    """Return the statuses of all nodes that answer."""
    found = []
    for url in urls:
        try:
            found.append({**answer(f"{url}/v1/status"), "url": url})
        except OSError:
            continue
    return found


def settled(urls: list[str]) -> list[dict[str, object]] | None:
    """Return all statuses once the nodes are ready, one leads, and all have applied the same entries; None before."""
    found = statuses(urls)
    applied = {status["applied_index"] for status in found}
    leaders = [status for status in found if status["role"] == "leader"]
    ready = all(status["ready"] for status in found)
    return found if len(found) == len(urls) and len(leaders) == 1 and len(applied) == 1 and ready else None


def put(url: str, key: str) -> int:
    """Return the HTTP status of one write; 0 if there was no answer in time."""
    connection = http.client.HTTPConnection(url.removeprefix("http://"), timeout=ATTEMPT_S)
    try:
        connection.request("PUT", f"/v1/kv/{key}", VALUE)
        return connection.getresponse().status
    except OSError:
        return 0
    finally:
        connection.close()


def pause(urls: list[str], number: int) -> tuple[float, int]:
    """Kill the leader; return the seconds until the next acknowledged write, and the number of attempts."""
    found = wait_for(lambda: settled(urls), "three nodes that agree", 60.0)
    leader = next(status for status in found if status["role"] == "leader")
    other = next(str(status["url"]) for status in found if status["role"] != "leader")
    assert put(other, f"before-{number}") == 204
    began = time.monotonic()
    for pid in reversed(processes(int(leader["pid"]))):  # an engine that outlives its node for a moment takes writes
        os.kill(pid, signal.SIGKILL)
    attempts = 1
    while put(other, f"after-{number}-{attempts}") != 204:
        attempts += 1
    return time.monotonic() - began, attempts


def restarted(urls: list[str], pid: int) -> bool:
    """Whether all nodes agree again, and none still has the process `pid`."""
    found = settled(urls)
    return found is not None and pid not in [status["pid"] for status in found]


def longest_gap(urls: list[str], number: int) -> float:
    """Restart each node, the leader first; return the longest time in seconds between two acknowledged writes."""
    found = wait_for(lambda: settled(urls), "three nodes that agree", 60.0)
    longest, last, attempts = 0.0, time.monotonic(), 0
    with ThreadPoolExecutor(1) as pool:
        for status in sorted(found, key=lambda status: status["role"] != "leader"):
            pid = int(str(status["pid"]))
            os.kill(pid, signal.SIGTERM)
            back = pool.submit(wait_for, partial(restarted, urls, pid), "the node's return", 60.0)
            while not back.done():
                attempts += 1
                if put(urls[attempts % len(urls)], f"rolling-{number}-{attempts}") == 204:
                    now = time.monotonic()
                    longest, last = max(longest, now - last), now
            back.result()
    return longest


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--kills", type=int, default=20, help="number of kills, or of rounds with --restart")
    parser.add_argument("--restart", action="store_true", help="restart the nodes normally, one after the other")
    parser.add_argument("--engine", default="", help="consensus engine (default: the cluster's own)")
    arguments = parser.parse_args()
    print(this_python(), flush=True)
    seconds = []
    with (
        tempfile.TemporaryDirectory(prefix="raftkv-bench-") as name,
        raftkv(Path(name), "lmdb", 3, arguments.engine) as (urls, _process),
    ):
        for number in range(arguments.kills):
            if arguments.restart:
                seconds.append(longest_gap(urls, number))
                print(f"round {number + 1}: {seconds[-1]:.2f} s", flush=True)
                continue
            taken, attempts = pause(urls, number)
            seconds.append(taken)
            print(f"kill {number + 1}: {taken:.2f} s, {attempts} attempts", flush=True)
    print(f"median {statistics.median(seconds):.2f} s, worst {max(seconds):.2f} s")


if __name__ == "__main__":
    main()
