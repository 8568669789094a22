"""Measure the cost and the latency of distant observers: `python -m benchmarks.distance --observers`.

Clusters of three voters with no, two and four observers are measured alternately. A relay adds a round trip of 100 ms
between voters and observers. etcd's Go client writes at the leader. All nodes share this machine's CPUs, which
overstates the observers' cost.
"""

from __future__ import annotations

import statistics
import subprocess
import tempfile
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Final

from benchmarks.rig.large_nodes import Raftkv
from benchmarks.rig.peers import etcd_grpc
from benchmarks.rig.processes import CpuMeter, processes
from benchmarks.rig.relay import relayed
from benchmarks.rig.work import CONNECTIONS
from raftkv_client import Client
from raftkv_testing.ports import free_ports

__all__ = ["measure_observers"]

ROUND_TRIP_S: Final = 0.1
COUNTS: Final = (0, 2, 4)
SAMPLES: Final = 30


def start(folder: Path, count: int, stack: ExitStack) -> tuple[Raftkv, list[Raftkv]]:
    """Start three voters and `count` observers. Return the leader and the observers."""
    folder.mkdir()
    nodes = [Raftkv(folder, f"n{number}", "sidecar") for number in range(3 + count)]
    voters, observers = nodes[:3], nodes[3:]
    ports = dict(zip(free_ports(len(nodes)), (int(each.bind.rpartition(":")[2]) for each in nodes), strict=True))
    stack.enter_context(relayed(ports, ROUND_TRIP_S))
    for node in voters:
        node.configure(voters)
    for node, port in zip(nodes, ports, strict=True):
        node.peer = f"127.0.0.1:{port}"
    for node in observers:
        node.configure(nodes)  # an observer connects to the voters through the relay
    for node in nodes:
        node.start()
        stack.callback(node.stop)
    voters[0].wait_until_current()
    voters[0].put(b"key")
    for node in observers:
        subprocess.run([*voters[0].add(node), "--observer"], check=True, capture_output=True)
    return next(each for each in voters if (its := each.status()).leader == its.header.member_id), observers


def put(leader: Raftkv, callers: int, seconds: float) -> tuple[float, float]:
    """Measure puts. Return the median latency in milliseconds, and the leader's CPU microseconds per put."""
    assert leader.process is not None
    pids = processes(leader.process.pid)
    meter = CpuMeter()
    before_s = meter.read_s(pids)
    found = etcd_grpc(
        f"http://{leader.client}", "put", seconds=seconds, workers=callers, connections=CONNECTIONS, keys=20
    )
    assert not found.errors
    spent_s = meter.read_s(pids) - before_s
    return found.p50_ms, spent_s * 1e6 / found.operations


def spread(numbers: Sequence[float], digits: int) -> str:
    return f"{statistics.median(numbers):.{digits}f} ({min(numbers):.{digits}f} to {max(numbers):.{digits}f})"


def time_ms(action: Callable[[], object], before: Callable[[], object] = lambda: None) -> str:
    found = []
    for _ in range(SAMPLES):
        before()
        began = time.perf_counter()
        action()
        found.append((time.perf_counter() - began) * 1e3)
    return f"{spread(found, 1)} ms"


def measure_observers(rounds: int, seconds: float) -> None:
    with tempfile.TemporaryDirectory(prefix="raftkv-bench-") as path, ExitStack() as stack:
        clusters = {count: start(Path(path, str(count)), count, stack) for count in COUNTS}
        print("| callers | observers | put latency | the leader's CPU time |\n|---|---|---|---|")
        for callers in (1, 64):
            found = [{count: put(clusters[count][0], callers, seconds) for count in COUNTS} for _ in range(rounds)]
            put_ms, cost_us = zip(*(each[0] for each in found), strict=True)
            print(f"| {callers} | 0 | {spread(put_ms, 2)} ms | {spread(cost_us, 0)} µs |")
            for count in COUNTS[1:]:
                ratios = (spread([each[count][column] / each[0][column] for each in found], 2) for column in (0, 1))
                print(f"| {callers} | {count} | {' times | '.join(ratios)} times |", flush=True)
        leader, (observer, _other) = clusters[2]
        near, far = (stack.enter_context(Client(f"http://{each.http}")) for each in (leader, observer))
        changes = iter(far.watch("key", after=near.put("key", b"")))
        print("\n| at an observer | time |\n|---|---|")
        print("| stale read |", time_ms(lambda: far.get("key", level="stale")), "|")
        print("| default read |", time_ms(lambda: far.get("key")), "|")
        print("| put |", time_ms(lambda: far.put("other", b"")), "|")
        print(
            "| event, after the leader's response |",
            time_ms(lambda: next(changes), lambda: near.put("key", b"")),
            "|",
        )
