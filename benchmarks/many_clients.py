"""Measure the cost of many mostly idle clients on RaftKV and on etcd: `python -m benchmarks.many_clients --help`.

Each client has a lease, watches its own keys, and occasionally writes one of them. For each server, this prints:

- the CPU time of a put of unwatched keys, with and without the clients' watches, less the idle CPU time;
- the CPU time and private memory of all processes while the clients run;
- how long it takes from a client's write to the event of its watch;
- the CPU time of a change that all clients watch, and the latency until the last client has received it.

Needs `wrk`, and Go unless `--peers raftkv` leaves etcd out. A client takes a file descriptor here and one in the
node: see `ulimit -n`.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import re
import statistics
import tempfile
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

from benchmarks.rig.etcd_watch import CREATED, EtcdClient, watch_request
from benchmarks.rig.http_client import Client
from benchmarks.rig.peers import etcd, need, raftkv, wrk
from benchmarks.rig.processes import EXITED, CpuMeter, etcd_processes, members, own_memory_mib
from raftkv_server.process.python_build import this_python

PUTS = 500
"""Puts in one transaction."""
TTL_S: Final = 3_600
OPENED_AT_ONCE: Final = 200
BROADCASTS: Final = 30
"""Changes that all clients watch."""
BROADCAST_TIMEOUT_S: Final = 60.0
WRITTEN_AT: Final = re.compile(rb"at=([0-9.]+);")


class Watch(asyncio.Protocol):
    """One client's watch connection, which puts the latency of each event into `took_s`.

    The future `begun` resolves when a response contains `sign`, the bytes that confirm the watch.
    """

    def __init__(self, request: bytes, sign: bytes, took_s: asyncio.Queue[float]) -> None:
        self._request = request
        self._sign = sign
        self._took_s = took_s
        self.begun = asyncio.get_running_loop().create_future()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.WriteTransport)
        transport.write(self._request)

    def data_received(self, data: bytes) -> None:
        if not self.begun.done() and self._sign in data:
            self.begun.set_result(None)
        for written_at in WRITTEN_AT.findall(data):
            self._took_s.put_nowait(time.monotonic() - float(written_at))

    def connection_lost(self, error: Exception | None) -> None:
        if not self.begun.done():
            self.begun.set_exception(error or ConnectionError("a watch was refused"))


class Peer(ABC):
    """The server under test: a single RaftKV or etcd node, with all its processes."""

    name: str
    script: str
    sign: bytes

    def __init__(self, url: str, pids: Callable[[], Iterable[int]]) -> None:
        """`pids` is called for each measurement: a node is ready before its last worker has started."""
        self.url = url
        self._pids = pids
        self._meter = CpuMeter()

    @abstractmethod
    def connect(self) -> None:
        """Make a client that connects with its first request, as a node closes idle connections."""

    @abstractmethod
    def watch_request(self, prefix: str) -> bytes: ...

    @abstractmethod
    def register(self, clients: int) -> None:
        """Grant each client a lease, and attach a key to it."""

    @abstractmethod
    def keep_alive(self, number: int) -> None: ...

    @abstractmethod
    def put(self, key: str, value: str) -> None: ...

    def put_time(self, key: str) -> None:
        """Put the current time, in the form that `WRITTEN_AT` matches."""
        self.put(key, f"at={time.monotonic()};")

    def cpu_s(self) -> float:
        return self._meter.read_s(self._pids())

    def memory_mib(self) -> float:
        total = 0.0
        for pid in self._pids():
            with suppress(*EXITED):
                total += own_memory_mib(pid)
        return total

    async def idle_cores(self, seconds: float) -> float:
        before, began = self.cpu_s(), time.monotonic()
        await asyncio.sleep(seconds)
        return (self.cpu_s() - before) / (time.monotonic() - began)

    async def put_us(self, seconds: float) -> float:
        """Return the CPU time per put in microseconds, less the server's idle CPU time."""
        idle = await self.idle_cores(seconds)
        before, began = self.cpu_s(), time.monotonic()
        found = await asyncio.to_thread(wrk, self.url, self.script, "put", seconds=seconds, connections=8)
        spent = self.cpu_s() - before - idle * (time.monotonic() - began)
        return 1e6 * spent / (found.rate * seconds)

    async def watch(self, prefixes: Sequence[str], took_s: asyncio.Queue[float]) -> list[asyncio.Transport]:
        """Open one watch for each prefix, and return when all are established."""
        loop, address = asyncio.get_running_loop(), urlsplit(self.url)
        transports: list[asyncio.Transport] = []
        for first in range(0, len(prefixes), OPENED_AT_ONCE):
            opened = [
                await loop.create_connection(
                    partial(Watch, self.watch_request(prefix), self.sign, took_s),
                    address.hostname or "",
                    address.port or 0,
                )
                for prefix in prefixes[first : first + OPENED_AT_ONCE]
            ]
            await asyncio.gather(*(watch.begun for _transport, watch in opened))
            transports += [transport for transport, _watch in opened]
        self.connect()
        return transports


