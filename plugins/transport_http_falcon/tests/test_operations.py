"""Status, health, metrics, version."""

from __future__ import annotations

from typing import Any

import pytest
from raftkv_transport_http_falcon.metrics import Counters

import raftkv_core
from raftkv_core.errors import Unavailable


def test_status_returns_everything_the_node_reports(served: Any) -> None:
    """The answer has everything that the node reports."""
    document = served.get("/v1/status").json()
    assert document["node_id"] == "node1"
    assert document["figures"] == {"log": {"syncs": 7}}
    served.store.error = Unavailable("the node process is away")
    problem = served.get("/v1/status").assert_problem(503, "unavailable")
    assert problem["retryable"]


def test_livez_succeeds_while_the_node_process_is_down(served: Any) -> None:
    """`/livez` stays ok while the node is away: restarting the worker would not help."""
    served.store.error = Unavailable("away")
    answer = served.get("/livez")
    assert (answer.status, answer.body) == (200, b"ok\n")


def test_readyz_and_health_succeed_on_a_ready_node(served: Any) -> None:
    """`/readyz` and `/health` succeed when the node is ready."""
    assert served.get("/readyz").body == b"ok\n"
    assert served.get("/readyz?verbose").body == b"[+]http ok\n[+]node ok\nreadyz check passed\n"
    answer = served.get("/health")
    assert (answer.status, answer.json()) == (200, {"health": "true"})


def test_read_only_node_is_ready_and_reports_the_reason(served: Any) -> None:
    """It still serves reads, so a load balancer should keep it."""
    served.store.facts["alarms"] = ["no writes are taken"]
    assert (served.get("/readyz").status, served.get("/readyz").body) == (200, b"ok, but no writes are taken\n")
    assert b"\n[!]no writes are taken\nreadyz check passed\n" in served.get("/readyz?verbose").body


@pytest.mark.parametrize("is_away", [False, True])
def test_unready_node_returns_503_with_the_reasons(served: Any, is_away: bool) -> None:
    """The answer is 503 with the reasons, from the node or because it is down."""
    if is_away:
        served.store.error = Unavailable("no quorum")
    else:
        served.store.facts.update(ready=False, reasons=["no quorum"])
    answer = served.get("/readyz")
    assert (answer.status, answer.body) == (503, b"not ready: no quorum\n")
    answer = served.get("/readyz?verbose=true")
    assert answer.body == b"[+]http ok\n[-]node not ready\n[-]no quorum\nreadyz check failed\n"
    answer = served.get("/health")
    assert (answer.status, answer.json()) == (503, {"health": "false", "reason": "no quorum"})


def test_version_returns_release_and_api_version(served: Any) -> None:
    """The answer has the versions of raftkv and the API."""
    assert served.get("/version").json() == {"version": raftkv_core.__version__, "api": "v1"}


