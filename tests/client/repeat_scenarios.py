"""Runs the retry loop behind one address in virtual time, against models of outages, overload and slow links.

It uses only what the client of the previous release has too. With its code on `PYTHONPATH`, this file prints its
results for one kind of scenario and one timeout, which `test_repeat_budget_simulation.py` compares with ours.
"""

from __future__ import annotations

import heapq
import json
import logging
import math
import random
import sys
from collections.abc import Callable
from functools import partial
from itertools import count
from types import SimpleNamespace
from typing import NamedTuple
from unittest.mock import patch

from raftkv_client import RequestError
from raftkv_client.connections import hedging, retry_loop
from raftkv_client.connections.address_failover import NO_ROUTE
from raftkv_client.connections.http_codec import Request, Response
from raftkv_client.connections.nodes import Nodes
from raftkv_client.connections.retry_loop import Call, Pause, attempts

TIMEOUTS_S = (1, 2, 3, 6, 12, 30)
QUICK_S = 0.01
DISTANT_S = 0.06
RECOVERY_S = 0.7
"""The time for the first response after an outage, and for the repeats that it earns."""
_CLOCK_OFFSET_S = 1_000.0
_TICK_S = 1e-6
"""Added to each delay, so that rounding cannot stop the clock just before an event."""


class Server:
    """A healthy server, and the base class of the faulty ones."""

    byte_s = 0.0
    """What a probe of the uplink measures."""

    def respond_at(self, now, method, size, connection):
        """Return the time of the response to a request on the connection with that number."""
        return now + QUICK_S


class Outage(Server):
    """Never responds to requests sent during the outage. Afterwards, one of three members may still hang."""

    def __init__(self, end_s, *, start_s=0.0, latency_s=QUICK_S, has_hung_member=False):
        self.start_s, self.end_s = start_s, end_s
        self.latency_s = latency_s
        self.has_hung_member = has_hung_member

    def respond_at(self, now, method, size, connection):
        is_hung = self.has_hung_member and connection % 3 == 0
        return math.inf if self.start_s <= now < self.end_s or is_hung else now + self.latency_s


class SlowBeforeOutage(Outage):
    """Responds slowly for a moment before the outage."""

    def __init__(self, end_s, *, start_s, slow_s):
        super().__init__(end_s, start_s=start_s)
        self.slow_s = slow_s

    def respond_at(self, now, method, size, connection):
        if self.start_s - 1.5 * self.slow_s <= now < self.start_s:
            return now + self.slow_s
        return super().respond_at(now, method, size, connection)


class Queue(Server):
    """Serves requests in order, even if their client has left, and stalls once. Large requests take longer."""

    def __init__(self, request_s, *, stall_at=math.inf, stall_s=0.0, byte_s=0.0):
        self.request_s, self.stall_at, self.stall_s, self.byte_s = request_s, stall_at, stall_s, byte_s
        self.free_at = 0.0

    def respond_at(self, now, method, size, connection):
        self.free_at = max(self.free_at, now) + self.request_s + size * self.byte_s
        if now >= self.stall_at:
            self.free_at += self.stall_s
            self.stall_at = math.inf
        return self.free_at


class SlowWrites(Server):
    def __init__(self, write_s):
        self.write_s = write_s

    def respond_at(self, now, method, size, connection):
        return now + (self.write_s if method == "PUT" else QUICK_S)


class Caller(NamedTuple):
    """A thread that makes one call after another, and at least one."""

    method: str
    start_s: float
    end_s: float
    client: int = 0
    body: bytes = b""
    pause_s: float = 0.0
    """The time between a success and the next call."""


class Scenario(NamedTuple):
    make_server: Callable[[], Server]
    callers: list[Caller]
    must_succeed_from_s: float = 0.0
    """Calls that fail before this time are not counted."""


class Result(NamedTuple):
    failures: int
    repeats: int


