"""Real nodes of one cluster, each `raftkv serve` with gunicorn, configured one by one."""

from __future__ import annotations

import shutil
import subprocess
import sys
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from raftkv_testing.deployment import Deployment, wait_for
from raftkv_testing.ports import free_ports

__all__ = ["PATIENT", "ClusterNode", "Nodes", "raftkv"]

PATIENCE_S = 120.0
PATIENT = """
[consensus.pysyncobj]
election_min_ms = 3000
election_max_ms = 5000
[consensus.sidecar]
heartbeat_timeout_ms = 3000
election_timeout_ms = 3000
leader_lease_timeout_ms = 3000
disk_timeout_ms = 60000
"""
"""Settings for `Node.configure` that keep the leader in place on a slow machine."""


def raftkv(*words: str | Path) -> subprocess.CompletedProcess[str]:
    """Run the command line, with its output as text."""
    command = [sys.executable, "-m", "raftkv_server.cli", *map(str, words)]
    return subprocess.run(command, capture_output=True, text=True, timeout=PATIENCE_S, check=False)


class ClusterNode(Deployment):
    """One node. Call `configure` before starting it."""

    def __init__(self, folder: Path, node_id: str, engine: str, storage: str) -> None:
        super().__init__(folder, storage=storage, node_id=node_id)
        self.node_id = node_id
        self.engine = engine
        self.raft = f"127.0.0.1:{free_ports(1)[0]}"

    def configure(
        self, members: Mapping[str, str] | None = None, *, bootstrap: bool = False, join: str = "", more: str = ""
    ) -> None:
        """`more` goes below `[node]`."""
        named = ", ".join(f'{node_id} = "{address}"' for node_id, address in (members or {}).items())
        self.config.write_text(
            f"""
[cluster]
members = {{ {named} }}
[node]
id = "{self.node_id}"
data_dir = "{self.data}"
bootstrap = {str(bootstrap).lower()}
join_addr = "{join}"
raft_bind = "{self.raft}"
{more}
[storage]
use = "{self.storage}"
[consensus]
use = "{self.engine}"
[transport]
use = ["http"]
[transport.http]
bind = "127.0.0.1:{self.port}"
management_bind = "127.0.0.1:{self.management_port}"
workers = 1
"""
        )

    @property
    def management(self) -> str:
        return f"127.0.0.1:{self.management_port}"

    def lose_disk(self) -> None:
        shutil.rmtree(self.data)

    def ended(self) -> int:
        """Wait until the node exits by itself, and return its exit status."""
        process = self.process
        assert process is not None
        status = wait_for(lambda: None if process.poll() is None else (process.returncode,), "its end", PATIENCE_S)
        self.process = None
        return int(status[0])

    def wait_for_output(self, text: str) -> None:
        wait_for(lambda: text in self.output(), f"{self.node_id} says {text!r}", PATIENCE_S)

    def put(self, key: str, value: bytes, headers: Mapping[str, str] | None = None) -> None:
        answers = []

        def written() -> bool:
            answers.append(self.request("PUT", f"/v1/kv/{key}", value, headers))
            return answers[-1].status == 204

        try:
            wait_for(written, "a write", PATIENCE_S)
        except AssertionError as error:
            raise AssertionError(f"{error}: {answers[-1]}") from None

    def get(self, key: str) -> bytes:
        answer = self.served("GET", f"/v1/kv/{key}")
        assert answer.status == 200, answer
        return answer.body

    def ready_status(self) -> int:
        """Return the status of `/readyz`; 0 while nothing listens."""
        with suppress(OSError):
            return self.request("GET", "/readyz").status
        return 0

    def members(self) -> dict[str, Any]:
        return {each["node_id"]: each for each in self.request("GET", "/v1/members").json()["members"]}

    def leader(self) -> str:
        return str(wait_for(lambda: self.status()["leader"], "a leader", PATIENCE_S))


class Nodes:
    """Creates nodes on demand; `close` ends all of them."""

    def __init__(self, root: Path, engine: str) -> None:
        self._root = root
        self._engine = engine
        self.all: dict[str, ClusterNode] = {}

    def make(self, *node_ids: str, storage: str = "lmdb") -> list[ClusterNode]:
        for node_id in node_ids:
            self.all[node_id] = ClusterNode(self._root / node_id, node_id, self._engine, storage)
        return [self.all[node_id] for node_id in node_ids]

    def start_cluster(self, *node_ids: str, storage: str = "lmdb") -> list[ClusterNode]:
        """Make the nodes of a new cluster, and return when all are ready."""
        made = self.make(*node_ids, storage=storage)
        for node in made:
            node.configure(self.addresses(), bootstrap=node is made[0])
            node.start(wait=False)
        for node in made:
            node.wait_ready(PATIENCE_S)
        return made

    def addresses(self) -> dict[str, str]:
        return {node.node_id: node.raft for node in self.all.values()}

    def close(self) -> None:
        for node in self.all.values():
            if node.process is not None and node.process.poll() is None:
                node.process.terminate()
        for node in self.all.values():
            if node.process is not None:
                node.process.wait(PATIENCE_S)
            node.clean_up()
