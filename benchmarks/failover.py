"""Compare the failover time of RaftKV and etcd, as clients see it: `python -m benchmarks.failover --help`.

Three nodes run with default settings. etcd's Go client and our Python client have all addresses, and write, read and
watch continuously. They retry a call after 0.25 s. Then all processes of the leader are killed (SIGKILL), or with
--silent suspended (SIGSTOP), so that their connections stay open. Each result is the longest gap between a client's
successful calls, as the median of the rounds. Each round starts new clusters, one at a time. A result of 3 s means
that the client had not recovered when the round ended.

With --restart nothing is killed. Instead, each node in turn is stopped normally and started again, as for an upgrade.
The output shows the longest time in each round between two acknowledged writes of a client that retries.

With --impaired the leader keeps running, with a slow disk or a faulty link. The output shows the median time until
puts at the other two members are quick again. This needs root, nftables and strace.
"""

from __future__ import annotations

import argparse
import http.client
import json
import os
import signal
import statistics
import subprocess
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path

from benchmarks.rig.impaired_leader import LIMIT_S, impair_leader
from benchmarks.rig.peers import GRPC, VALUE, answer, etcd, etcd_urls, raftkv
from benchmarks.rig.processes import command_line, processes
from benchmarks.rig.steadiness import add_steady_option, measure_steadily
from raftkv_client import Client, RequestError
from raftkv_server.process.python_build import this_python
from raftkv_testing.deployment import wait_for
from raftkv_testing.ports import free_block
from tools.go.programs import build
from tools.testing.gray_faults import FAULTS

ATTEMPT_S = 0.25
"""Timeout after which the client tries again."""
BEFORE_S, AFTER_S = 1.5, 3.0


def statuses(urls: list[str]) -> list[dict[str, object]]:
    """Return the statuses of all nodes that respond."""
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
    """Return the HTTP status of one write; 0 if there was no response in time."""
    connection = http.client.HTTPConnection(url.removeprefix("http://"), timeout=ATTEMPT_S)
    try:
        connection.request("PUT", f"/v1/kv/{key}", VALUE)
        return connection.getresponse().status
    except OSError:
        return 0
    finally:
        connection.close()


def longest_pause_s(call: Callable[[], object], interval_s: float) -> float:
    longest, last = 0.0, time.monotonic()
    end = last + BEFORE_S + AFTER_S
    while time.monotonic() < end:
        with suppress(RequestError):
            if call():
                longest, last = max(longest, time.monotonic() - last), time.monotonic()
        time.sleep(interval_s)
    return max(longest, end - last)


def measure_pauses(grpc_urls: list[str], urls: list[str], leader: list[int], how: int) -> dict[str, float]:
    """Send the signal `how` to the `leader` processes.

    Return the longest outage in seconds, by client and operation.
    """
    argv = [str(build(GRPC)), "-operation=pauses", "-connections=1", "-url", ",".join(grpc_urls)]
    pipe, ours = subprocess.PIPE, {}
    with subprocess.Popen(argv, stdin=pipe, stdout=pipe, stderr=subprocess.DEVNULL) as go, ExitStack() as stack:
        assert go.stdout is not None
        go.stdout.readline()
        if urls:
            db, pool = stack.enter_context(Client(urls)), stack.enter_context(ThreadPoolExecutor(3))
            stack.callback((watch := db.watch("python")).close)
            ours = {
                "write": pool.submit(longest_pause_s, partial(db.put, "python", VALUE, timeout=ATTEMPT_S), 0.01),
                "read": pool.submit(longest_pause_s, partial(db.get, "python", timeout=ATTEMPT_S), 0.01),
                "watch": pool.submit(longest_pause_s, partial(watch.wait, ATTEMPT_S), 0),
            }
        time.sleep(BEFORE_S)
        for pid in leader:
            with suppress(ProcessLookupError):  # it has died with its parent
                os.kill(pid, how)
                if how == signal.SIGSTOP:
                    stack.callback(os.kill, pid, signal.SIGCONT)
        time.sleep(AFTER_S)
        theirs = json.loads(go.communicate()[0])
    return {f"Go {call}": each for call, each in theirs.items()} | {
        f"Python {call}": each.result() for call, each in ours.items()
    }


