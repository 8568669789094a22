"""The nodes of tests/support/cluster.py on machines that can fail, and the checks that they agree.

    with Cluster(tmp_path, engine="pysyncobj").started() as cluster:
        leader = cluster.leader()
        leader.kill("node")
        cluster.wait_whole()
        assert cluster.differences() == []

With `network`, each node is a host of its own; with `mounts`, it has a small disk of its own. `node1` to `node3` name
machines, and are the ids of the first nodes on them; `renew` replaces a node that is gone for good.
"""

from __future__ import annotations

import itertools
import json
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, TypeVar

from raftkv_testing.deployment import Deployment, wait_for
from raftkv_testing.mounts import Image, Mounts
from raftkv_testing.namespaces import Network
from raftkv_testing.ports import free_ports
from tests.robustness.client import ADMIN_TOKEN, AS_ADMIN
from tests.robustness.invariants import LED, duplicate_leaders, rows, unsound
from tests.support.cluster import ClusterNode, start_all
from tests.support.options import Options, section

__all__ = ["AUDITED", "KEEP_ENTRIES", "NAMES", "Cluster", "output_tail"]

NAMES = ("node1", "node2", "node3")
CLUSTER_ID = "c1" * 16
RAFT_PORT = 8088
LAST_LINES = 30
IMAGE_BYTES = 512 << 20
"""The image is sparse: only written blocks take space."""
SMALL_DISK = {
    "limits.space_low_bytes": 16 << 20,
    "log.segment_bytes": 16 << 20,
    "storage.lmdb.reserve_bytes": 4 << 20,
}
PATIENCE_S = 600.0
"""Time for a cluster to recover, even on a machine ten times slower than ours."""
CUT_OFF_S = 5.0
"""The shortest that a node accepts, so that most partitions outlast it."""
AUDITED = "heavy/"
KEEP_ENTRIES = {"pysyncobj": "RAFTKV_LOG__KEEP_ENTRIES", "sidecar": "RAFTKV_CONSENSUS__SIDECAR__KEEP_ENTRIES"}
"""With little log, a member that was away gets a snapshot under writes."""
ResultT = TypeVar("ResultT")


def output_tail(node: Deployment) -> str:
    """Return the last lines of the node's output."""
    return "\n".join([f"the last lines of {node.node_id}:", *node.output().splitlines()[-LAST_LINES:]])


