"""The monitoring endpoints: `/version`, `/health`, `/livez`, `/readyz` and `/metrics`."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final
from urllib.parse import parse_qs

from raftkv_core.errors import RequestError
from raftkv_server.auth import Authenticator
from raftkv_server.frontend.prometheus import encode_metrics, node_metrics, quota_metrics
from raftkv_server.frontend.shared_metrics import SharedMetrics
from raftkv_transport_etcd.calls.gateway import Gateway, answer_document
from raftkv_transport_etcd.calls.memory_metric import resident_bytes
from raftkv_transport_etcd.calls.rpc_dispatch import BaseRoute
from raftkv_transport_etcd.connections.exchange import Exchange, Route
from raftkv_transport_etcd.connections.headers import Fields
from raftkv_transport_etcd.error_mapping import GrpcStatus
from raftkv_transport_etcd.grpc_metrics import CALL_COUNTERS, GRPC_COUNTS, RECEIVED_BYTES, SENT_BYTES
from raftkv_transport_etcd.services.cluster_and_maintenance import CLUSTER_VERSION, VERSION, quota_of
from raftkv_transport_etcd.services.health import LIVE_CHECKS, READY_CHECKS, Health
from raftkv_transport_etcd.services.response_header import Node

__all__ = ["monitoring_routes"]

_TEXT: Final = "text/plain; charset=utf-8"
_CODES: Final = {0: "OK", 1: "Canceled"} | {int(each): each.name.title().replace("_", "") for each in GrpcStatus}
_HISTOGRAMS: Final = {
    "peer_round_trips": "etcd_network_peer_round_trip_time_seconds",
    "log_syncs": "etcd_disk_wal_fsync_duration_seconds",
    "commits": "etcd_disk_backend_commit_duration_seconds",
}


def monitoring_routes(node: Node, authenticator: Authenticator) -> dict[str, Route]:
    """Return the monitoring routes by path. As in etcd, the probes need no token."""
    health = Health(node)
    page = partial(_Page, authenticator)
    routes: dict[str, Route] = {
        "/version": page(_version),
        "/health": page(partial(_health, health)),
        "/metrics": _Metrics(Gateway(), authenticator),
    }
    for path, checks in ("/livez", LIVE_CHECKS), ("/readyz", READY_CHECKS):
        failure_of = partial(health.failure_of, is_liveness=checks is LIVE_CHECKS)
        routes[path] = page(partial(_probe, failure_of, checks))
        routes |= {f"{path}/{check}": page(partial(_probe, failure_of, [check])) for check in checks}
    return routes


class _Page(BaseRoute):
    def __init__(self, authenticator: Authenticator, answer: Callable[[Exchange], Awaitable[None]]) -> None:
        super().__init__(Gateway(), authenticator)
        self._answer = answer

    async def run(self, exchange: Exchange) -> None:
        try:
            await self._answer(exchange)
        except Exception as error:  # noqa: BLE001 - the client gets an error, and a bug is logged
            self.refuse(exchange, error)


async def _version(exchange: Exchange) -> None:
    answer_document(
        exchange, 200, {"etcdserver": VERSION, "etcdcluster": CLUSTER_VERSION, "storage": CLUSTER_VERSION}
    )


async def _health(health: Health, exchange: Exchange) -> None:
    is_local = _query_of(exchange).get("serializable") == ["true"]
    reason = await health.failure_of("serializable_read" if is_local else "linearizable_read")
    if reason:
        answer_document(exchange, 503, {"health": "false", "reason": reason})
    else:
        answer_document(exchange, 200, {"health": "true"})


async def _probe(failure_of: Callable[[str], Awaitable[str]], checks: Sequence[str], exchange: Exchange) -> None:
    """Serve `/livez` or `/readyz`: run the checks that the query does not exclude, and report them as etcd does."""
    query = _query_of(exchange)
    failures = {check: await failure_of(check) for check in checks if check not in query.get("exclude", ())}
    lines = "".join(f"[-]{check} failed: {why}\n" if why else f"[+]{check} ok\n" for check, why in failures.items())
    if any(failures.values()):
        _answer(exchange, 503, _TEXT, lines.encode())
    else:
        _answer(exchange, 200, _TEXT, f"{lines if 'verbose' in query else ''}ok\n".encode())


class _Metrics(BaseRoute):
    async def run(self, exchange: Exchange) -> None:
        """Serve `/metrics`: RaftKV's metrics, and those that etcd's dashboards expect."""
        try:
            store = await self.authenticate(exchange)
            store.require("metrics")
            try:
                status = await store.status()
            except RequestError:
                # The scrape must still succeed. The metric `raftkv_node_up` reports that the node did not respond.
                status = None

            families = list(node_metrics(status))
            if status:
                families += _etcd_metrics(status)
            families += _grpc_call_metrics(exchange.worker.metrics)
            if status:
                # Quotas are read from the node, so they are skipped too if it does not respond.
                families += await quota_metrics(store)
            _answer(exchange, 200, *encode_metrics(families))
        except Exception as error:  # noqa: BLE001 - the client gets an error, and a bug is logged
            self.refuse(exchange, error)


def _etcd_metrics(status: Mapping[str, Any]) -> Iterator[Any]:
    """Yield, from a node's `status`, those Prometheus metrics of etcd that have the same meaning in RaftKV."""
    from prometheus_client.metrics_core import (  # noqa: PLC0415 - most workers never serve metrics
        CounterMetricFamily,
        GaugeMetricFamily,
        HistogramMetricFamily,
    )

    for name, help_text, value in _plain_gauges(status):
        yield GaugeMetricFamily(f"etcd_{name}", help_text, value)

    version = GaugeMetricFamily("etcd_server_version", "The version reported to clients", labels=["server_version"])
    version.add_metric([VERSION], 1)
    yield version
    # The node's process may have exited since it reported its status.
    with suppress(OSError):
        memory_bytes = resident_bytes(status["pid"])
        yield GaugeMetricFamily("process_resident_memory_bytes", "Memory of all processes of the node", memory_bytes)

    consensus = status["figures"].get("consensus", {})
    for name in "peer_sent_bytes", "peer_received_bytes":
        # Not every consensus engine counts its traffic.
        if name in consensus:
            yield CounterMetricFamily(f"etcd_network_{name}", "Traffic with all peers together", consensus[name])

    for histogram in status["durations"]:
        name = _HISTOGRAMS[histogram["of"]]
        help_text = "Each counts at the average of its second"
        yield HistogramMetricFamily(name, help_text, histogram["buckets"], histogram["sum_s"])


