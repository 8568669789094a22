"""A write that every node refuses ends as not applied, although nodes refuse only at the request's deadline."""

from __future__ import annotations

import re

import pytest

from raftkv_client import Client, Unavailable
from raftkv_client.connections import retry_loop as rules
from raftkv_client.connections.http_codec import Request
from raftkv_client.connections.nodes import Nodes
from raftkv_client.connections.retry_loop import Call, Pause, attempts
from raftkv_client.connections.server_deadlines import NODE_TIMEOUT_S, with_deadline
from raftkv_client.transactions import put
from raftkv_core.config import LimitSettings
from tests.client.answers import NO_LEADER


def write_without_leader(urls: str, target: str, timeout: float) -> None:
    now = 0.0
    call = Call(Request("POST", target), bool, timeout=timeout)
    steps = attempts(Nodes(urls, None, None, None), call, 0.0, lambda: now)
    step = next(steps)
    while now <= timeout:
        if isinstance(step, Pause):
            now += step.seconds
            step = next(steps)
            continue
        asked = re.search(rb"timeout_s=([\d.]+)", step[1])
        answer_s = (float(asked[1]) if asked else LimitSettings().request_timeout_s) + 0.02
        now += min(answer_s, step[2])
        step = steps.send(NO_LEADER) if answer_s < step[2] else steps.throw(TimeoutError())


@pytest.mark.parametrize("urls", ["a:1", "a:1,b:1,c:1"])
@pytest.mark.parametrize(("target", "timeouts"), [("/v1/txn", (0.2, 1, 3, 5, 10, 30)), ("/v1/locks/a", (10, 17, 30))])
def test_write_refused_until_its_deadline_raises_unavailable(urls, target, timeouts):
    """The client hears the refusal of each attempt, the last one included."""
    assert LimitSettings().request_timeout_s == NODE_TIMEOUT_S
    for timeout in timeouts:
        with pytest.raises(Unavailable):
            write_without_leader(urls, target, timeout)


def test_deadline_is_sent_only_to_routes_that_accept_it(served, store_url, monkeypatch):
    """Writes carry `timeout_s`, except those to the routes of locks, which would refuse the parameter."""
    monkeypatch.setattr(rules, "REFUSAL_S", 100)
    targets = []

    def record_target(request, timeout_s):
        sent = with_deadline(request, timeout_s)
        targets.append(sent.target)
        return sent

    monkeypatch.setattr(rules, "with_deadline", record_target)
    with Client(store_url, timeout=60) as db, db.lock("a", ttl=600), db.lease(600) as lease:
        revision = db.put("k/a", "1")
        db.add("k/a")
        db.txn(then=[put("k/b", "1")])
        db.revert(db.plan_revert("k/", revision))
        db.set_quota("k/", keys_max=5)
        assert all([db.remove_quota("k/"), db.keep_alive(lease), db.delete("k/a")])
    with_timeout = {re.split("[/?]", target)[2] for target in targets if "timeout_s=" in target}
    assert with_timeout == {"kv", "counters", "txn", "revert", "leases", "quotas"}
