"""Runs the backup service on real nodes, with a folder or an S3 server as its target."""

from __future__ import annotations

import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from plugins.backup.tests.rig import Site
from raftkv_testing.deployment import Deployment, wait_for
from raftkv_testing.ports import free_ports
from tests.support.cluster import PATIENCE_S
from tests.support.options import section


def backup_options(site: Site, target: Path | str, **more: Any) -> dict[str, Any]:
    service = section("service.backup", target=target, recipients=[site.recipient], interval_s=0.2, **more)
    return {"service.use": ["backup"], **service}


def figure(node: Deployment, name: str) -> Any:
    return node.status()["figures"].get("services", {}).get("backup", {}).get(name)


def wait_saved(node: Deployment) -> None:
    wait_for(lambda: figure(node, "saved_revision") == node.status()["revision"], "the upload", PATIENCE_S)


@pytest.fixture
def s3_port() -> Iterator[int]:
    """A server without a bucket."""
    [port] = free_ports(1)

    def listens() -> bool:
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    command = [sys.executable, "-m", "moto.server", "-H", "127.0.0.1", "-p", str(port)]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as server:
        try:
            wait_for(listens, "moto", PATIENCE_S)
            yield port
        finally:
            server.kill()
