"""Measures the recovery from a slow or half-connected leader, with each member in its own network namespace."""

from __future__ import annotations

import base64
import json
import tempfile
import time
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from typing import Final

from benchmarks.rig.large_nodes import Etcd, Member, Raftkv, retry_request
from benchmarks.rig.peers import answer, is_leader
from benchmarks.rig.processes import processes
from raftkv_testing.namespaces import Network, entered
from tools.testing.gray_faults import FAULTS, LARGE_VALUE, Victim
from tools.testing.recovery import measure_recovery_s

__all__ = ["LIMIT_S", "impair_leader"]

NAMES: Final = ("n1", "n2", "n3")
PEER_PORT: Final = 2380
LIMIT_S: Final = 30.0
ATTEMPT_S: Final = 1.0


def impair_leader(store: str, fault: str) -> float:
    """Inject `fault` at a new cluster's leader, and return the seconds until puts at both followers are fast again.

    `store` is "etcd" or a consensus engine.
    """

    def put(member: Member, value: bytes = b"v") -> bool:
        body = json.dumps({"key": "YQ==", "value": base64.b64encode(value).decode()}).encode()
        with entered(network.hosts[member.name].netns), suppress(OSError):
            return bool(answer(f"http://{member.client}/v3/kv/put", body, ATTEMPT_S))
        return False

    def leads(member: Member) -> bool:
        with entered(network.hosts[member.name].netns):
            return is_leader(f"http://{member.client}")

    with Network(NAMES) as network, ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="raftkv-bench-")))
        members = [Etcd(folder, name) if store == "etcd" else Raftkv(folder, name, store) for name in NAMES]
        for member in members:
            host = network.hosts[member.name]
            member.bind = member.peer = f"{host.address}:{PEER_PORT}"
            member.enter = (*host.enter, "env", "RAFTKV_NODE__RAFT_INSECURE=true")
        for member in members:
            member.configure(members)
            member.start()
            stack.callback(member.stop)
        retry_request(lambda: all(map(put, members)), "a put at each member")
        *followers, leader = sorted(members, key=leads)
        assert leader.process is not None
        with FAULTS[fault](Victim(network, leader.name, processes(leader.process.pid), PEER_PORT)):
            began = time.monotonic()
            put(leader, LARGE_VALUE)
            return measure_recovery_s([partial(put, each) for each in followers], began=began, limit_s=LIMIT_S)
