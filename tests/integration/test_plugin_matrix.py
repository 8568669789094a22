"""Each pair of a storage and a consensus plugin serves real requests. Each default environment of tox runs one."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import pytest

from raftkv_client import Client
from tests.support.cluster import PATIENCE_S, Nodes
from tests.support.plugin_matrix import read_engine_pairs

QUICK = {("lmdb", "pysyncobj"), ("lmdb", "sidecar")}


def pairs():
    """Yield the pairs of the plugin matrix in tox.ini."""
    for storage, consensus in read_engine_pairs():
        marks = [] if (storage, consensus) in QUICK else [pytest.mark.long]
        yield pytest.param(storage, consensus, marks=marks)


@pytest.mark.parametrize(("storage", "consensus"), list(pairs()))
def test_each_plugin_combination_keeps_writes_through_kills(storage: str, consensus: str, tmp_path: Path) -> None:
    """Nodes run the plugins that their TOML file names, and lose no write if the leader or all are killed."""
    node_ids = ["node1"] if consensus == "solo" else ["node1", "node2", "node3"]
    with closing(Nodes(tmp_path, consensus)) as cluster:
        nodes = cluster.start_cluster(*node_ids, storage=storage)
        with Client([f"http://127.0.0.1:{node.port}" for node in nodes], timeout=PATIENCE_S) as db:
            assert db.add("visits") == 1
            for node in nodes:
                assert node.get("visits") == b"1"
                status = node.status()
                assert (status["storage"], status["consensus"]) == (storage, consensus)
            if len(nodes) > 1:
                cluster.all[nodes[0].leader()].kill_all()
            assert db.add("visits") == 2

        for node in nodes:
            node.kill_all()
        for node in nodes:
            node.start(wait=False)
        for node in nodes:
            node.wait_ready(PATIENCE_S)
            assert node.get("visits") == b"2"
