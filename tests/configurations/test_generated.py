"""Every accepted setting works, beside each value of every other setting. CONFIGURATION_SEED draws other rows."""

from __future__ import annotations

import os
from contextlib import closing
from functools import cache
from pathlib import Path

import pytest

from plugins.auth_jwt.tests.issuer import Issuer
from tests.configurations.cluster import Cluster
from tests.configurations.generator import Row, changed, generate, pairs_of, possible_pairs
from tests.configurations.options import listed_names, schemas, varied_values
from tests.configurations.workload import Workload

SEED = int(os.environ.get("CONFIGURATION_SEED", "1"))
RUNS = 28
"""Enough for all pairs. Generating the rows takes seconds, too long for the collection of tests."""


@cache
def rows() -> list[Row]:
    return list(generate(SEED))


def test_each_option_is_varied_or_excluded_with_a_reason() -> None:
    """A new option fails here until one table of options.py lists it."""
    assert sorted(listed_names()) == sorted(schemas())


def test_each_varied_option_has_two_different_values() -> None:
    """An option whose schema lacks a bound needs a value in options.py."""
    assert [name for name, values in varied_values().items() if len(set(values) - {None}) != 2] == []


@pytest.mark.long
def test_runs_cover_every_pair_of_values() -> None:
    """If this fails after a new option, raise RUNS."""
    covered = set().union(*map(pairs_of, rows()[:RUNS]))
    assert [pair for pair in possible_pairs() if frozenset(pair) not in covered] == []


@pytest.mark.long
@pytest.mark.sidecar
@pytest.mark.timeout(900)
@pytest.mark.parametrize("number", range(RUNS))
def test_cluster_matches_the_model_through_a_kill_and_changed_settings(tmp_path: Path, number: int) -> None:
    """A member catches up, all are killed, and each option that can change gets its other value."""
    row = rows()[number % len(rows())]
    print(row)
    with Issuer() as issuer, closing(Cluster(tmp_path, row, issuer)) as cluster:
        nodes, workload = cluster.nodes, Workload(cluster, number)
        workload.start(*nodes)
        workload.use()

        if len(nodes) > 1:
            nodes[-1].kill_all()
            workload.write_large_values(nodes[0])
            workload.start(nodes[-1])

        for node in nodes:
            node.kill_all()
        cluster.configure(changed(row))
        workload.start(*nodes)
        workload.use()

        if row["service"]:
            workload.await_backup()
        workload.stop_and_salvage()
        assert [node.node_id for node in nodes if "Traceback" in node.output()] == []