class Cluster:
    """A node on each machine, below `folder`."""

    def __init__(
        self,
        folder: Path,
        *,
        engine: str,
        storage: str = "lmdb",
        options: Options | None = None,
        network: Network | None = None,
        mounts: Mounts | None = None,
        environ: Mapping[str, str] | None = None,
        enter: tuple[str, ...] = (),
        names: bool = False,
        etcd: bool = False,
        audited: bool = False,
        machines: tuple[str, ...] = NAMES,
        older: tuple[str, ...] = (),
    ) -> None:
        """`options` are for all nodes. `environ` is added to their environment (see planted/sitecustomize.py), and
        `enter` is a prefix for their commands. With `names`, the listeners ask for a token. With `etcd`, the nodes
        also serve etcd's clients. With `audited`, they log the changes of keys below `AUDITED`. `older` is a
        prefix for the last machine only, which makes it run an earlier release.
        """
        self.engine = engine
        self._machines, self._older = machines, older
        self.network = network
        self._folder = folder
        self._mounts = mounts
        self._environ = environ
        self._enter = enter
        self._storage = storage
        self._etcd = etcd
        self._audited = audited
        self._lives = 1
        self.observers: set[str] = set()
        """Their machines."""
        secret = folder / "secret"
        folder.mkdir(parents=True, exist_ok=True)
        secret.write_text("of the cluster that is tested\n")
        if names:
            (folder / "tokens").write_text(ADMIN_TOKEN)
            self._environ = {
                **(environ or {}),
                "RAFTKV_TRANSPORT__HTTP__TOKEN_FILE": str(folder / "tokens"),
                "RAFTKV_SECURITY__CUT_OFF_S": str(CUT_OFF_S),
            }
            if etcd:
                self._environ["RAFTKV_TRANSPORT__ETCD__TOKEN_FILE"] = str(folder / "tokens")
        self._options = {"cluster.secret_file": secret, "transport.http.workers": None, **(options or {})}
        if etcd:  # frequent progress reports let watchers resume from one
            self._options["transport.etcd.progress_s"] = 1
        self.disks: dict[str, Image] = {}
        if mounts is not None:
            self.disks = {name: mounts.image(folder / name / "disk", IMAGE_BYTES) for name in machines}
            self._options |= SMALL_DISK
        addresses = self._addresses()
        named = section("cluster", id=CLUSTER_ID, members=addresses)
        self.nodes = {name: self._make(name, name, addresses[name], named) for name in machines}
        """The nodes, by machine."""

    def _make(self, machine: str, node_id: str, address: str, named: Options) -> ClusterNode:
        audit = section("security", audit_file=self._folder / node_id / "audit.jsonl", audit_prefixes=[AUDITED])
        made = ClusterNode(
            self._folder / node_id,
            storage=self._storage,
            options={**self._options, **named, **(audit if self._audited else {})},
            etcd=self._etcd,
            headers=AS_ADMIN,
            node_id=node_id,
            data=self.disks[machine].path / node_id if self.disks else None,
            mounts=self._mounts,
            consensus=self.engine,
            bootstrap=node_id == NAMES[0],
            raft=address,
            netns=None if self.network is None else self.network.hosts[machine].netns,
            environ=self._environ,
        )
        made.enter += self._enter + self._older * (machine == self._machines[-1])
        return made

    def _addresses(self) -> dict[str, str]:
        """Return a new peer address for each machine."""
        if self.network is None:
            ports = zip(self._machines, free_ports(len(self._machines)), strict=True)
            return {name: f"127.0.0.1:{port}" for name, port in ports}
        return {name: f"{host.address}:{RAFT_PORT + self._lives}" for name, host in self.network.hosts.items()}

    def renew(self, machine: str) -> Deployment:
        """Give a machine a node with a new id that knows no members yet. The caller disposes of the old one."""
        self._lives += 1
        made = self._make(machine, f"{machine}-{self._lives}", self._addresses()[machine], {})
        self.nodes[machine] = made
        return made

    def set_clocks(self, node: Deployment, ahead_s: int) -> None:
        """Put the node's uptime clocks `ahead_s` ahead of ours, from its next start on. Needs root."""
        entered = itertools.takewhile(lambda word: word != "unshare", node.enter)
        node.enter = (*entered, "unshare", "--time", f"--monotonic={ahead_s}", f"--boottime={ahead_s}")

    def machine(self, node: Deployment) -> str:
        """Return the machine that runs the node."""
        return next(machine for machine, each in self.nodes.items() if each is node)

    def others(self, node: Deployment) -> list[str]:
        """The other machines."""
        return [machine for machine, each in self.nodes.items() if each is not node]

    # ---------------------------------------------------------------- processes

    @contextmanager
    def started(self) -> Iterator[Cluster]:
        try:
            self.start()
            yield self
            for node in self.nodes.values():
                if node.process is not None:
                    node.stop()
        finally:
            for node in self.nodes.values():
                node.clean_up()

    def start(self) -> None:
        """Start all stopped nodes, and wait until every node serves."""
        start_all(*self.nodes.values(), deadline_s=PATIENCE_S)

    def each(self, work: Callable[[Deployment], ResultT]) -> dict[str, ResultT]:
        """Run `work` on all nodes at once, in threads."""
        with ThreadPoolExecutor(len(self.nodes)) as threads:
            return dict(zip(self.nodes, threads.map(work, self.nodes.values()), strict=True))

    # ---------------------------------------------------------------- status

    def status(self, node: Deployment) -> dict[str, Any] | None:
        """Return the node's status; None if it does not answer promptly."""
        with suppress(OSError, json.JSONDecodeError):
            answer = node.request("GET", "/v1/status", timeout_s=2)
            return dict(answer.json()) if answer.status == 200 else None
        return None

    def capabilities(self) -> list[str]:
        """Return the capabilities that the nodes report."""
        stated = wait_for(lambda: self.status(self.nodes[NAMES[0]]), "a status", PATIENCE_S)
        return list(stated["capabilities"])

    def leader(self) -> Deployment:
        """Wait for a leader, and return the one with the highest term."""
        return self.nodes[str(wait_for(self._leader, "a leader", PATIENCE_S))]

    def _leader(self) -> str | None:
        """Return the leader's machine."""
        stated = {machine: self.status(node) for machine, node in self.nodes.items()}
        leading = [
            (int(status["term"]), machine)
            for machine, status in stated.items()
            if status and status["role"] == "leader"
        ]
        return max(leading)[1] if leading else None

    def of_this_release(self) -> list[Deployment]:
        return [node for machine, node in self.nodes.items() if not (self._older and machine == self._machines[-1])]

    def followers(self) -> list[Deployment]:
        leader = self.leader()
        return [node for node in self.nodes.values() if node is not leader]

    def wait_whole(self) -> None:
        """Return when every node serves."""
        for node in self.nodes.values():
            node.wait_ready(PATIENCE_S)

    def until_a_write(self) -> float:
        """Write to all nodes, and return the seconds until the first acknowledgement."""
        began = time.monotonic()
        written = threading.Event()

        def write(node: Deployment) -> float | None:
            while not written.is_set():
                with suppress(OSError):
                    answer = node.request("PUT", "/v1/kv/probe?timeout_s=1", node.node_id.encode(), timeout_s=1.5)
                    if answer.status == 204:
                        written.set()
                        return time.monotonic() - began
                assert time.monotonic() < began + PATIENCE_S, "no node takes a write"
                written.wait(0.01)
            return None

        return min(after for after in self.each(write).values() if after is not None)

    # ---------------------------------------------------------------- agreement

    def duplicate_leaders(self) -> list[str]:
        """Describe each term that had two leaders since the first start, counting nodes that are gone."""
        return duplicate_leaders(self._logs())

    def terms_led(self) -> set[int]:
        return {int(term) for log in self._logs() for _node_id, term in LED.findall(log)}

    def _logs(self) -> Iterator[str]:
        return (log.read_text(errors="replace") for log in self._folder.glob("*/output.log"))

    def differences(self, patience_s: float = PATIENCE_S) -> list[str]:
        """Describe each difference between the nodes, and each inconsistency within one. Writes must have stopped."""

        def agree() -> list[dict[str, Any]] | None:
            found = [self.status(node) for node in self.nodes.values()]
            there = [status for status in found if status is not None and status["ready"]]
            indexes = {status["applied_index"] for status in there}
            return there if len(there) == len(self.nodes) and len(indexes) == 1 else None

        try:
            statuses = wait_for(agree, "one applied index on all nodes", patience_s)
        except AssertionError as error:
            return [f"{error}: {self.each(self.status)}"]
        found = []
        for what in ("digest", "revision", "history_id", "compacted_revision"):
            said = {status["node_id"]: status[what] for status in statuses}
            if len(set(said.values())) > 1:
                found.append(f"at index {statuses[0]['applied_index']} the nodes differ in their {what}: {said}")
        try:
            held = self.each(rows)
        except AssertionError as error:  # a node that knows of its damage refuses lists
            return [*found, f"a node does not list its rows: {error}"]
        first, *others = held
        for other in others:
            if held[first] != held[other]:
                keys = sorted(dict(held[first].items() ^ held[other].items()))[:5]
                found.append(f"{first} and {other} differ in {keys}")
        for name, faults in self.each(unsound).items():
            found += [f"{name}: {fault}" for fault in faults]
        return found