class Simulation:
    """Runs callers as generators that yield their delays."""

    def __init__(self, scenario, timeout_s):
        self.scenario, self.timeout_s = scenario, timeout_s
        self.server = scenario.make_server()
        self.now, self.failures, self.repeats = 0.0, 0, 0
        self.new_connections = count()

    def read_clock(self):
        return _CLOCK_OFFSET_S + self.now

    def run(self):
        callers = self.scenario.callers
        clients = {number: self.make_client() for number in {caller.client for caller in callers}}
        queue = sorted(
            (each.start_s, index, self.call(clients[each.client], each)) for index, each in enumerate(callers)
        )
        jitter = SimpleNamespace(urandom=random.Random(0).randbytes)
        with patch.object(hedging, "clock", self.read_clock), patch.object(retry_loop, "os", jitter):
            while queue:
                self.now, index, caller = heapq.heappop(queue)
                if (delay_s := next(caller, None)) is not None:
                    heapq.heappush(queue, (self.now + delay_s, index, caller))
        return Result(self.failures, self.repeats)

    def make_client(self):
        nodes = Nodes("http://a:1", None, None, None)
        uplink = nodes.repeats.uplink
        uplink.probe = uplink.probe_uplink = lambda _uplink: setattr(uplink, "byte_s", self.server.byte_s)
        return SimpleNamespace(nodes=nodes, idle_connections=[])

    def call(self, client, caller):
        while True:
            client.nodes.sequence_numbers.abandoned.clear()  # settling them runs on the real clock
            request = Request(caller.method, "/v1/kv/a", {}, caller.body)
            call = Call(request, bool, timeout=self.timeout_s, is_sequenced=caller.method == "PUT")
            steps = attempts(client.nodes, call, 0.0, self.read_clock)
            self.repeats -= 1  # the first request is none
            try:
                result = None
                while True:
                    step = steps.throw(result) if isinstance(result, OSError) else steps.send(result)
                    if isinstance(step, Pause):
                        result = yield step.seconds
                    else:
                        result = yield from self.exchange(client.idle_connections, caller.method, *step[1:])
            except RequestError:
                self.failures += self.now >= self.scenario.must_succeed_from_s
            except StopIteration:
                yield caller.pause_s
            if self.now >= caller.end_s:
                return

    def exchange(self, idle_connections, method, data, timeout_s, rivals):
        """Act like a connection pool, which drops its idle connections after a silence."""
        self.repeats += 1
        number = idle_connections.pop() if idle_connections else next(self.new_connections)
        sent = self.now
        due = self.server.respond_at(sent, method, len(data), number)
        response = Response()
        response.status = 204
        connection = SimpleNamespace(route=NO_ROUTE, close=bool, due=due)
        connection.poll = lambda: response if self.now >= due else None

        while (left_s := sent + timeout_s - self.now) > 0:
            if connection.poll():
                idle_connections.append(number)
                return response
            if rivals.overdue and rivals.overdue.poll():
                return rivals.overdue.result
            if self.now - sent >= rivals.silence_s and rivals.may_repeat(len(data), timeout_s, left_s):
                idle_connections.clear()
                return hedging.Silent(connection)

            events = [due, sent + timeout_s, max(sent + rivals.silence_s, self.now + self.poll_interval_s())]
            if rivals.overdue and rivals.overdue.is_open:
                events.append(rivals.overdue._connection.due)
            yield min(events) - self.now + _TICK_S
        idle_connections.clear()
        return TimeoutError("timed out")

    def poll_interval_s(self):
        """Poll less often while failures do not count, which makes the simulation several times faster."""
        if self.now + self.timeout_s < self.scenario.must_succeed_from_s:
            return self.timeout_s / 8
        return hedging.POLL_INTERVAL_S


def at_rate(rate, method, end_s):
    return [Caller(method, number / rate, 0) for number in range(int(rate * end_s))]


def list_workloads(method, end_s, timeout_s):
    """Yield names, callers, and the time that they get to recover. A steady load must wait for its next call."""
    for threads in (1, 4, 12):
        yield f"{threads} threads", [Caller(method, 0, end_s, pause_s=timeout_s / 10)] * threads, RECOVERY_S
    interval_s = timeout_s / 15
    yield "steady load", at_rate(1 / interval_s, method, end_s), max(RECOVERY_S, interval_s + RECOVERY_S / 2)


def list_outages(timeout_s):
    """Every call must succeed whose timeout leaves time to recover after the outage."""
    for timeouts in (0.3, 0.7, 1.3, 1.9, 2.5, 3.1, 4.3, 7.7, 15.3, 25.7):
        end_s = timeouts * timeout_s
        for method in ("GET", "PUT"):
            for workload, callers, recovery_s in list_workloads(method, end_s + timeout_s, timeout_s):
                scenario = Scenario(partial(Outage, end_s), callers, end_s + recovery_s)
                yield f"outage of {timeouts} timeouts, {method}, {workload}", scenario

        callers = [Caller("PUT", 0, end_s + 2 * timeout_s, pause_s=timeout_s / 10)] * 4
        server = partial(Outage, timeout_s + end_s, start_s=timeout_s, latency_s=DISTANT_S)
        scenario = Scenario(server, callers, timeout_s + end_s + RECOVERY_S)
        yield f"outage of {timeouts} timeouts at a distant server", scenario

        if timeouts < 10:
            server = partial(SlowBeforeOutage, timeout_s + end_s, start_s=timeout_s, slow_s=0.4 * timeout_s)
            yield f"outage of {timeouts} timeouts after slow responses", scenario._replace(make_server=server)