def fail_leader(peer: str, how: int) -> dict[str, float]:
    """Start a cluster, signal its leader, and return the clients' outages. `peer` is "etcd" or a consensus engine."""
    with tempfile.TemporaryDirectory(prefix="raftkv-bench-") as name:
        if peer == "etcd":
            with etcd(Path(name), 3) as urls:
                leader = [pid for pid in processes(os.getpid()) if f"{urls[0]} " in command_line(pid)]
                return measure_pauses(urls, [], leader, how)
        port = free_block(range(3))
        with raftkv(Path(name), "lmdb", 3, peer, etcd_port=port) as (urls, up):
            node = answer(f"{urls[0]}/v1/status")["pid"]
            families = (processes(pid) for pid in processes(up.pid) if pid != up.pid)
            leader = max((family for family in families if node in family), key=len)
            up.send_signal(signal.SIGSTOP)  # or `raftkv up` would restart the node, using the survivors' CPU
            try:
                return measure_pauses(etcd_urls(urls, port), urls, leader, how)
            finally:
                up.send_signal(signal.SIGCONT)


def restarted(urls: list[str], pid: int) -> bool:
    """Whether the node process `pid` was replaced, and all nodes are ready and caught up."""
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


def compare_impaired(stores: list[str], rounds: int) -> None:
    print(f"| fault at the leader | {' | '.join(stores)} |\n|---|{'---|' * len(stores)}")
    for fault in FAULTS:
        medians = [statistics.median(impair_leader(store, fault) for _ in range(rounds)) for store in stores]
        cells = [f"{seconds:.1f} s" if seconds < LIMIT_S else f"over {LIMIT_S:g} s" for seconds in medians]
        print(f"| {fault} | {' | '.join(cells)} |", flush=True)


def print_pauses(engines: list[str], how: signal.Signals, kills: int) -> None:
    """Send the leaders of etcd and of each engine the signal `how`, and print how long their clients waited."""
    rounds = [{peer: fail_leader(peer, how) for peer in ("etcd", *engines)} for _ in range(kills)]
    for peer, calls in rounds[0].items():
        for call in calls:
            seconds = [each[peer][call] for each in rounds]
            median = statistics.median(seconds)
            theirs = statistics.median(each["etcd"][call.replace("Python", "Go")] for each in rounds)
            print(f"{peer}, {call}: {median:.3f} s, {median / theirs:.2f} of etcd's; at worst {max(seconds):.2f} s")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--kills", type=int, default=9, help="number of kills, or of rounds")
    parser.add_argument("--restart", action="store_true", help="restart the nodes normally, one after the other")
    parser.add_argument("--engine", default="", help="only this consensus engine")
    parser.add_argument("--silent", action="store_true", help="stop the leader instead of killing it")
    parser.add_argument("--impaired", action="store_true", help="make the leader slow or half-connected")
    add_steady_option(parser)
    arguments = parser.parse_args()
    print(this_python(), flush=True)
    engines = [arguments.engine] if arguments.engine else ["sidecar", "pysyncobj"]
    if arguments.impaired:
        compare_impaired(["etcd", *engines], arguments.kills)
        return
    if arguments.restart:
        for engine in engines:
            with (
                tempfile.TemporaryDirectory(prefix="raftkv-bench-") as name,
                raftkv(Path(name), "lmdb", 3, engine) as (urls, _process),
            ):
                seconds = [longest_gap(urls, number) for number in range(arguments.kills)]
            print(f"{engine}: median {statistics.median(seconds):.2f} s, worst {max(seconds):.2f} s")
        return
    how = signal.SIGSTOP if arguments.silent else signal.SIGKILL
    measure_steadily(partial(print_pauses, engines, how, arguments.kills), arguments)


if __name__ == "__main__":
    main()
