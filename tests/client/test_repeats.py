"""Which silent requests a client with one address repeats, and how many."""

from __future__ import annotations

import pytest

from raftkv_client.connections import hedging
from raftkv_client.connections.http_codec import Request
from raftkv_client.connections.retry_loop import Call


@pytest.mark.parametrize(
    ("line", "repeat"),
    [
        ("GET /v1/quotas", "overlap"),
        ("PUT /v1/quotas?prefix=a", "never"),
        ("DELETE /v1/quotas?prefix=a", "never"),
        ("PUT /v1/settings", "never"),
        ("POST /v1/import", "never"),
        ("POST /v1/leases?ttl_s=5", "overlap"),
        ("POST /v1/leases/keepalive", "always"),
        ("POST /v1/leases/1f", "always"),
        ("DELETE /v1/leases/1f", "overlap"),
        ("POST /v1/semaphores/a?ttl_s=5", "replace"),
        ("DELETE /v1/elections/a?lease=1f", "overlap"),
        ("POST /v1/compact?revision=3", "overlap"),
    ],
)
def test_only_idempotent_requests_are_hedged(line, repeat):
    """A write without an idempotency key is repeated only if its late copy can undo nothing."""
    assert Call(Request(*line.split()), bool, timeout=None).repeat == repeat


def test_hedging_budget_limits_all_requests_except_renewals(monkeypatch):
    """Tokens come back slowly with time, and quickly if repeats help."""
    budget, now = hedging.RepeatBudget(), 1_000
    monkeypatch.setattr(hedging, "clock", lambda: now)

    def count_repeats(repeat):
        return sum(budget.take(repeat, 100, 30, 24) for _ in range(40))

    assert [count_repeats(each) for each in ("never", "overlap", "replace", "always")] == [0, 8, 0, 40]
    now += 10
    assert count_repeats("overlap") == 1
    for latency_s, has_overtaken, tokens in ((8, False, 0), (8, True, 1), (0.1, True, 4)):
        budget.note_win(latency_s, has_overtaken=has_overtaken)
        assert count_repeats("overlap") == tokens


def test_large_request_is_hedged_shortly_before_its_timeout():
    """An upload to a hung member still fails over."""
    assert [hedging.RepeatBudget().take("overlap", 900_000, 30, left_s) for left_s in (7, 5)] == [False, True]


@pytest.mark.parametrize(("bytes_per_s", "repeated_at", "probes"), [(1e6, 6, [6]), (46_000, 20, [6, 9, 14])])
def test_large_request_is_hedged_only_after_its_estimated_upload_time(monkeypatch, bytes_per_s, repeated_at, probes):
    """The link is probed at growing intervals, until the request must have arrived."""
    budget, now, probed_at = hedging.RepeatBudget(), 6, []
    monkeypatch.setattr(hedging, "clock", lambda: now)

    def probe(uplink):
        probed_at.append(now)
        uplink.byte_s = 1 / bytes_per_s

    budget.uplink.probe = probe
    while not budget.take("overlap", 900_000, 30, 30 - now):
        now += 1
    assert (now, probed_at) == (repeated_at, probes)
