"""Clusters of real nodes form and change their members under faults, also with nodes of the last release."""

from __future__ import annotations

from contextlib import closing

import pytest

from tests.robustness.formation import run_formation
from tests.robustness.formation_plans import make_plan
from tests.support.cluster import Nodes, start_all
from tests.support.old_code import released

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]
ENGINES = ["pysyncobj", "sidecar"]
DEFAULT_SEED_COUNT = 6


def pytest_generate_tests(metafunc):
    if "seed" in metafunc.fixturenames:
        first = metafunc.config.getoption("--seed", 1)
        count = metafunc.config.getoption("--formations", None) or DEFAULT_SEED_COUNT
        metafunc.parametrize("seed", range(first, first + count))


@pytest.mark.needs("root", "packet_filters")
@pytest.mark.parametrize("engine", ENGINES)
def test_every_node_joins_once_the_faults_stop(engine, seed, tmp_path):
    """Every running node becomes a ready member of one cluster, or names a remedy that works. No write is lost."""
    events = run_formation(make_plan(seed, has_observers=engine == "sidecar"), engine, tmp_path)
    print(*events, sep="\n")


@pytest.mark.parametrize("engine", ENGINES)
@pytest.mark.parametrize("released_side", ["founder", "joiners"])
def test_nodes_join_a_cluster_of_the_other_release(engine, released_side, tmp_path):
    """Nodes of this release and of the last one join each other's clusters, as voters and as observers."""
    planned_roles = {"voter": "follower", **({"observer": "observer"} if engine == "sidecar" else {})}
    with closing(Nodes(tmp_path, engine)) as nodes:
        founder, *joiners = nodes.make("founder", *planned_roles)
        released_prefix = released(tmp_path / "released", engine)
        for node in [founder] if released_side == "founder" else joiners:
            node.enter = released_prefix
        founder.configure(bootstrap=True)
        start_all(founder)
        founder.put("key", b"value")

        for node in joiners:
            node.configure(join=founder.management, options={"node.join_as_observer": node.node_id == "observer"})
        start_all(*joiners)
        for node in joiners:
            node.wait_for_output("this node is a member now")
            assert node.get("key") == b"value"
        roles = {node_id: member["role"] for node_id, member in founder.members().items()}
        assert roles == {"founder": "leader", **planned_roles}
