"""Go's client, as etcdctl, while a follower's node process is dead and its workers keep the port."""

from __future__ import annotations

import os
import signal
import subprocess
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import pytest

from raftkv_testing.deployment import DEADLINE_S, wait_for
from tests.etcd.gateway import Gateway, text
from tests.etcd.third_party import ETCDCTL
from tests.support.cluster import EtcdNode, leader_of, three_nodes
from tools.go.programs import build

pytestmark = [pytest.mark.install, pytest.mark.needs("go"), pytest.mark.timeout(1_200)]

WRITES = 20


@contextmanager
def suspended(*pids: int) -> Iterator[None]:
    try:
        for pid in pids:
            os.kill(pid, signal.SIGSTOP)
        yield
    finally:
        for pid in pids:
            os.kill(pid, signal.SIGCONT)


def count(key: str, nodes: list[EtcdNode]) -> subprocess.Popen[str]:
    """Begin a put. The key's version counts how often it was applied."""
    endpoints, patience = ",".join(node.url for node in nodes), f"{DEADLINE_S:.0f}s"
    options = f"--endpoints={endpoints}", f"--command-timeout={patience}", f"--dial-timeout={patience}"
    command = [build(ETCDCTL), *options, "put", key, ""]
    return subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True)


def counted(key: str, node: EtcdNode) -> int:
    with closing(Gateway(node.url)) as gateway:
        status, answer = gateway.post("/v3/kv/range", {"key": text(key.encode())})
    assert status == 200, answer
    return sum(int(row["version"]) for row in answer.get("kvs", ()))


@pytest.mark.parametrize("engine", ["pysyncobj", "sidecar"])
def test_writes_after_a_node_kill_succeed_exactly_once(tmp_path: Path, engine: str) -> None:
    build(ETCDCTL)
    with three_nodes(tmp_path, engine) as nodes:
        leader = leader_of(nodes)
        victim, other = (node for node in nodes if node is not leader)
        with suspended(*victim.pids("supervisor")):  # so that the node stays away
            with suspended(*leader.pids("node"), *leader.pids("engine"), *other.pids("node"), *other.pids("engine")):
                taken = count("taken", [victim])
                wait_for(lambda: victim.status()["figures"]["proposer"]["waiting"], "a write that the node has taken")
                victim.kill("node")
                said = taken.communicate()[1]
            assert taken.returncode
            assert "etcdserver: request timed out" in said
            assert "no connection available" not in said

            for node in (leader, other):
                node.wait_ready()
            repeated = 0
            for _ in range(WRITES):
                put = count("later", [victim, leader])
                said = put.communicate()[1]
                assert put.returncode == 0, said
                repeated += "no connection available" in said
            assert repeated, "no write was sent to the dead node's port"
        victim.wait_ready()
        assert counted("later", victim) == WRITES
        assert counted("taken", victim) <= 1