class RaftKV(Peer):
    name, script, sign = "raftkv", "raftkv.lua", b"HTTP/1.1 200"

    def connect(self) -> None:
        self._client = Client(self.url)

    def watch_request(self, prefix: str) -> bytes:
        return f"GET /v1/watch?prefix={prefix} HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n".encode()

    def register(self, clients: int) -> None:
        self._leases: list[str] = []
        for first in range(0, clients, PUTS):
            keys = [f"clients/{number}/up" for number in range(first, min(first + PUTS, clients))]
            puts = [{"op": "put", "key": key, "value": "up", "ttl_s": TTL_S} for key in keys]
            results = self._client.ask("POST", "/v1/txn", {"then": puts})
            self._leases += [result["lease"] for result in results["results"]]

    def keep_alive(self, number: int) -> None:
        self._client.ask("POST", "/v1/leases/keepalive", {"leases": [self._leases[number]]})

    def put(self, key: str, value: str) -> None:
        self._client.ask("PUT", f"/v1/kv/{key}", value.encode())


class Etcd(Peer):
    name, script, sign = "etcd", "etcd.lua", CREATED

    def connect(self) -> None:
        self._client = EtcdClient(self.url)

    def watch_request(self, prefix: str) -> bytes:
        return watch_request(prefix)

    def register(self, clients: int) -> None:
        def register(number: int) -> None:
            self._client.grant(number + 1, TTL_S)
            self._client.put(f"clients/{number}/up", "up", number + 1)

        with ThreadPoolExecutor(64) as pool:
            list(pool.map(register, range(clients)))

    def keep_alive(self, number: int) -> None:
        self._client.keep_alive(number + 1)

    def put(self, key: str, value: str) -> None:
        self._client.put(key, value)


async def act(peer: Peer, clients: int, seconds: float, every_s: float) -> int:
    """Let each client renew its lease and write once every `every_s`. Return the total number of writes."""
    began, turns = time.monotonic(), int(seconds * clients / every_s)
    for turn in range(turns):
        number = turn % clients
        await asyncio.to_thread(peer.keep_alive, number)
        await asyncio.to_thread(peer.put_time, f"clients/{number}/at")
        await asyncio.sleep(began + (turn + 1) * every_s / clients - time.monotonic())
    return turns


async def event_delays(took_s: asyncio.Queue[float], events: int) -> list[float]:
    return [await took_s.get() for _ in range(events)]


async def measure_broadcast(peer: Peer, clients: int) -> None:
    """Measure changes that every client watches."""
    took_s: asyncio.Queue[float] = asyncio.Queue()
    transports = await peer.watch(["news/"] * clients, took_s)
    await peer.idle_cores(1.0)  # let the server finish opening the watches
    last_s, before = [], peer.cpu_s()
    for _ in range(BROADCASTS):
        await asyncio.to_thread(peer.put_time, "news/of")
        last_s.append(max(await asyncio.wait_for(event_delays(took_s, clients), BROADCAST_TIMEOUT_S)))
    spent_us, worst_s = 1e6 * (peer.cpu_s() - before) / BROADCASTS / clients, statistics.median(last_s)
    print(f"  a change that all watch: {spent_us:.0f} µs a client, the last hears after {worst_s:.2f} s")
    for transport in transports:
        transport.close()