class TestMetrics:
    """Numbers for Prometheus."""

    def test_metrics_cover_requests_connections_and_the_node(self, served: Any) -> None:
        """There are responses by route and class, latencies, connections, and the node's figures."""
        for _ in range(3):
            served.request("PUT", "/v1/kv/a", b"1")
        served.get("/v1/kv/b")
        served.raw(b"NONSENSE\r\n\r\n")
        answer = served.get("/metrics")
        text = answer.body.decode()
        assert answer.headers["content-type"].startswith("text/plain; version=")
        assert 'raftkv_http_responses_total{route="http:/v1/kv/{key}",status="2xx"} 3.0' in text
        assert 'raftkv_http_responses_total{route="http:/v1/kv/{key}",status="4xx"} 1.0' in text
        assert 'raftkv_http_responses_total{route="none",status="4xx"} 1.0' in text
        assert 'raftkv_http_request_seconds_count{route="http:/v1/kv/{key}"} 4.0' in text
        assert 'raftkv_http_request_seconds_bucket{le="+Inf",route="http:/v1/kv/{key}"} 4.0' in text
        assert "raftkv_node_up 1.0" in text
        assert "raftkv_node_revision 3.0" in text
        assert "raftkv_node_figures_log_syncs 7.0" in text
        assert "raftkv_node_ready 1.0" in text
        assert 'raftkv_node_role{role="leader"} 1.0' in text
        assert f'raftkv_node_info{{cluster_id="{b"c".hex() * 16}",consensus="solo"' in text

    def test_worker_metrics_are_served_while_the_node_is_down(self, served: Any) -> None:
        """The worker's own metrics are available while the node is down."""
        served.store.error = Unavailable("away")
        text = served.get("/metrics").body.decode()
        assert "raftkv_node_up 0.0" in text
        assert "raftkv_http_connections" in text

    @pytest.mark.parametrize("version", ["x", "1.x.0", "", ".", "1.0.\xff", "9" * 400])
    def test_metrics_endpoint_ignores_an_invalid_version_in_the_accept_header(
        self, served: Any, version: str
    ) -> None:
        """An invalid version in Accept is ignored."""
        answer = served.get("/metrics", Accept=f"application/openmetrics-text; version={version}")
        assert answer.status == 200
        assert b"raftkv_http_connections" in answer.body

    def test_accept_header_selects_openmetrics(self, served: Any) -> None:
        """Accept selects this format."""
        answer = served.get("/metrics", Accept="application/openmetrics-text; version=1.0.0")
        assert answer.headers["content-type"].startswith("application/openmetrics-text")
        assert answer.body.endswith(b"# EOF\n")


class TestCounters:
    """Counters cover all workers, including those that have ended."""

    def test_metric_totals_are_the_sum_of_all_workers_counters(self) -> None:
        """Each worker has its own counters, and the totals add them up."""
        counters = Counters(["none", "a"], 2)
        one, other = counters.of(counters.acquire(1)), counters.of(counters.acquire(2))
        one.observe(1, 200, 0.003)
        other.observe(1, 200, 20.0)
        other.observe(0, 404, 0.0)
        one.set_connections(5)
        other.set_connections(6)
        totals = counters.totals()
        assert sum(totals[:2]) == 11
        assert sum(totals) == 11 + 3 + 3 + 3_000 + 20_000_000

    def test_replacement_worker_continues_the_counters(self) -> None:
        """A new worker continues the counters of the old one, but not its number of open connections."""
        counters = Counters(["none"], 1)
        slot = counters.acquire(1)
        counters.of(slot).observe(0, 200, 0.0)
        counters.of(slot).set_connections(3)
        overlapping = counters.acquire(2)
        assert overlapping != slot
        counters.release(slot)
        assert counters.acquire(3) == slot
        assert sum(counters.totals()) == 2

    def test_workers_share_metrics_slots_if_there_are_more_workers_than_slots(self) -> None:
        """Workers beyond the number of slots share an array of counters."""
        counters = Counters(["none"], 1)
        slots = [counters.acquire(age) for age in range(1, 6)]
        assert set(slots) == {0, 1}


def test_metrics_with_the_total_suffix_are_counters(served: Any) -> None:
    """Prometheus reserves this suffix for counters."""
    served.store.facts["figures"] = {"sync_s_total": 1.5, "sync_s_max": 0.5}
    text = served.get("/metrics").body.decode()
    assert "# TYPE raftkv_node_figures_sync_s_total counter\nraftkv_node_figures_sync_s_total 1.5\n" in text
    assert "# TYPE raftkv_node_figures_sync_s_max gauge\n" in text


def test_metrics_have_a_series_for_each_member(served: Any) -> None:
    """Each member with known values has a line."""
    served.store.facts["members"] = [
        {"node_id": "node1", "address": "a:1", "reachable": True, "lag": 0},
        {"node_id": "node2", "address": "b:1", "reachable": False, "lag": 17},
        {"node_id": "node3", "address": "c:1", "reachable": None, "lag": None},
    ]
    text = served.get("/metrics").body.decode()
    assert 'raftkv_node_member_lag{member="node2"} 17.0' in text
    assert 'raftkv_node_member_reachable{member="node1"} 1.0' in text
    assert 'raftkv_node_member_reachable{member="node2"} 0.0' in text
    assert 'member="node3"' not in text
