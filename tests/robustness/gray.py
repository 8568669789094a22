"""Faults that leave one member slow or half-connected.

A linearizability checker cannot see them. So each measures how long the other members' clients suffer, and counts the
leader changes that the fault does not explain.
"""

from __future__ import annotations

import time
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Final

from raftkv_core.addresses import Address
from raftkv_testing.deployment import Deployment
from tools.testing.gray_faults import FAULTS, LARGE_VALUE, Victim
from tools.testing.recovery import measure_recovery_s

if TYPE_CHECKING:
    from tests.robustness.faults import Run

__all__ = ["GRAY", "NEEDS", "slow_recoveries"]

NEEDS: Final = ("root", "namespaces", "packet_filters", "nft", "strace")
RECOVERY_S_MAX: Final = 15.0
PATIENCE_S: Final = 10 * RECOVERY_S_MAX


def impair(fault: str, role: str, run: Run) -> None:
    cluster = run.cluster
    node = cluster.leader() if role == "leader" else run.choice.choice(cluster.followers())
    is_held = any(each.status()["leader_held_s"] for each in cluster.nodes.values())
    # An operator's transfer keeps a slow leader. The last release neither steps down nor drops silent connections.
    is_promised = node in cluster.of_this_release() and not (role == "leader" and "disk" in fault and is_held)
    others = [each for each in cluster.of_this_release() if each is not node]
    requests = [partial(_succeeds, each, method) for each in others for method in ("PUT", "GET")]
    pids = [*node.pids("node"), *node.pids("engine")]
    name, leader, before = f"{fault} at a {role}", cluster.leader(), cluster.terms_led()
    with FAULTS[fault](Victim(run.network, cluster.machine(node), pids, Address.parse(node.raft).port)):
        began = time.monotonic()
        _succeeds(leader, "PUT", LARGE_VALUE)
        seconds = measure_recovery_s(requests, began=began, limit_s=PATIENCE_S if is_promised else RECOVERY_S_MAX)
        assert seconds < PATIENCE_S, f"the other members did not recover from {name}"
        time.sleep(run.stretch_s / 3)  # a needless second move would come now
    run.pauses_s.setdefault(name if is_promised else f"{name}, without a promised recovery", []).append(seconds)
    run.note_leader_changes(name, before, explained=int(role == "leader"))


def _succeeds(node: Deployment, method: str, value: bytes | None = None) -> bool:
    with suppress(OSError):
        return node.request(method, "/v1/kv/probe?timeout_s=1", value, timeout_s=1.5).status < 300
    return False


def slow_recoveries(pauses_s: dict[str, list[float]]) -> list[str]:
    worst = {name: max(pauses_s[name]) for name in GRAY if name in pauses_s}
    return [f"{name}: recovery took {seconds:.1f} s" for name, seconds in worst.items() if seconds > RECOVERY_S_MAX]


GRAY: Final = {
    f"{fault} at a {role}": partial(impair, fault, role) for fault in FAULTS for role in ("leader", "follower")
}
