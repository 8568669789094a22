"""The retry loop behind one address, in virtual time: the repeat budget limits overload, but not failover."""

from __future__ import annotations

import heapq
import math
import random
from functools import partial
from types import SimpleNamespace
from unittest.mock import patch

import pytest

from raftkv_client import RequestError
from raftkv_client.connections import hedging, retry_loop
from raftkv_client.connections.address_failover import NO_ROUTE
from raftkv_client.connections.http_codec import Request
from raftkv_client.connections.nodes import Nodes
from raftkv_client.connections.retry_loop import Call, Pause, attempts
from tests.client.answers import answer

START_S, QUICK_S = 1_000.0, 0.01
RECOVERY_S = 0.7
"""The time for the first response after an outage, and for the repeats that it earns."""


class Simulation:
    """Runs callers as generators that yield their delays. `latency(time, method)` models the server."""

    def __init__(self, latency, timeout_s):
        self.latency, self.timeout_s = latency, timeout_s
        self.now, self.failures, self.requests = START_S, 0, 0

    def run(self, callers):
        """Each caller is a start time, a method, and the time until which it makes further calls."""
        nodes = Nodes("http://a:1", None, None, None)
        queue = sorted((START_S + at, index, self.call(nodes, *rest)) for index, (at, *rest) in enumerate(callers))
        jitter = SimpleNamespace(urandom=random.Random(0).randbytes)
        with patch.object(hedging, "clock", lambda: self.now), patch.object(retry_loop, "os", jitter):
            while queue:
                self.now, index, caller = heapq.heappop(queue)
                if (delay_s := next(caller, None)) is not None:
                    heapq.heappush(queue, (self.now + delay_s, index, caller))
        return self

    def call(self, nodes, method, until):
        while True:
            nodes.sequence_numbers.abandoned.clear()  # settling them runs on the real clock
            call = Call(Request(method, "/v1/kv/a"), bool, timeout=self.timeout_s, is_sequenced=method == "PUT")
            steps = attempts(nodes, call, 0.0, lambda: self.now)
            try:
                result = None
                while True:
                    step = steps.throw(result) if isinstance(result, OSError) else steps.send(result)
                    if isinstance(step, Pause):
                        result = yield step.seconds
                    else:
                        result = yield from self.exchange(method, *step[1:])
            except RequestError:
                self.failures += 1
            except StopIteration:
                pass
            if self.now - START_S >= until:
                return

    def exchange(self, method, data, timeout_s, rivals):
        self.requests += 1
        sent = self.now
        due = sent + self.latency(sent - START_S, method)
        connection = SimpleNamespace(
            route=NO_ROUTE, close=bool, poll=lambda: answer(204) if self.now >= due else None
        )
        while (left_s := sent + timeout_s - self.now) > 0:
            if response := (rivals.overdue and rivals.overdue.poll()) or connection.poll():
                return response
            if self.now - sent >= rivals.silence_s and rivals.may_repeat(len(data), timeout_s, left_s):
                return hedging.Silent(connection)
            yield hedging.POLL_INTERVAL_S
        return TimeoutError("timed out")


def latency_in_outage(outage_s, time, _method):
    return math.inf if time < outage_s else QUICK_S


def at_rate(rate, method, duration_s):
    return [(number / rate, method, 0) for number in range(int(rate * duration_s))]


@pytest.mark.parametrize("timeout_s", [3, *(pytest.param(each, marks=pytest.mark.long) for each in (2, 6))])
@pytest.mark.parametrize("method", ["PUT", pytest.param("GET", marks=pytest.mark.long)])
@pytest.mark.parametrize("threads", [0, 1, 12], ids=["five-a-second", "one-thread", "twelve-threads"])
def test_exhausted_hedging_budget_does_not_prevent_failover(threads, method, timeout_s):
    """For outages of many lengths, no more calls fail than with unlimited repeats in a slightly longer outage."""
    excess = {}
    for outage_s in (timeout_s * tenths / 10 for tenths in (*range(3, 45, 2), 153)):
        end_s = outage_s + timeout_s
        callers = [(0, method, end_s)] * threads or at_rate(5, method, end_s)
        limited = Simulation(partial(latency_in_outage, outage_s), timeout_s).run(callers)
        with patch.object(hedging, "TOKENS_MAX", 1e9):
            unlimited = Simulation(partial(latency_in_outage, outage_s + RECOVERY_S), timeout_s).run(callers)
        if limited.failures > unlimited.failures:
            excess[outage_s] = limited.failures, unlimited.failures
    assert excess == {}


@pytest.mark.parametrize(("write_s", "reads_per_s"), [(8, 0), (20, 0), (8, 5), (20, 0.5), (math.inf, 5)])
def test_overload_causes_no_extra_hedged_requests(write_s, reads_per_s):
    """Slow writes cause as many requests as with the plain token bucket, even beside quick reads."""
    callers = at_rate(2, "PUT", 40) + at_rate(reads_per_s, "GET", 70)

    def count_requests():
        return Simulation(lambda _time, method: write_s if method == "PUT" else QUICK_S, 30).run(callers).requests

    never = property(lambda _budget: 0.0, lambda _budget, _time: None)
    with patch.object(hedging.RepeatBudget, "trial_at", never, create=True):
        plain = count_requests()
    assert count_requests() == plain
