"""HTTP request metrics, which each worker records and any worker can export in total.

The counters are in shared memory that gunicorn's master creates before it forks, one array of numbers per worker.
When a worker is replaced, its successor takes over the array, so the counters continue. prometheus-client's own
multi-process files take thirty times as long; here it only formats the sums.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final

from raftkv_server.frontend.prometheus import encode_metrics, node_metrics
from raftkv_server.frontend.shared_metrics import SharedRows, report_refused
from raftkv_transport_http_falcon.accept_weights import weigh

__all__ = ["BUCKETS_S", "Counters", "WorkerMetrics", "exposition"]

BUCKETS_S: Final = (0.0005, 0.001, 0.002, 0.004, 0.008, 0.016, 0.032, 0.064, 0.128, 0.256, 0.512, 1.0, 2.5, 5.0, 10.0)

_STATUS_CLASSES: Final = 6
"""Counters of responses by status class, 1xx to 5xx; index 0 is for any other status."""
_COUNTERS_PER_ROUTE: Final = _STATUS_CLASSES + len(BUCKETS_S) + 2
"""Counters per route: status classes, histogram buckets, an overflow bucket, and the latency sum in microseconds."""
_WORKER_COUNTERS: Final = 5
_CONNECTIONS, _REFUSED, _HTTP_HANDSHAKES, _MANAGEMENT_HANDSHAKES, _SERVER_ERRORS = range(_WORKER_COUNTERS)


class Counters:
    """The counters in shared memory. The master creates them, and workers inherit them."""

    def __init__(self, routes: Sequence[str], workers: int) -> None:
        """Allocate request counters for each worker and each of `routes`. Index 0 counts unrouted requests."""
        self.routes = tuple(routes)
        size = _WORKER_COUNTERS + len(self.routes) * _COUNTERS_PER_ROUTE
        # The owner of each array, as gunicorn's serial number `worker.age`. A worker that is being replaced still
        # owns its array.
        self._owners: list[int | None] = [None] * (2 * workers)
        self._rows = SharedRows(size, len(self._owners))

    def acquire(self, worker: int) -> int:
        """Assign a counter array to a new worker and return its number. Called in the master before it forks."""
        try:
            slot = self._owners.index(None)
        except ValueError:
            # A signal to gunicorn has added more workers than planned, so some of them share an array.
            return worker % len(self._owners)
        self._owners[slot] = worker
        return slot

    def release(self, slot: int) -> None:
        """Free the counter array of a worker that has exited. Called in gunicorn's master."""
        self._owners[slot] = None
        self._rows.of(slot)[_CONNECTIONS] = 0

    def of(self, slot: int) -> WorkerMetrics:
        return WorkerMetrics(self._rows.of(slot))

    def totals(self) -> list[int]:
        return self._rows.totals()


class WorkerMetrics:
    """The counters of one worker."""

    __slots__ = ("_numbers",)

    def __init__(self, numbers: memoryview[int]) -> None:
        self._numbers = numbers

    def observe(self, route: int, status: int, seconds: float) -> None:
        """Count a response. `route`: its number in `Counters.routes`."""
        numbers = self._numbers
        at = _WORKER_COUNTERS + route * _COUNTERS_PER_ROUTE
        numbers[at + status // 100] += 1
        at += _STATUS_CLASSES
        numbers[at + bisect_left(BUCKETS_S, seconds)] += 1
        # The duration can be negative under a test's frozen clock.
        numbers[at + len(BUCKETS_S) + 1] += int(seconds * 1e6) if seconds > 0 else 0

    def set_connections(self, count: int) -> None:
        """Set the number of open connections."""
        self._numbers[_CONNECTIONS] = count

    def count_refused(self) -> None:
        """Count a connection that was refused because there were too many."""
        self._numbers[_REFUSED] += 1
        report_refused()

    def count_refused_handshake(self, *, is_management: bool) -> None:
        """Count a failed TLS handshake at the management listener, or at that for clients."""
        self._numbers[_MANAGEMENT_HANDSHAKES if is_management else _HTTP_HANDSHAKES] += 1

    def count_server_error(self) -> None:
        """Count a request that failed on the server's side."""
        self._numbers[_SERVER_ERRORS] += 1


def _http_metrics(counters: Counters) -> Iterator[Any]:
    """Yield the metric families of connections and requests, summed over all workers."""
    # The import is local, because most workers never export metrics.
    from prometheus_client.metrics_core import CounterMetricFamily, GaugeMetricFamily  # noqa: PLC0415

    totals = counters.totals()
    yield GaugeMetricFamily("raftkv_http_connections", "Open connections", totals[_CONNECTIONS])
    yield CounterMetricFamily(
        "raftkv_http_connections_refused", "Connections beyond connections_max", totals[_REFUSED]
    )

    handshakes = CounterMetricFamily("raftkv_http_handshakes_refused", "Failed TLS handshakes", labels=["listener"])
    handshakes.add_metric(["http"], totals[_HTTP_HANDSHAKES])
    handshakes.add_metric(["management"], totals[_MANAGEMENT_HANDSHAKES])
    yield handshakes
    yield CounterMetricFamily("raftkv_http_server_errors", "Failures on the server's side", totals[_SERVER_ERRORS])
    yield from _route_metrics(counters.routes, totals)


def _route_metrics(routes: Sequence[str], totals: Sequence[int]) -> Iterator[Any]:
    """Yield the response counts and the latency histogram of each route that has served a request.

    In `totals`, each route has one block of counters: status classes, latency buckets, and the sum of latencies.
    """
    from prometheus_client.metrics_core import CounterMetricFamily, HistogramMetricFamily  # noqa: PLC0415

    responses = CounterMetricFamily(
        "raftkv_http_responses", "Responses by route and status class", labels=["route", "status"]
    )
    seconds = HistogramMetricFamily(
        "raftkv_http_request_seconds", "From the request's last byte to the response", labels=["route"]
    )
    for route_index, route in enumerate(routes):
        block_start = _WORKER_COUNTERS + route_index * _COUNTERS_PER_ROUTE
        block = totals[block_start : block_start + _COUNTERS_PER_ROUTE]
        for status_class, count in enumerate(block[:_STATUS_CLASSES]):
            if count:
                responses.add_metric([route, f"{status_class}xx"], count)
        *bucket_counts, latency_sum_us = block[_STATUS_CLASSES:]
        if any(bucket_counts) or latency_sum_us:
            seconds.add_metric([route], _cumulative(bucket_counts), latency_sum_us / 1e6)

    yield responses
    yield seconds


def _cumulative(counts: Sequence[int]) -> list[tuple[str, float]]:
    result = []
    total = 0
    for bound, count in zip([*map(str, BUCKETS_S), "+Inf"], counts, strict=True):
        total += count
        result.append((bound, float(total)))
    return result


def exposition(
    counters: Counters, status: Mapping[str, Any] | None, accept: str, further: Sequence[Any] = ()
) -> tuple[str, bytes]:
    """Render the Prometheus metrics as (content type, body), in the format that `accept` prefers.

    `status`: None if the node is down. `further`: more families of metrics.
    """
    openmetrics_weight, text_weight = weigh(accept, "application/openmetrics-text", "text/plain")
    if openmetrics_weight == 0 or openmetrics_weight < text_weight:
        # prometheus-client ignores weights, and would choose OpenMetrics wherever the header lists it.
        accept = ",".join(entry for entry in accept.split(",") if "openmetrics" not in entry)
    return encode_metrics([*_http_metrics(counters), *node_metrics(status), *further], accept)
