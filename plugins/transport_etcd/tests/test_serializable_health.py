"""The health check for serializable reads agrees with those reads."""

import asyncio
from unittest.mock import Mock

import pytest
from raftkv_transport_etcd.services.health import Health

from raftkv_core.errors import Unavailable


@pytest.mark.parametrize(("newest_sent", "floor", "failure"), [(5, 5, ""), (6, 5, "behind"), (5, 6, "behind")])
def test_lagging_store_fails_the_serializable_read_check_but_not_liveness(newest_sent, floor, failure, monkeypatch):
    """A store at revision 5 fails the check if a client has seen a later one. A restart would not help."""
    monkeypatch.setattr("raftkv_transport_etcd.services.health.liveness_failure", lambda: "")

    async def get(_key, *, min_revision=0, **_options):
        if max(min_revision, floor) > 5:
            raise Unavailable("behind", code="revision_not_reached")

    health = Health(Mock(store=Mock(get=get), newest_sent=newest_sent))
    assert asyncio.run(health.failure_of("serializable_read")) == failure
    assert asyncio.run(health.failure_of("serializable_read", is_liveness=True)) == ""
