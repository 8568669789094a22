"""Runs RaftKV with the etcd transport, and calls the JSON gateway of either server."""

from __future__ import annotations

import base64
import json
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

from raftkv_testing.deployment import DEADLINE_S, Deployment, wait_for
from raftkv_testing.ports import free_ports


class EtcdNode(Deployment):
    """A node that also serves etcd's clients, at `etcd_port`."""

    def __init__(self, folder: Path, *, etcd_port: int = 0, extra: str = "", both: str = "", **options: Any) -> None:
        """`extra` has options for etcd's port, and `both` those for the HTTP API too."""
        self.etcd_port = etcd_port or free_ports(1)[0]
        self.address = f"127.0.0.1:{self.etcd_port}"
        self.url = f"http://{self.address}"
        extra = f'workers = 1\n{both}[transport.etcd]\nbind = "{self.address}"\nworkers = 1\n{both}{extra}'
        super().__init__(folder, storage="lmdb", extra=extra, **options)
        self.config.write_text(self.config.read_text().replace('use = ["http"]', 'use = ["http", "etcd"]'))

    def wait_ready(self, deadline_s: float = DEADLINE_S) -> None:
        def healthy() -> bool:
            try:
                return self.request("GET", "/health", port=self.etcd_port).status == 200
            except OSError:
                return False

        super().wait_ready(deadline_s)
        wait_for(healthy, "health at etcd's port", deadline_s)


@contextmanager
def three_nodes(
    folder: Path, engine: str = "pysyncobj", options: str = "", both: str = "", headers: dict[str, str] | None = None
) -> Iterator[list[EtcdNode]]:
    """Run a cluster, with `options` for etcd's port. The block begins when each node knows the client URLs of all."""
    peers = {f"node{number}": f"127.0.0.1:{port}" for number, port in enumerate(free_ports(3), 1)}
    members = "[cluster.members]\n" + "".join(f'{name} = "{peer}"\n' for name, peer in peers.items())
    with ExitStack() as stack:
        nodes = []
        for name, peer in peers.items():
            node = EtcdNode(
                folder / name,
                node_id=name,
                consensus=engine,
                raft=peer,
                bootstrap=not nodes,
                extra=options + members,
                both=both,
            )
            stack.callback(node.clean_up)
            node.start(wait=False)
            nodes.append(node)

        def all_know_all() -> bool:
            lists = [
                node.request("POST", "/v3/cluster/member/list", b"{}", headers, port=node.etcd_port) for node in nodes
            ]
            return all(node.url.encode() in each.body for each in lists for node in nodes)

        for node in nodes:
            node.wait_ready()
        wait_for(all_know_all, "the exchange of client URLs")
        yield nodes


def leader_of(nodes: list[EtcdNode]) -> EtcdNode:
    running = [node for node in nodes if node.process is not None]
    return wait_for(
        lambda: next((node for node in running if node.status()["role"] == "leader"), None), "an election"
    )


def text(data: bytes) -> str:
    """Encode bytes for the gateway."""
    return base64.b64encode(data).decode()


class Gateway:
    """One connection to a JSON gateway."""

    def __init__(self, url: str) -> None:
        self._address = url.removeprefix("http://")
        self._connection = HTTPConnection(self._address, timeout=DEADLINE_S)

    def post(self, path: str, body: Any, token: str = "") -> tuple[int, Any]:
        self._connection.request("POST", path, json.dumps(body), {"authorization": token} if token else {})
        answer = self._connection.getresponse()
        return answer.status, json.load(answer)

    def events(self, create: Any, until: int) -> list[Any]:
        """Watch until an event of revision `until` has arrived."""
        events: list[Any] = []
        with closing(HTTPConnection(self._address, timeout=DEADLINE_S)) as connection:
            connection.request("POST", "/v3/watch", json.dumps({"create_request": create}))
            with connection.getresponse() as answer:
                while not events or int(events[-1]["kv"]["mod_revision"]) < until:
                    result = json.loads(answer.readline())["result"]
                    assert not result.get("canceled"), result
                    events += result.get("events", ())
        return events

    def close(self) -> None:
        self._connection.close()
