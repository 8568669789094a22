"""A full quota on etcd's port."""

import pytest

from plugins.transport_etcd.tests.clients import Failed
from raftkv_core import commands


def test_quota_error_reports_usage_and_limit(server, etcd):
    """The text is ours, because etcd's would send its operators to an alarm that is not there. A leader keeps its
    claim, and may proclaim a value that is no longer."""
    lease = etcd("Lease/LeaseGrant", TTL=60).ID
    leader = etcd("Election/Campaign", name=b"r/e", lease=lease, value=b"a").leader
    server.apply(commands.quota_set(b"r/", 1, 1))
    with pytest.raises(Failed, match=r"8: raftkv: the quota on 'r/' is full: \d+ of 1 bytes are used"):
        etcd("KV/Put", key=b"r/a", value=b"1")
    with pytest.raises(Failed, match="the quota on 'r/' is full"):
        etcd("Election/Proclaim", leader=leader, value=b"a longer address")
    etcd("Election/Proclaim", leader=leader, value=b"b")
    assert etcd("Election/Leader", name=b"r/e").kv.value == b"b"
