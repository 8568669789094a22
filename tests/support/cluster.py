"""The rig for tests with real nodes, each `raftkv serve` with its workers.

    with closing(Nodes(tmp_path, "sidecar")) as nodes:
        one, two, three = nodes.start_cluster("a", "b", "c", options={"log.keep_entries": 0})
        one.put("key", b"value")

`set_options` (options.py) changes a node's file between two starts.
"""

from __future__ import annotations

import json
import shutil
from collections.abc import Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any, TypeVar

from raftkv_testing.deployment import DEADLINE_S, Answer, Deployment, wait_for
from raftkv_testing.ports import free_ports
from tests.support.options import Options, section, set_options

__all__ = [
    "PATIENCE_S",
    "PATIENT",
    "ClusterNode",
    "EtcdNode",
    "Nodes",
    "form_cluster",
    "leader_of",
    "start_all",
    "three_nodes",
]

PATIENCE_S = 120.0
PATIENT = {
    "consensus.pysyncobj.election_min_ms": 3_000,
    "consensus.pysyncobj.election_max_ms": 5_000,
    "consensus.sidecar.heartbeat_timeout_ms": 3_000,
    "consensus.sidecar.election_timeout_ms": 3_000,
    "consensus.sidecar.leader_lease_timeout_ms": 3_000,
    "consensus.sidecar.disk_timeout_ms": 60_000,
}
"""Options that keep the leader in place on a slow machine."""
NodeT = TypeVar("NodeT", bound=Deployment)


class ClusterNode(Deployment):
    """One node, with one worker for each transport unless `options` differ."""

    def __init__(
        self,
        folder: Path,
        *,
        storage: str = "lmdb",
        consensus: str = "solo",
        etcd: bool = False,
        etcd_port: int = 0,
        options: Options | None = None,
        headers: Mapping[str, str] | None = None,
        **arguments: Any,
    ) -> None:
        """With `etcd`, it also serves etcd's clients, at `etcd_port` or a free port. `headers` are sent with each
        request. The other `arguments` are those of `Deployment`."""
        super().__init__(folder, storage=storage, consensus=consensus, **arguments)
        self.engine = consensus
        self._headers = headers or {}
        self.etcd_port, self.etcd_address = 0, ""
        defaults = section("transport.http", workers=1)
        if etcd:
            self.etcd_port = etcd_port or free_ports(1)[0]
            self.etcd_address = f"127.0.0.1:{self.etcd_port}"
            defaults["transport.use"] = ["http", "etcd"]
            defaults |= section("transport.etcd", bind=self.etcd_address, workers=1)
        set_options(self, {**defaults, **(options or {})})
        self._initial_config = self.config.read_text()

    def configure(
        self,
        members: Mapping[str, str] | None = None,
        *,
        bootstrap: bool = False,
        join: str = "",
        options: Options | None = None,
    ) -> None:
        """Write the file again, for the current `engine` and `raft`. Of earlier options, only the constructor's
        remain."""
        self.config.write_text(self._initial_config)
        node = section("node", bootstrap=bootstrap, join_addr=join, raft_bind=self.raft)
        set_options(self, {**node, "cluster.members": members, "consensus.use": self.engine, **(options or {})})

    def request(
        self,
        method: str,
        path: str,
        body: bytes | None = None,
        headers: Mapping[str, str] | None = None,
        **arguments: Any,
    ) -> Answer:
        return super().request(method, path, body, {**self._headers, **(headers or {})}, **arguments)

    def call_etcd(self, path: str, request: object, timeout_s: float = DEADLINE_S) -> tuple[int, dict[str, Any]]:
        """Call the JSON gateway. Returns status and response; the status is 0 if there is no response."""
        try:
            body = json.dumps(request).encode()
            answer = self.request("POST", f"/v3/{path}", body, port=self.etcd_port, timeout_s=timeout_s)
        except OSError:
            return 0, {}
        return answer.status, answer.json()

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


class EtcdNode(ClusterNode):
    """A node for etcd's clients, at `url`. It is ready only when that port is, too."""

    def __init__(self, folder: Path, **arguments: Any) -> None:
        super().__init__(folder, etcd=True, **arguments)
        self.url = f"http://{self.etcd_address}"

    def is_etcd_ready(self) -> bool:
        with suppress(OSError):
            return self.request("GET", "/health", port=self.etcd_port).status == 200
        return False

    def wait_ready(self, deadline_s: float = DEADLINE_S) -> None:
        super().wait_ready(deadline_s)
        wait_for(self.is_etcd_ready, "readiness of etcd's port", deadline_s)


def form_cluster(*nodes: ClusterNode, options: Options | None = None) -> None:
    """Configure the nodes as the first members of a cluster, which the first node bootstraps."""
    members = {node.node_id: node.raft for node in nodes}
    for node in nodes:
        node.configure(members, bootstrap=node is nodes[0], options=options)


def start_all(*nodes: Deployment, deadline_s: float = DEADLINE_S) -> None:
    """Start the stopped nodes together, and wait until all serve."""
    for node in nodes:
        if node.process is None:
            node.start(wait=False)
    for node in nodes:
        node.wait_ready(deadline_s)


def leader_of(nodes: Iterable[NodeT]) -> NodeT:
    """Wait until one of the running nodes leads."""
    running = [node for node in nodes if node.process is not None]
    leader: NodeT = wait_for(
        lambda: next((node for node in running if node.status()["role"] == "leader"), None), "an election"
    )
    return leader


class Nodes:
    """Creates nodes on demand; `close` ends all of them."""

    def __init__(self, root: Path, engine: str) -> None:
        self._root = root
        self._engine = engine
        self.all: dict[str, ClusterNode] = {}

    def make(self, *node_ids: str, storage: str = "lmdb") -> list[ClusterNode]:
        for node_id in node_ids:
            self.all[node_id] = ClusterNode(
                self._root / node_id, node_id=node_id, consensus=self._engine, storage=storage
            )
        return [self.all[node_id] for node_id in node_ids]

    def start_cluster(
        self, *node_ids: str, storage: str = "lmdb", options: Options | None = None
    ) -> list[ClusterNode]:
        """Make the nodes of a new cluster, and return when all are ready."""
        made = self.make(*node_ids, storage=storage)
        form_cluster(*made, options=options)
        start_all(*made)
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


@contextmanager
def three_nodes(
    folder: Path, engine: str = "pysyncobj", options: Options | None = None, headers: Mapping[str, str] | None = None
) -> Iterator[list[EtcdNode]]:
    """Run a cluster for etcd's clients. The block starts when each node lists the client URLs of all, to a request
    with `headers`."""
    nodes = [EtcdNode(folder / name, node_id=name, consensus=engine) for name in ("node1", "node2", "node3")]

    def lists_all(asked: EtcdNode) -> bool:
        listed = asked.request("POST", "/v3/cluster/member/list", b"{}", headers, port=asked.etcd_port)
        return all(node.url.encode() in listed.body for node in nodes)

    with ExitStack() as stack:
        for node in nodes:
            stack.callback(node.clean_up)
        form_cluster(*nodes, options=options)
        start_all(*nodes)
        wait_for(lambda: all(map(lists_all, nodes)), "the exchange of client URLs")
        yield nodes
