"""Every test here runs RaftKV with its etcd transport."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.etcd.third_party import python_clients
from tests.support.cluster import EtcdNode, three_nodes


@pytest.fixture(scope="session")
def clients() -> Path:
    """The environment with the Python clients."""
    return python_clients()


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[list[EtcdNode]]:
    with three_nodes(tmp_path) as nodes:
        yield nodes
