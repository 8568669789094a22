"""Members reach a sidecar that listens on `[::]`."""

from __future__ import annotations

import asyncio
import socket
import subprocess
from contextlib import closing
from pathlib import Path

import pytest
from msgspec.structs import replace

from raftkv_testing.namespaces import NamespaceHolder, entered
from tests.integration.recovering import make_config, running

PORT = 8088
"""Free, because the network namespace is new."""


@pytest.mark.long
@pytest.mark.needs("root", "namespaces")
@pytest.mark.parametrize("hosts", [["::1"], ["::1", "127.0.0.1"]], ids=["without IPv4", "with both"])
def test_peer_port_listens_on_every_address_of_the_host(tmp_path: Path, hosts: list[str]) -> None:
    """A host may have no IPv4 address at all, not even 127.0.0.1."""
    config = make_config(tmp_path, "sidecar")
    node = replace(config.node, raft_bind=f"[::]:{PORT}", raft_advertise=f"[::1]:{PORT}", raft_insecure=True)

    async def connect() -> list[str]:
        async with running(replace(config, node=node)):
            return [peer_of(host) for host in hosts]

    def peer_of(host: str) -> str:
        with socket.create_connection((host, PORT), 60) as connection:
            return str(connection.getpeername()[0])

    with closing(NamespaceHolder("net")) as holder, entered(Path(f"/proc/{holder.pid}/ns/net")):
        subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
        if "127.0.0.1" not in hosts:
            subprocess.run(["ip", "address", "del", "127.0.0.1/8", "dev", "lo"], check=True)
        assert asyncio.run(connect()) == hosts