async def measure(peer: Peer, clients: int, rounds: int, seconds: float, every_s: float) -> None:
    await peer.put_us(seconds)  # warms up
    alone = [await peer.put_us(seconds) for _ in range(rounds)]
    memory_mib = peer.memory_mib()
    took_s: asyncio.Queue[float] = asyncio.Queue()
    transports = await peer.watch([f"clients/{number}/" for number in range(clients)], took_s)
    memory_kib = 1_024 * (peer.memory_mib() - memory_mib) / clients
    beside = [await peer.put_us(seconds) for _ in range(rounds)]
    before_us, beside_us = statistics.median(alone), statistics.median(beside)
    print(f"  a put of other keys: {before_us:.0f} µs, {beside_us:.0f} beside the watches")
    await asyncio.to_thread(peer.register, clients)
    idle = await peer.idle_cores(rounds * seconds)
    spent, began = peer.cpu_s(), time.monotonic()
    turns = await act(peer, clients, rounds * seconds, every_s)
    if not turns:
        raise SystemExit("no client wrote during the measurement; lower --every-s, or raise --clients or --seconds")
    spent, took = peer.cpu_s() - spent, time.monotonic() - began
    turn_us = 1e6 * (spent - idle * took) / turns
    print(f"  each writes every {every_s:g} s: {spent / took:.2f} cores ({idle:.2f} idle), {turn_us:.0f} µs a time")
    print(f"  memory: {memory_kib:.0f} KiB a client")
    delays = statistics.quantiles(await event_delays(took_s, took_s.qsize()), n=100)
    print(f"  from a write to its event: median {1_000 * delays[49]:.1f} ms, 99 % within {1_000 * delays[98]:.1f} ms")
    for transport in transports:
        transport.close()


def _pids_below(root: int) -> Iterable[int]:
    return members(root).values()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--clients", default="10000", help="1000,10000 measures with each of these numbers")
    parser.add_argument("--every-s", type=float, default=60.0, help="between two writes of a client")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=3.0, help="of each round")
    parser.add_argument("--peers", default="raftkv,etcd")
    parser.add_argument("--source", type=Path, help="another copy of this repository, whose code is run")
    parser.add_argument("--only-news", action="store_true", help="measure only the change that all clients watch")
    arguments = parser.parse_args()
    print(this_python(), flush=True)
    names = arguments.peers.split(",")
    need("wrk")
    for clients in map(int, arguments.clients.split(",")):
        os.environ["RAFTKV_TRANSPORT__HTTP__CONNECTIONS_MAX"] = str(2 * clients + 1_000)  # allow for closing ones
        for name in names:
            with tempfile.TemporaryDirectory(prefix="raftkv-bench-") as folder, ExitStack() as stack:
                peer: Peer
                if name == "etcd":
                    [url] = stack.enter_context(etcd(Path(folder)))
                    pids = etcd_processes()
                    peer = Etcd(url, pids.copy)
                else:
                    [url], process = stack.enter_context(raftkv(Path(folder), "lmdb", source=arguments.source))
                    peer = RaftKV(url, partial(_pids_below, process.pid))
                print(f"{peer.name}, {clients:,} clients", flush=True)
                try:
                    if not arguments.only_news:
                        asyncio.run(measure(peer, clients, arguments.rounds, arguments.seconds, arguments.every_s))
                    asyncio.run(measure_broadcast(peer, clients))
                except (OSError, asyncio.TimeoutError) as error:
                    print(f"  broke: {error!r}")


if __name__ == "__main__":
    main()
