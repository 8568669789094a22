"""How `raftkv etcd move` finds clients that still renew their leases in etcd."""

from __future__ import annotations

from itertools import count
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from raftkv_transport_etcd.migration import cutover

from raftkv_core.errors import RaftkvError

WAIT_S = 10


@pytest.fixture(autouse=True)
def no_wait(monkeypatch):
    monkeypatch.setattr(cutover, "time", Mock())


def etcd_with(terms, ttls):
    """Return an etcd with the lease 7, which reports these terms and TTLs, one for each request."""
    headers = (SimpleNamespace(raft_term=term) for term in terms)
    leases = ({7: SimpleNamespace(TTL=ttl)} for ttl in ttls)
    return Mock(**{"header.side_effect": headers, "read_leases.side_effect": leases})


@pytest.mark.parametrize(("last_ttl", "renewed"), [(600, "7"), (600 - WAIT_S, "")])
def test_renewals_are_measured_again_after_an_election(last_ttl, renewed):
    """The new leader renews all leases, so only the second measurement shows whether a client does."""
    etcd = etcd_with(terms=[1, 2, 2, 2], ttls=[600, 600, 600, last_ttl])
    assert cutover.find_renewals(etcd, WAIT_S) == renewed


def test_endless_elections_fail_the_check():
    """The command neither waits for ever, nor reports that no client is left."""
    with pytest.raises(RaftkvError, match="keeps electing leaders"):
        cutover.find_renewals(etcd_with(terms=count(), ttls=[600] * 100), WAIT_S)
