"""etcd's own robustness framework judges three nodes under our faults."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from raftkv_testing.namespaces import Network
from tests.robustness.cluster import KEEP_ENTRIES, NAMES, Cluster
from tests.robustness.conftest import REPORT
from tests.robustness.distant_network import DistantNetwork, Link
from tests.robustness.engines import ALL
from tests.robustness.etcd_traffic import CHECKER, etcd_traffic
from tests.robustness.faults import MEMBERS, Run
from tools.go.programs import build

pytestmark = [pytest.mark.long, pytest.mark.timeout(1_200)]

FAULTS = (
    *("kill the leader", "pause the leader", "crash a machine", "kill a worker", "kill all"),
    *("cut the leader off", "cut a follower off", "deafen the leader", "bridge"),
    *MEMBERS,
)
WRITES_BETWEEN = 100


class RunWithoutProbes(Run):
    @contextmanager
    def failover(self, name: str) -> Iterator[None]:
        """Wait for the framework's writes: its model would know nothing of ours."""
        yield
        self.workload.wait_for(WRITES_BETWEEN)


@pytest.mark.needs("root", "namespaces", "packet_filters")
@pytest.mark.parametrize(
    ("mix", "link"),
    [
        pytest.param("etcd", None, id="etcd"),
        pytest.param("kubernetes", None, id="kubernetes"),
        pytest.param("etcd", Link(round_trip_s=0.08, loss=0.01), id="distant", marks=pytest.mark.needs("tun")),
    ],
)
@pytest.mark.parametrize("engine", ALL)
def test_etcds_checker_accepts_the_history(
    tmp_path: Path,
    engine: str,
    mix: str,
    link: Link | None,
    record_property: Callable[[str, object], None],
    pytestconfig: pytest.Config,
) -> None:
    """Answers and watches are right under kills, cuts and changes of members; planted wrong ones are rejected."""
    program, environ = build(CHECKER), {KEEP_ENTRIES[engine]: "50"}
    with (
        (DistantNetwork if link else Network)(NAMES) as network,
        Cluster(
            tmp_path / "cluster", engine=engine, etcd=True, network=network, environ=environ
        ).started() as cluster,
        etcd_traffic(program, cluster, mix, tmp_path) as traffic,
    ):
        if link:
            network.shape(link)
        run = RunWithoutProbes(cluster, traffic, pytestconfig.getoption("--seed"))
        for name in run.choice.sample(FAULTS, len(FAULTS)):
            run.do(name)
        verdict = traffic.finish()
        record_property(REPORT, str(verdict))
        assert not verdict.rejection, f"{verdict.rejection}; see {tmp_path}"
        assert verdict.missed_lies == []
        assert verdict.failed_writes
        assert cluster.differences() == cluster.duplicate_leaders() == []
