"""Go's client repeats a write after one text. Only a call that has changed nothing may get it."""

import pytest

from plugins.transport_etcd.tests.clients import Failed
from raftkv_core.errors import OutcomeUnknown, Unavailable

AWAY = Unavailable("not connected to the node", code="node_away")
WRITES = {
    "KV/Put": {"key": b"a"},
    "KV/DeleteRange": {"key": b"a"},
    "KV/Txn": {"success": [{"request_put": {"key": b"a"}}]},
    "Lease/LeaseGrant": {"TTL": 60},
    "Lease/LeaseRevoke": {"ID": 1},
}


@pytest.mark.parametrize(
    ("error", "text"),
    [(AWAY, "there is no connection available"), (OutcomeUnknown("cut off"), "etcdserver: request timed out")],
    ids=["not applied", "unknown"],
)
def test_failed_write_gets_etcds_retryable_error_only_if_it_was_not_applied(server, etcd, error, text):
    server.store.error = error
    for method, request in WRITES.items():
        with pytest.raises(Failed, match=f"14: {text}$") as failed:
            etcd(method, **request)
        assert (failed.value.code, failed.value.outcome) == (error.code, error.outcome)


def test_lock_call_is_not_retried_after_the_node_disconnects(server, etcd):
    """It takes several steps, and may have put its claim before the node went away."""
    server.store.error = AWAY
    with pytest.raises(Failed, match="14: raftkv: not connected"):
        etcd("Lock/Lock", name=b"x", lease=1)
