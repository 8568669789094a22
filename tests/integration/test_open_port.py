"""A node with one port that asks for a token, and one that does not."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.released.release import ReleaseNode
from tests.support.commands import said_here


@pytest.mark.long
def test_node_with_an_unauthenticated_port_starts_with_warnings(tmp_path: Path) -> None:
    """The check, the log and the status name the open port and the remedy."""
    node = ReleaseNode(tmp_path, storage="memory")
    warning = (
        f"transport.http gives EVERYBODY admin access at 127.0.0.1:{node.port}, although transport.etcd requires a "
        "credential; set transport.http.token_file, or turn it off"
    )
    checked = said_here("config", "check", node.config)
    assert (checked.returncode, checked.stderr) == (0, f"warning: {warning}\n")
    with node.started():
        assert f"[warning] {warning}" in node.output()
        assert node.status()["warnings"] == [warning]
        shown = said_here("status", "--url", f"http://127.0.0.1:{node.port}").stdout
        assert f"WARNING node1: {warning}" in " ".join(shown.split())
