"""Counts requests in every worker, and lets any worker show the counts of all.

The counters are in shared memory that gunicorn's master creates before it forks, one array of numbers per worker.
When a worker is replaced, its successor takes over the array, so the counters continue. prometheus-client's own
multi-process files take thirty times as long; here it only formats the sums.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, Final

from raftkv_server.frontend.shared_metrics import SharedRows

__all__ = ["BUCKETS_S", "Counters", "WorkerMetrics", "exposition"]

BUCKETS_S: Final = (0.0005, 0.001, 0.002, 0.004, 0.008, 0.016, 0.032, 0.064, 0.128, 0.256, 0.512, 1.0, 2.5, 5.0, 10.0)

_CLASSES: Final = 6
"""Counters of responses by status class, 1xx to 5xx; index 0 is for any other status."""
_PER_ROUTE: Final = _CLASSES + len(BUCKETS_S) + 2
"""After them: the histogram's buckets, one for larger values, and the sum in microseconds."""
_FIXED: Final = 2
_CONNECTIONS, _REFUSED = range(_FIXED)


class Counters:
    """The counters in shared memory. The master creates them, and workers inherit them."""

    def __init__(self, routes: Sequence[str], workers: int) -> None:
        """`routes`: names of the routes to count; number 0 is for requests without a route."""
        self.routes = tuple(routes)
        size = _FIXED + len(self.routes) * _PER_ROUTE
        # The age of the worker that owns each array. A worker that is being replaced still owns its array.
        self._owners: list[int | None] = [None] * (2 * workers)
        self._rows = SharedRows(size, len(self._owners))

    def acquire(self, worker: int) -> int:
        """Assign an array to a new worker and return its number. Called in the master before it forks."""
        try:
            slot = self._owners.index(None)
        except ValueError:  # a signal to gunicorn added more workers than planned: they share arrays
            return worker % len(self._owners)
        self._owners[slot] = worker
        return slot

    def release(self, slot: int) -> None:
        """Free the array of a worker that has ended. Called in the master."""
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
        at = _FIXED + route * _PER_ROUTE
        numbers[at + status // 100] += 1
        at += _CLASSES
        numbers[at + bisect_left(BUCKETS_S, seconds)] += 1
        numbers[at + len(BUCKETS_S) + 1] += int(seconds * 1e6)

    def set_connections(self, count: int) -> None:
        """Set the number of open connections."""
        self._numbers[_CONNECTIONS] = count

    def count_refused(self) -> None:
        """Count a connection that was refused because there were too many."""
        self._numbers[_REFUSED] += 1


class _Collector:
    """Passes the counters and the node's status to prometheus-client."""

    def __init__(self, counters: Counters, status: Mapping[str, Any] | None) -> None:
        self._counters = counters
        self._status = status

    def collect(self) -> Iterable[Any]:
        yield from self._requests()
        yield from _node(self._status)

    def _requests(self) -> Iterator[Any]:
        from prometheus_client.metrics_core import (  # noqa: PLC0415 - most workers never show metrics
            CounterMetricFamily,
            GaugeMetricFamily,
            HistogramMetricFamily,
        )

        totals = self._counters.totals()
        yield GaugeMetricFamily("raftkv_http_connections", "Open connections", totals[_CONNECTIONS])
        yield CounterMetricFamily(
            "raftkv_http_connections_refused", "Connections beyond connections_max", totals[_REFUSED]
        )
        responses = CounterMetricFamily(
            "raftkv_http_responses", "Responses by route and status class", labels=["route", "status"]
        )
        seconds = HistogramMetricFamily(
            "raftkv_http_request_seconds", "From the request's last byte to the response", labels=["route"]
        )
        for number, route in enumerate(self._counters.routes):
            start = _FIXED + number * _PER_ROUTE
            for status_class, count in enumerate(totals[start : start + _CLASSES]):
                if count:
                    responses.add_metric([route, f"{status_class}xx"], count)
            counts = totals[start + _CLASSES : start + _PER_ROUTE]
            if any(counts):
                seconds.add_metric([route], _cumulative(counts[:-1]), counts[-1] / 1e6)
        yield responses
        yield seconds


def _cumulative(counts: Sequence[int]) -> list[tuple[str, float]]:
    result = []
    total = 0
    for bound, count in zip([*map(str, BUCKETS_S), "+Inf"], counts, strict=True):
        total += count
        result.append((bound, float(total)))
    return result


def _node(status: Mapping[str, Any] | None) -> Iterator[Any]:
    """Yield every number in the node's status as a metric, and texts as labels of `raftkv_node_info`."""
    from prometheus_client.metrics_core import (  # noqa: PLC0415
        CounterMetricFamily,
        GaugeMetricFamily,
        InfoMetricFamily,
    )

    yield GaugeMetricFamily("raftkv_node_up", "Whether the node process answers", float(status is not None))
    if status is None:
        return
    texts = {
        name: value
        for name, value in status.items()
        if isinstance(value, str) and name in ("node_id", "cluster_id", "storage", "consensus", "version")
    }
    yield InfoMetricFamily("raftkv_node", "Text fields of the node's status", value=texts)
    roles = GaugeMetricFamily("raftkv_node_role", "1 for the role that the node has", labels=["role"])
    roles.add_metric([str(status.get("role"))], 1)
    yield roles
    yield from _members(status.get("members", ()))
    for path, number in _numbers(status):
        kind = (
            CounterMetricFamily if path.endswith("_total") else GaugeMetricFamily
        )  # Prometheus expects this suffix on counters
        yield kind(f"raftkv_node_{path}", f"{path} of /v1/status", number)


def _members(members: Sequence[Mapping[str, Any]]) -> Iterator[Any]:
    """Yield metrics on the members as this node sees them, without unknown values."""
    from prometheus_client.metrics_core import GaugeMetricFamily  # noqa: PLC0415

    for name, field, help_text in (
        ("raftkv_node_member_lag", "lag", "Log entries that a member lacks; known only on the leader"),
        ("raftkv_node_member_reachable", "reachable", "Whether this node can reach the member"),
    ):
        family = GaugeMetricFamily(name, help_text, labels=["member"])
        for member in members:
            if member.get(field) is not None:
                family.add_metric([str(member["node_id"])], float(member[field]))
        if family.samples:
            yield family


def _numbers(value: Mapping[str, Any], prefix: str = "") -> Iterator[tuple[str, float]]:
    for name, entry in value.items():
        path = f"{prefix}{_word(str(name))}"
        if isinstance(entry, bool | int | float):
            yield path, float(entry)
        elif isinstance(entry, Mapping):
            yield from _numbers(entry, f"{path}_")


def _word(name: str) -> str:
    return "".join(letter if letter.isascii() and letter.isalnum() else "_" for letter in name)


def exposition(counters: Counters, status: Mapping[str, Any] | None, accept: str) -> tuple[str, bytes]:
    """Return the content type and the body, in the format that `accept` prefers. `status`: None if the node is
    down."""
    from prometheus_client import CollectorRegistry  # noqa: PLC0415
    from prometheus_client.exposition import choose_encoder  # noqa: PLC0415

    registry = CollectorRegistry(auto_describe=False)
    registry.register(_Collector(counters, status))
    try:
        encode, content_type = choose_encoder(accept)
    except (TypeError, ValueError):  # the header has a version that is not a number
        encode, content_type = choose_encoder("")
    return content_type, encode(registry)
