"""The series of the peer panels in etcd's Grafana dashboard, from real clusters."""

import pytest
from prometheus_client.parser import text_string_to_metric_families

from raftkv_testing.waiting import wait_for
from tests.support.cluster import leader_of, three_nodes

pytestmark = pytest.mark.long

VALUE_BYTES = 1_000_000


def peer_metric(node, name):
    families = text_string_to_metric_families(node.request("GET", "/metrics", port=node.etcd_port).body.decode())
    values = {sample.name: sample.value for family in families for sample in family.samples}
    return values[f"etcd_network_peer_{name}"]


@pytest.mark.parametrize(
    "engine",
    ["pysyncobj", "sidecar"],
)
def test_peer_traffic_and_round_trips_are_exported(tmp_path, engine):
    """A value counts as sent on the leader, once for each follower, and as received on a follower."""
    with three_nodes(tmp_path, engine) as nodes:
        leader = leader_of(nodes)
        follower = next(node for node in nodes if node is not leader)
        assert leader.served("PUT", "/v1/kv/large", bytes(VALUE_BYTES)).status == 204
        wait_for(lambda: peer_metric(leader, "sent_bytes_total") > 2 * VALUE_BYTES, "the sent bytes")
        wait_for(lambda: peer_metric(follower, "received_bytes_total") > VALUE_BYTES, "the received bytes")
        assert peer_metric(leader, "received_bytes_total") < VALUE_BYTES
        wait_for(lambda: peer_metric(leader, "round_trip_time_seconds_count"), "a round trip")
        assert peer_metric(leader, "round_trip_time_seconds_sum") > 0
