"""Invalid host names are refused before a node starts."""

from __future__ import annotations

from pathlib import Path

import pytest

from raftkv_core.hookspecs import Listener
from tests.core.config.resolving import RAFT, refusal

HOSTS = ["node4..lan", "x" * 64, "."]


@pytest.mark.parametrize("host", HOSTS)
@pytest.mark.parametrize("key", ["node.raft_bind", "node.raft_advertise", "node.join_addr", "cluster.members.node1"])
def test_invalid_host_error_names_the_option(tmp_path: Path, key: str, host: str) -> None:
    """The error names the key and the host, and says what a name may be."""
    said = refusal(tmp_path, f"{RAFT}{key} = '{host}:8088'")
    assert said.startswith(f"{key} (FILE:2): {host!r} is not a valid host name")
    assert "use an IP address" in said


@pytest.mark.parametrize("host", HOSTS)
def test_a_mistyped_host_of_a_transport_is_refused(tmp_path: Path, host: str) -> None:
    """The error names the listener."""
    said = refusal(tmp_path, "", [Listener("main", f"{host}:8080", protected=True)])
    assert said.startswith(f"transport.http listener 'main': {host!r} is not a valid host name")
