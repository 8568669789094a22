"""Names of the gRPC counters that the workers keep in shared memory.

Calls are counted by type (unary, server stream, watch and lease keep-alive), which is all that etcd's Grafana
dashboard needs.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from raftkv_server.frontend.shared_metrics import SharedMetrics

__all__ = ["CALL_COUNTERS", "GRPC_COUNTS", "RECEIVED_BYTES", "SENT_BYTES", "CallCounters"]

RECEIVED_BYTES: Final = "_grpc_received_bytes"
SENT_BYTES: Final = "_grpc_sent_bytes"
_STATUSES: Final = range(17)


class CallCounters:
    """The names of the started and handled counters for one gRPC call type."""

    def __init__(self, grpc_type: str, service: str) -> None:
        self.started = f"_grpc_{grpc_type}_{service}"
        self.handled = [f"{self.started}_{status}" for status in _STATUSES]
        """The counter names for finished calls, indexed by gRPC status code."""
        self.cancelled = self.handled[1]

    def cancel_open_calls(self, metrics: SharedMetrics) -> None:
        """Count the calls that a killed worker left open as cancelled."""
        metrics[self.cancelled] += metrics[self.started] - sum(metrics[name] for name in self.handled)


CALL_COUNTERS: Final = {
    labels: CallCounters(*labels)
    for labels in (
        ("unary", ""),
        ("server_stream", ""),
        ("bidi_stream", "etcdserverpb.Watch"),
        ("bidi_stream", "etcdserverpb.Lease"),
    )
}
"""The counters, keyed by the Prometheus labels `grpc_type` and `grpc_service`."""
GRPC_COUNTS: Final = (
    RECEIVED_BYTES,
    SENT_BYTES,
    *(name for each in CALL_COUNTERS.values() for name in (each.started, *each.handled)),
)
