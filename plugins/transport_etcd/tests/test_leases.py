"""Leases in whole seconds, with etcd's answers for those that do not exist."""

import pytest
from raftkv_transport_etcd.generated import etcd_pb2 as pb
from raftkv_transport_etcd.services import leases

from plugins.transport_etcd.tests.clients import Failed, framed
from raftkv_core import commands
from raftkv_core.limits import LEASE_TTL_MS_MAX


def test_revoking_a_lease_deletes_its_keys(server, etcd):
    """A revocation deletes the lease's keys, and each method then reports the missing lease as etcd does."""
    lease = etcd("Lease/LeaseGrant", TTL=60).ID
    etcd("KV/Put", key=b"a", lease=lease)
    found = etcd("Lease/LeaseTimeToLive", ID=lease, keys=True)
    assert (found.grantedTTL, found.TTL, found.keys) == (60, 59, [b"a"])
    assert not etcd("Lease/LeaseTimeToLive", ID=lease).keys
    etcd("Lease/LeaseRevoke", ID=lease)
    assert server.store.value(b"a") is None
    for gone in (lease, 0, -1):
        assert etcd("Lease/LeaseTimeToLive", ID=gone).TTL == -1
        assert etcd("Lease/LeaseKeepAlive", ID=gone).TTL == 0
        with pytest.raises(Failed, match="5: etcdserver: requested lease not found"):
            etcd("Lease/LeaseRevoke", ID=gone)


def test_grant_returns_the_clamped_ttl(etcd):
    """The server raises a short TTL to its minimum, and lowers a long one to its maximum."""
    granted = [etcd("Lease/LeaseGrant", TTL=ttl).TTL for ttl in (-5, 1, 3, 8_000_000_000)]
    assert granted == [2, 2, 3, LEASE_TTL_MS_MAX // 1_000]
    with pytest.raises(Failed, match="11: etcdserver: too large lease TTL"):
        etcd("Lease/LeaseGrant", TTL=9_000_000_001)
    assert etcd("Lease/LeaseGrant", TTL=5, ID=7).ID == 7
    with pytest.raises(Failed, match="9: etcdserver: lease already exists"):
        etcd("Lease/LeaseGrant", TTL=5, ID=7)


def test_batched_keepalives_are_proposed_as_one_command(server, etcd):
    """Each keep-alive gets its own response, in order. A TTL below a second is reported as 1, not as expired."""
    server.apply(commands.lease_grant(1, 5_000))
    server.apply(commands.lease_grant(2, 900))
    stream = etcd.stream("Lease/LeaseKeepAlive")
    etcd.send(stream.id, b"".join(framed(pb.LeaseKeepAliveRequest(ID=each)) for each in (2, 9, 1, 2)), end=True)
    assert [(each.ID, each.TTL) for each in stream] == [(2, 1), (9, 0), (1, 5), (2, 1)]
    assert len(server.store.commands) == 1


def test_all_leases_are_listed(server, etcd, monkeypatch):
    """The list spans pages and includes the largest id."""
    monkeypatch.setattr(leases, "PAGE_LEASES", 2)
    ids = [1, 2, 5, leases.ID_MAX]
    for lease in ids:
        server.apply(commands.lease_grant(lease, 5_000))
    assert [each.ID for each in etcd("Lease/LeaseLeases").leases] == ids
