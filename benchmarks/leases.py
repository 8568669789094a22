"""Measure the cost of leases, counters and locks: `python -m benchmarks.leases --help`.

Three nodes run as shipped, with requests to the leader. The output shows:

- the processor time of all processes of the leader's node, in cores, while 100 clients keep all leases alive. Each
  client renews its leases in one request, three times within their time to live, one client after the other;
- how many times a second 64 clients add to one counter, and how often as many put plain keys (in turns, medians);
- how long a single client waits to take and to release a lock, and for a plain put (in turns, medians).

Needs `wrk`.
"""

from __future__ import annotations

import argparse
import http.client
import json
import statistics
import tempfile
import time
from collections import defaultdict
from pathlib import Path
from typing import Any

from benchmarks.peers import VALUE, Measured, answer, median, need, raftkv, wrk
from benchmarks.processes import cpu_seconds, members
from raftkv_server.process.python_build import this_python

CLIENTS = 100
PUTS = 500
"""Puts in one transaction."""
RENEWALS = 3
"""Renewals within the time to live."""


class Client:
    """A client with one connection."""

    def __init__(self, url: str) -> None:
        self._connection = http.client.HTTPConnection(url.removeprefix("http://"), timeout=60)

    def ask(self, method: str, path: str, body: Any = b"") -> Any:
        """Send a request and return the answer's document, if there is one. `body` is bytes or a document."""
        is_document = isinstance(body, dict)
        headers = {"Content-Type": "application/json"} if is_document else {}
        self._connection.request(method, path, json.dumps(body) if is_document else body, headers)
        reply = self._connection.getresponse()
        said = reply.read()
        if reply.status >= 300:
            raise SystemExit(f"{method} {path} was answered {reply.status}: {said.decode()}")
        return json.loads(said) if said else None


class Leases:
    """The leases of all clients. Granted ones are kept alive while others are still being granted."""

    def __init__(self, url: str, leases: int, ttl_s: int) -> None:
        self._client = Client(url)
        self._leases: list[list[str]] = []
        self._kept: list[float] = []
        self._every_s = ttl_s / RENEWALS
        for number in range(CLIENTS):
            self._leases.append([])
            for first in range(0, leases // CLIENTS, PUTS):
                keys = [f"services/{number}/{each}" for each in range(first, min(first + PUTS, leases // CLIENTS))]
                puts = [{"op": "put", "key": key, "value": "up", "ttl_s": ttl_s} for key in keys]
                results = self._client.ask("POST", "/v1/txn", {"then": puts})["results"]
                self._leases[-1] += [result["lease"] for result in results]
            self._kept.append(time.monotonic())
            for earlier, kept in enumerate(self._kept):
                if time.monotonic() - kept > self._every_s:
                    self._keep(earlier)

    def _keep(self, number: int) -> None:
        """Renew all leases of one client in one request."""
        kept = self._client.ask("POST", "/v1/leases/keepalive", {"leases": self._leases[number]})["leases"]
        if not all(lease["ttl_s"] for lease in kept):
            raise SystemExit("leases expired before they were renewed: this machine is too slow or too busy")
        self._kept[number] = time.monotonic()

    def cores(self, pids: list[int], rounds: int) -> float:
        """Return the processor use of `pids` while each client renews its leases `rounds` times."""
        began, before = time.monotonic(), sum(map(cpu_seconds, pids))
        for turn in range(rounds * CLIENTS):
            self._keep(turn % CLIENTS)
            time.sleep(max(0.0, began + (turn + 1) * self._every_s / CLIENTS - time.monotonic()))
        return (sum(map(cpu_seconds, pids)) - before) / (time.monotonic() - began)


def alone(url: str, times: int) -> dict[str, float]:
    """Return the median milliseconds of each kind of request, for a single client."""
    client = Client(url)
    took: dict[str, list[float]] = defaultdict(list)

    def ask(what: str, method: str, path: str, body: bytes = b"") -> Any:
        began = time.perf_counter()
        said = client.ask(method, path, body)
        took[what].append(1_000 * (time.perf_counter() - began))
        return said

    for _ in range(times):
        ask("put", "PUT", "/v1/kv/alone", VALUE)
        lease = ask("take a lock", "POST", "/v1/locks/alone")["lease"]
        ask("give it back", "DELETE", f"/v1/locks/alone?lease={lease}")
    return {what: statistics.median(each) for what, each in took.items()}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--leases", type=int, default=100_000)
    parser.add_argument("--ttl-s", type=int, default=60, help="time to live of the leases")
    parser.add_argument("--rounds", type=int, default=3, help="rounds of each measurement")
    parser.add_argument("--seconds", type=int, default=5, help="duration of each round of wrk")
    parser.add_argument("--engine", default="", help="consensus engine (default: the cluster's own)")
    arguments = parser.parse_args()
    print(this_python(), flush=True)
    need("wrk")
    with (
        tempfile.TemporaryDirectory(prefix="raftkv-bench-") as name,
        raftkv(Path(name), "lmdb", 3, arguments.engine) as (urls, process),
    ):
        leader = answer(f"{urls[0]}/v1/status")["node_id"]
        waits = alone(urls[0], 100 * arguments.rounds)
        print("a lone client: " + ", ".join(f"{what} {ms:.2f} ms" for what, ms in waits.items()), flush=True)
        measured: dict[str, list[Measured]] = defaultdict(list)
        for _ in range(arguments.rounds):
            for what in ("put", "add"):
                measured[what].append(wrk(urls[0], "raftkv.lua", what, seconds=arguments.seconds, connections=64))
        puts, adds = median(measured["put"]), median(measured["add"])
        print(
            f"64 clients: {adds.rate:,.0f} additions to one counter a second, {puts.rate:,.0f} puts, "
            f"ratio {adds.rate / puts.rate:.2f}; {adds.errors + puts.errors} failed",
            flush=True,
        )
        pids = [pid for who, pid in members(process.pid).items() if who.split()[0] == leader]
        cores = Leases(urls[0], arguments.leases, arguments.ttl_s).cores(pids, arguments.rounds)
        print(f"{arguments.leases:,} leases of {arguments.ttl_s} s kept alive: {cores:.2f} cores at the leader")


if __name__ == "__main__":
    main()
