"""Three voters with default settings keep their leader on long, thin and lossy links."""

from __future__ import annotations

import random
from collections.abc import Iterator
from pathlib import Path

import pytest

from raftkv_testing.deployment import Deployment
from tests.robustness.cluster import NAMES, Cluster
from tests.robustness.distant_network import DistantNetwork, Link
from tests.robustness.engines import ALL

pytestmark = [pytest.mark.long, pytest.mark.needs("root", "namespaces", "packet_filters", "tun")]

FAR = Link(round_trip_s=0.28)


@pytest.fixture(params=ALL)
def cluster(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Cluster]:
    options = {"transport.http.workers": 1}
    with (
        DistantNetwork(NAMES) as network,
        Cluster(tmp_path, engine=request.param, network=network, options=options).started() as started,
    ):
        started.until_a_write()
        yield started
        network.shape(Link())


def put(node: Deployment, value_bytes: int = 1, *, times: int = 1) -> None:
    for _ in range(times):
        response = node.request("PUT", "/v1/kv/key?timeout_s=30", random.Random(1).randbytes(value_bytes))
        assert response.status == 204, response


def test_large_puts_cause_no_election(cluster: Cluster) -> None:
    """Slow start or a thin uplink makes one entry take longer than an election timeout."""
    terms = cluster.terms_led()
    for link, value_bytes in (
        (Link(round_trip_s=0.2), 200 << 10),
        (Link(round_trip_s=0.03, rate_bits=20e6), 1 << 20),
        (Link(round_trip_s=0.03, rate_bits=5e6), 1 << 20),
    ):
        cluster.network.shape(link)
        for node in (cluster.leader(), cluster.followers()[0]):
            put(node, value_bytes)
            cluster.each(put)
        assert cluster.terms_led() == terms, link


def test_packet_loss_causes_no_election(cluster: Cluster) -> None:
    """All members serve writes at a round trip of 200 ms with 1 % loss."""
    terms = cluster.terms_led()
    cluster.network.shape(Link(round_trip_s=0.2, loss=0.01))
    cluster.each(lambda node: put(node, times=30))
    assert cluster.terms_led() == terms


def test_writes_resume_after_one_election_if_the_quorum_needs_a_distant_voter(cluster: Cluster) -> None:
    """After one of two near voters dies, the first new leader stays."""
    leader, (near, far) = cluster.leader(), cluster.followers()
    cluster.network.shape(FAR, only=far.node_id)
    put(far, times=10)  # meanwhile the members notice the distance
    terms = cluster.terms_led()
    leader.kill_all()
    put(near, times=15)
    assert len(cluster.terms_led() - terms) == 1


def test_leadership_transfers_to_a_distant_voter(cluster: Cluster) -> None:
    """The first request succeeds, and the distant voter keeps leading."""
    leader, far = cluster.leader(), cluster.followers()[0]
    cluster.network.shape(FAR, only=far.node_id)
    put(far, times=10)  # meanwhile the members notice the distance
    terms = cluster.terms_led()
    response = leader.request("POST", f"/v1/leader?node_id={far.node_id}", port=leader.management_port)
    assert response.status == 204, response
    put(far, times=10)
    assert cluster.leader() is far
    assert len(cluster.terms_led() - terms) == 1


@pytest.mark.parametrize("cluster", ["sidecar"], indirect=True)  # only this engine logs a failed transfer
def test_distant_leader_transfers_leadership_at_shutdown(cluster: Cluster) -> None:
    """The short time of a shutdown is enough to find a successor."""
    leader, follower = cluster.leader(), cluster.followers()[0]
    cluster.network.shape(FAR, only=leader.node_id)
    put(leader, times=20)  # meanwhile the members notice the distance
    leader.stop()
    assert "did not take over" not in leader.output()
    put(follower)


def test_distant_voter_catches_up(cluster: Cluster) -> None:
    """A voter that missed several messages' worth of entries ends with the same data."""
    leader, far = cluster.leader(), cluster.followers()[0]
    far.stop()
    put(leader, times=500)
    cluster.network.shape(Link(round_trip_s=0.2), only=far.node_id)
    cluster.start()
    assert cluster.differences() == []
