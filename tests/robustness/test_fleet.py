"""A fleet of programs keeps its leases while the members fail and restart."""

from __future__ import annotations

import pytest

from benchmarks.rig.fleet import running_fleet
from tests.support.cluster import leader_of, start_all, three_nodes

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]
LEASES = 2_000
"""Enough that renewals wait for each other at every member."""
MEASUREMENT_S = 45


@pytest.mark.parametrize("engine", ["pysyncobj", "sidecar"])
@pytest.mark.parametrize("port", ["etcd", "http"])
def test_no_lease_is_lost_through_a_kill_of_the_leader_and_a_rolling_restart(engine, port, tmp_path):
    """Each program has a lease of ten seconds, and moves to the next member when a renewal fails."""
    with three_nodes(tmp_path, engine) as nodes:
        grpc_urls = [node.url for node in nodes]
        http_urls = [f"http://127.0.0.1:{node.port}" for node in nodes] if port == "http" else []
        with running_fleet(grpc_urls, http_urls, leases=LEASES, seconds=MEASUREMENT_S) as wait_for_result:
            leader_of(nodes).kill_all()
            start_all(*nodes)
            for node in nodes:
                node.stop()
                node.start()
            result = wait_for_result()

            assert result["renewals"]["failed"] > 0, "no fault has reached the fleet"
            assert result["lost"] == 0
            assert len(nodes[0].call_etcd("lease/leases", {})[1]["leases"]) == LEASES
