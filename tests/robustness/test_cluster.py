"""Three real nodes under faults while clients write: nothing acknowledged is lost, the history is linearizable, the
nodes agree. Each group of faults runs once; test_long.py mixes them for a given time.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest

from raftkv_testing.deployment import wait_for
from raftkv_testing.mounts import Mounts
from raftkv_testing.namespaces import Network
from tests.robustness.cluster import NAMES, Cluster
from tests.robustness.engines import ALL, APART, IN_THE_NODE
from tests.robustness.faults import COMPACTIONS, DISK, ENGINES, MEMBERS, NETWORK, PROCESSES, Run
from tests.robustness.gray import GRAY, NEEDS
from tests.robustness.hangs import HANGS, SERVICE
from tests.robustness.heavy import HEAVY
from tests.robustness.run import Outcome, run

pytestmark = pytest.mark.timeout(600)
each_engine = pytest.mark.parametrize("engine", ALL)
Report = Callable[[Outcome], None]


def each_of(names: dict[str, Callable[[Run], None]]) -> Callable[[Run], None]:
    def schedule(run: Run) -> None:
        for name in names:
            run.do(name)

    return schedule


@pytest.mark.parametrize("engine", IN_THE_NODE)
def test_cluster_survives_kills_of_the_leader_and_of_all_nodes(tmp_path: Path, engine: str, report: Report) -> None:
    """The shortest of these runs, which every change must pass. It leaves out etcd's client, which takes a minute to
    build.
    """
    names = ("kill the leader", "kill all")
    outcome = run(tmp_path, each_of({name: PROCESSES[name] for name in names}), engine=engine, etcd=False)
    report(outcome)
    assert outcome.faults == []
    assert outcome.happened == dict.fromkeys(names, 1)


@each_engine
@pytest.mark.long
def test_cluster_survives_killed_and_paused_processes(tmp_path: Path, engine: str, report: Report) -> None:
    """kill -9 of one, of the leader, of a whole machine, of all; SIGSTOP; a rolling restart."""
    outcome = run(tmp_path, each_of(PROCESSES), engine=engine)
    report(outcome)
    assert outcome.faults == []
    assert {name: outcome.happened[name] for name in PROCESSES} == dict.fromkeys(PROCESSES, 1)  # and a slow stop


@pytest.mark.parametrize("engine", APART)
@pytest.mark.long
def test_cluster_survives_killed_and_paused_engine_processes(tmp_path: Path, engine: str, report: Report) -> None:
    """kill -9 and SIGSTOP of the engine's process alone, kill -9 of it and its node."""
    outcome = run(tmp_path, each_of(ENGINES), engine=engine)
    report(outcome)
    assert outcome.faults == []
    assert outcome.happened == dict.fromkeys(ENGINES, 1)


@each_engine
@pytest.mark.long
def test_watches_survive_a_brief_hang_of_each_process(tmp_path: Path, engine: str, report: Report) -> None:
    """Watchers get every change all the same. Only a long run waits for the replacements."""
    outcome = run(tmp_path, each_of(HANGS), engine=engine, environ=SERVICE)
    report(outcome)
    assert outcome.faults == []
    assert outcome.happened == dict.fromkeys(HANGS, 1)


@each_engine
@pytest.mark.long
def test_watches_survive_compactions(tmp_path: Path, engine: str, report: Report) -> None:
    """Watches outlast compactions at the newest revision and a rolling restart, unless they miss a change."""
    outcome = run(tmp_path, each_of(COMPACTIONS), engine=engine, heavy=True)
    report(outcome)
    assert outcome.faults == []
    assert outcome.compactions["at the newest revision"]


@each_engine
@pytest.mark.long
def test_heavy_requests_stall_no_event_loop(tmp_path: Path, engine: str, report: Report) -> None:
    """Wide compares, a wide delete with an audit log, a large revoke and many watches stall no event loop."""
    outcome = run(tmp_path, each_of(HEAVY), engine=engine, heavy=True)
    report(outcome)
    assert outcome.faults == []
    assert outcome.happened == dict.fromkeys(HEAVY, 1)


@each_engine
@pytest.mark.long
def test_cluster_survives_membership_changes(tmp_path: Path, engine: str, report: Report) -> None:
    """Leadership is handed over, and a node that is gone for good is replaced, also while a voter is down."""
    outcome = run(tmp_path, each_of(MEMBERS), engine=engine)
    report(outcome)
    assert outcome.faults == []
    assert outcome.happened == dict.fromkeys(MEMBERS, 1)


@each_engine
@pytest.mark.needs("root", "namespaces", "packet_filters")
@pytest.mark.long
def test_cluster_survives_networks_with_partitions_and_packet_loss(
    tmp_path: Path, engine: str, report: Report
) -> None:
    """The faults are one-way and two-way partitions, a bridge, packet loss, and all links cut."""
    with Network(NAMES) as network:
        outcome = run(tmp_path, each_of(NETWORK), engine=engine, network=network)
    report(outcome)
    assert outcome.faults == []
    assert outcome.happened == dict.fromkeys(NETWORK, 1)


@each_engine
@pytest.mark.needs(*NEEDS)
@pytest.mark.long
def test_clients_recover_from_slow_and_half_connected_members(tmp_path: Path, engine: str, report: Report) -> None:
    """Clients of the other two members return to normal latency while each fault lasts."""
    with Network(NAMES) as network:
        outcome = run(tmp_path, each_of(GRAY), engine=engine, network=network)
    report(outcome)
    assert outcome.faults == []
    assert outcome.pauses_s.keys() == GRAY.keys()


@each_engine
@pytest.mark.needs("root", "namespaces", "packet_filters")
@pytest.mark.long
def test_dead_link_closes_peer_connections(tmp_path: Path, engine: str) -> None:
    """TCP alone would consider the peer reachable for another quarter of an hour."""
    with Network(NAMES) as network, Cluster(tmp_path, engine=engine, network=network).started() as cluster:
        one, other = cluster.followers()
        alone = cluster.machine(other)

        def reaches() -> bool:
            members = one.status()["members"]
            return next(bool(each["reachable"]) for each in members if each["node_id"] == other.node_id)

        wait_for(reaches, "a connection of one follower to the other")
        for machine in cluster.others(other):
            network.part(machine, alone)
        wait_for(lambda: not reaches(), "the end of that connection")
        network.heal()
        wait_for(reaches, "another connection")


@each_engine
@pytest.mark.needs("root", "loop_devices", "mount")
@pytest.mark.long
def test_cluster_survives_full_disks_and_power_loss(tmp_path: Path, engine: str, report: Report) -> None:
    """Growth is refused while one node's disk is full. All nodes also lose power at once."""
    with Mounts() as mounts:
        outcome = run(tmp_path, each_of(DISK), engine=engine, mounts=mounts)
    report(outcome)
    assert outcome.faults == []
    assert outcome.refused[507, "no_space"]
