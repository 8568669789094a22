"""A data directory whose path is longer than a UNIX socket's may be."""

from __future__ import annotations

from pathlib import Path

import pytest

from raftkv_testing.deployment import Deployment
from tests.support.commands import raftkv


@pytest.mark.long
def test_node_works_with_a_200_character_data_directory_path(tmp_path: Path) -> None:
    """The node, its HTTP workers and the command line still meet at the node socket, also after kill -9."""
    data = tmp_path / ("d" * 99) / ("e" * 99)
    assert len(str(data)) > 200
    backup = tmp_path / "backup"
    with Deployment(tmp_path / "node", storage="lmdb", data=data).started() as node:
        assert node.request("PUT", "/v1/kv/a", b"1").status == 204
        node.kill_all()
        node.start()
        raftkv("backup", str(backup), "--config", str(node.config), check=True)
        assert b"a" in backup.read_bytes()
        assert node.request("GET", "/v1/kv/a").body == b"1"
        assert node.stop() == 0