def list_long_outages(timeout_s):
    """These outlast the trials, as a client cannot tell them from a queue that its trials keep long."""
    for timeouts in (40.3, 60.5):
        end_s = timeouts * timeout_s
        for workload, callers, recovery_s in list_workloads("PUT", end_s + timeout_s, timeout_s):
            scenario = Scenario(partial(Outage, end_s), callers, end_s + recovery_s)
            yield f"outage of {timeouts} timeouts, {workload}", scenario


def list_hung_members(timeout_s):
    for timeouts in (0, 2.5, 15.3):
        end_s = min(timeouts * timeout_s, 100)
        for method in ("GET", "PUT"):
            for workload, callers, recovery_s in list_workloads(method, end_s + 3 * timeout_s, timeout_s):
                server = partial(Outage, end_s, has_hung_member=True)
                scenario = Scenario(server, callers, end_s + recovery_s)
                yield f"hung member after an outage of {timeouts} timeouts, {method}, {workload}", scenario


def make_light_clients(load, timeout_s, clients=10):
    """Each client makes a call per timeout, and gets a quick response until the stall. It looks like an outage."""
    rounds = 160
    interval_s = timeout_s / clients
    callers = [Caller("GET", number * interval_s, 0, number % clients) for number in range(clients * rounds)]
    server = partial(Queue, load * interval_s, stall_at=2 * timeout_s, stall_s=5 * timeout_s)
    return Scenario(server, callers, (rounds - 5) * timeout_s)


def list_overloads(timeout_s):
    """A queue must drain within 25 timeouts of a stall. Until the stall, a call waits for a part of its timeout."""
    recovered_s, end_s = 27 * timeout_s, 33 * timeout_s
    for stall in (1.67, 5):
        queue = partial(Queue, stall_at=1.67 * timeout_s, stall_s=stall * timeout_s)
        for clients, threads in ((1, 1), (5, 1), (20, 1), (5, 4), (1, 12)):
            callers = [Caller("GET", 0, end_s, client) for client in range(clients)] * threads
            for wait in (0.25, 0.42):
                server = partial(queue, wait * timeout_s / len(callers))
                name = f"stall of {stall} timeouts, {clients} x {threads} threads that wait {wait}"
                yield name, Scenario(server, callers, recovered_s)
        for load in (0.5, 0.7):
            rate = 10 / timeout_s
            scenario = Scenario(partial(queue, load / rate), at_rate(rate, "GET", end_s), recovered_s)
            yield f"stall of {stall} timeouts, steady load of {load}", scenario

    for load in (0.3, 0.5):
        yield f"stall among light clients, load of {load}", make_light_clients(load, timeout_s)

    for timeouts in (0.27, 0.67, math.inf):
        for reads_per_s in (0, 0.5, 5):
            callers = at_rate(2, "PUT", 40) + at_rate(reads_per_s, "GET", 70)
            scenario = Scenario(partial(SlowWrites, timeouts * timeout_s), callers)
            yield f"writes of {timeouts} timeouts, {reads_per_s} reads a second", scenario


def list_slow_links(timeout_s):
    """The uploads of all threads together take a part of the timeout."""
    for bytes_per_s in (12_000, 46_000):
        for threads in (1, 4):
            for part in (0.3, 0.6, 0.9):
                body = bytes(int(part * timeout_s * bytes_per_s / threads))
                callers = [Caller("PUT", 0, 20 * timeout_s, body=body)] * threads
                scenario = Scenario(partial(Queue, QUICK_S, byte_s=1 / bytes_per_s), callers)
                yield f"{bytes_per_s} bytes a second, {threads} threads that take {part}", scenario


KINDS = {
    "outage": list_outages,
    "long outage": list_long_outages,
    "hung member": list_hung_members,
    "overload": list_overloads,
    "slow link": list_slow_links,
}


def simulate(kind, timeout_s):
    return {name: Simulation(scenario, timeout_s).run() for name, scenario in KINDS[kind](timeout_s)}


if __name__ == "__main__":
    logging.disable()
    print(json.dumps(simulate(sys.argv[1], int(sys.argv[2]))))
