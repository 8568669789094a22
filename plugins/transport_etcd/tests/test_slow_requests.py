"""The slow-request log of etcd's port."""

import time

import pytest
from raftkv_transport_etcd.calls import rpc_dispatch

from plugins.transport_etcd.tests.clients import Failed
from raftkv_core import commands
from raftkv_server._util.slow_log import SlowLog
from raftkv_testing.waiting import wait_for


def test_slow_request_log_includes_puts_but_not_lock_calls(server, etcd, monkeypatch):
    """With a threshold that every call exceeds, puts are logged with their outcome and no value; a lock is not."""
    lines = []
    monkeypatch.setattr(rpc_dispatch, "slow_requests", SlowLog(lambda **line: lines.append(line), time.monotonic, 0))
    server.apply(commands.lease_grant(1, 60_000))
    etcd("Lock/Lock", name=b"locks/x", lease=1)
    etcd("KV/Put", key=b"a", value=b"hidden")
    with pytest.raises(Failed):
        etcd("KV/Put", key=b"a", value=b"hidden", lease=2)
    wait_for(lambda: len(lines) >= 2, "both lines")
    put = "/etcdserverpb.KV/Put"
    assert [(line["operation"], line["outcome"]) for line in lines] == [(put, "ok"), (put, "not_applied")]
    assert "hidden" not in str(lines)
