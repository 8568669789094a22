"""Counters with limits."""

from __future__ import annotations

import asyncio
import json
import pickle
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from multiprocessing import get_context
from urllib.request import urlopen

import pytest

from raftkv_client import AsyncClient, Client, Conflict, InvalidRequest, LimitExceeded
from raftkv_client.steps.operations import Operations
from raftkv_client.transactions import compare
from raftkv_testing.deployment import DEADLINE_S, wait_for


def test_add_stops_at_its_limits(db):
    """A refusal has the current value, and changes nothing. A missing key counts as 0."""
    with pytest.raises(LimitExceeded) as refused:
        db.add("stock", -1, at_least=0)
    assert (refused.value.value, db.get("stock")) == (0, None)
    assert [db.add("stock", 50, at_most=100) for _ in range(2)] == [50, 100]
    with pytest.raises(LimitExceeded, match="above 100") as refused:
        db.add("stock", at_most=100)
    copy = pickle.loads(pickle.dumps(refused.value))
    assert (copy.value, copy.outcome, db.get("stock").version) == (100, "not_applied", 2)
    assert db.add("stock", -100, at_least=0, at_most=100) == 0


def test_limited_add_keeps_the_lease_and_refuses_text(db):
    db.put("calls", "1", ttl=600)
    lease = db.get("calls").lease
    assert (db.add("calls", at_most=5), db.get("calls").lease) == (2, lease)
    db.put("calls", "many")
    with pytest.raises(Conflict, match="not a decimal integer"):
        db.add("calls", at_most=5)


@pytest.mark.parametrize("exists", [False, True])
def test_limit_holds_if_another_caller_adds_after_the_read(db, store_url, monkeypatch, exists):
    """The call tries again, and then finds the counter at its limit."""
    if exists:
        db.put("slots", "0")
    send = Operations.txn

    def let_another_caller_go_first(self, *parts, **options):
        monkeypatch.setattr(Operations, "txn", send)
        with Client(store_url) as other:
            other.add("slots")
        return send(self, *parts, **options)

    monkeypatch.setattr(Operations, "txn", let_another_caller_go_first)
    with pytest.raises(LimitExceeded):
        db.add("slots", at_most=1)
    assert db.get("slots").text == "1"


def test_async_add_is_exact_in_a_namespace(db, store_url):
    async def main():
        async with AsyncClient(store_url, namespace="a", timeout=DEADLINE_S) as tenant:
            return await asyncio.gather(*(tenant.add("n", at_most=3) for _ in range(6)), return_exceptions=True)

    results = asyncio.run(main())
    assert sorted(each for each in results if not isinstance(each, LimitExceeded)) == [1, 2, 3]
    assert db.get("a/n").text == "3"


def test_number_in_a_condition_on_a_value_names_the_limit_of_add():
    with pytest.raises(InvalidRequest, match="at_most"):
        compare("used", "value", "<", 100)


def take_slots(url, calls):
    """Call `add` from 16 threads, and return the sums of the calls that succeeded."""

    def take(_number):
        try:
            return db.add("slots", at_most=100)
        except LimitExceeded:
            return None

    with Client(url, timeout=DEADLINE_S) as db, ThreadPoolExecutor(16) as threads:
        return [total for total in threads.map(take, range(calls)) if total]


@pytest.mark.long
def test_exactly_100_of_1000_calls_succeed_across_a_kill_of_the_leader(raftkv_cluster):
    """64 callers in four processes take part, and none gets another error."""
    db = raftkv_cluster.client
    with urlopen(f"{raftkv_cluster.nodes[0].url}/v1/status") as response:
        leader_id = json.load(response)["leader"]
    [leader] = (node for node in raftkv_cluster.nodes if node.name == leader_id)
    with ProcessPoolExecutor(4, get_context("spawn")) as processes:
        results = processes.map(take_slots, 4 * [raftkv_cluster.url], 4 * [250])
        wait_for(lambda: db.get("slots"), "the first call", interval_s=0.001)
        leader.kill()
        assert sorted(total for totals in results for total in totals) == [*range(1, 101)]
    assert db.get("slots").text == "100"
