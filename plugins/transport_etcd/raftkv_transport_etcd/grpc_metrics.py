"""The gRPC counters that the workers keep in shared memory, as indexes into `GRPC_COUNTS` and `Worker.grpc_counts`.

Calls are counted by type (unary, server stream, watch and lease keep-alive), which is all that etcd's Grafana
dashboard needs.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from raftkv_server.frontend.shared_metrics import SharedMetrics

__all__ = ["CALL_COUNTERS", "GRPC_COUNTS", "RECEIVED_BYTES", "SENT_BYTES", "CallCounters"]

RECEIVED_BYTES: Final = 0
SENT_BYTES: Final = 1
_BYTE_COUNTERS: Final = 2
_STATUSES: Final = 17
_CALL_TYPES: Final = (
    ("unary", ""),
    ("server_stream", ""),
    ("bidi_stream", "etcdserverpb.Watch"),
    ("bidi_stream", "etcdserverpb.Lease"),
)
GRPC_COUNTS: Final = [f"_grpc_{index}" for index in range(_BYTE_COUNTERS + len(_CALL_TYPES) * (1 + _STATUSES))]
"""The counters' names in `SharedMetrics`."""


class CallCounters:
    """The indexes of the started and handled counters for one gRPC call type."""

    def __init__(self, type_number: int) -> None:
        self.started = _BYTE_COUNTERS + type_number * (1 + _STATUSES)
        self.handled = [self.started + 1 + status for status in range(_STATUSES)]
        """The counters of finished calls, by gRPC status code."""
        self.cancelled = self.handled[1]

    def cancel_open_calls(self, metrics: SharedMetrics) -> None:
        """Count the calls that a killed worker left open as cancelled."""
        counts = metrics.view(GRPC_COUNTS)
        metrics[GRPC_COUNTS[self.cancelled]] += counts[self.started] - sum(counts[index] for index in self.handled)


CALL_COUNTERS: Final = {labels: CallCounters(number) for number, labels in enumerate(_CALL_TYPES)}
"""The counters, keyed by the Prometheus labels `grpc_type` and `grpc_service`."""