def _plain_gauges(status: Mapping[str, Any]) -> tuple[tuple[str, str, float], ...]:
    """Return the name, help text and value of each of etcd's gauges that comes straight from a node's `status`."""
    proposer = status["figures"].get("proposer", {})
    failed_count = proposer.get("refused", 0) + proposer.get("unknown", 0)
    return (
        ("server_has_leader", "Whether this node knows a leader", bool(status["leader"])),
        ("server_is_leader", "Whether this node leads", status["role"] == "leader"),
        ("server_is_learner", "Whether this node is a learner", status["role"] in ("learner", "observer")),
        ("server_proposals_committed_total", "Index of the last committed entry", status["commit_index"]),
        ("server_proposals_applied_total", "Index of the last applied entry", status["applied_index"]),
        (
            "server_proposals_failed_total",
            "Commands that were refused at once, or whose outcome is unknown",
            failed_count,
        ),
        ("server_proposals_pending", "Commands under way", proposer.get("waiting", 0)),
        ("server_leader_changes_seen_total", "Leaders that this node has seen", status["leader_changes"]),
        ("server_quota_backend_bytes", "Used and free space of the store", quota_of(status)),
        ("mvcc_db_total_size_in_bytes", "Size of the store's file", status["space"]["file_bytes"]),
        ("mvcc_db_total_size_in_use_in_bytes", "Used space of the store", status["space"]["used_bytes"]),
        ("debugging_mvcc_current_revision", "The newest revision", status["revision"]),
        ("debugging_mvcc_compact_revision", "The compacted revision", status["compacted_revision"]),
    )


def _grpc_call_metrics(metrics: SharedMetrics) -> Iterator[Any]:
    """Yield the metrics of gRPC calls and traffic, under the names that etcd uses."""
    from prometheus_client.metrics_core import CounterMetricFamily  # noqa: PLC0415 - most workers never show metrics

    totals = [metrics.total(name) for name in GRPC_COUNTS]
    names = ["grpc_type", "grpc_service"]
    started = CounterMetricFamily("grpc_server_started", "Calls that have started", labels=names)
    handled = CounterMetricFamily("grpc_server_handled", "Completed calls", labels=[*names, "grpc_code"])
    for labels, counters in CALL_COUNTERS.items():
        for status, code in _CODES.items():
            handled.add_metric([*labels, code], totals[counters.handled[status]])
        started.add_metric(labels, totals[counters.started])

    yield started
    yield handled
    for direction, counter in ("received", RECEIVED_BYTES), ("sent", SENT_BYTES):
        name = f"etcd_network_client_grpc_{direction}_bytes"
        yield CounterMetricFamily(name, f"Bytes of gRPC messages {direction}", totals[counter])


def _query_of(exchange: Exchange) -> dict[str, list[str]]:
    return parse_qs(exchange.head.query.decode("latin-1"), keep_blank_values=True)


def _answer(exchange: Exchange, status: int, content_type: str, body: bytes) -> None:
    fields = Fields(status, (b"content-type", content_type.encode()), (b"x-content-type-options", b"nosniff"))
    exchange.answer(fields, b"" if exchange.head.method == b"HEAD" else body)
