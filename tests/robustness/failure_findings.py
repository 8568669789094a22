"""Checks that `writes_fail` and `reads_fail` spare routine events, and end with their cause."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

from raftkv_testing.deployment import Deployment, wait_for
from tests.robustness.cluster import PATIENCE_S, Cluster

__all__ = ["assert_failure_findings_end", "forbidding_new_warnings"]

METHODS = {"writes_fail": "PUT", "reads_fail": "GET"}
POLL_INTERVAL_S = 1.0


def _findings(cluster: Cluster, node: Deployment) -> list[dict[str, str]]:
    status = cluster.status(node) or {}
    return [each for each in status.get("findings", ()) if each["check"] in METHODS]


def _warnings(cluster: Cluster) -> dict[tuple[str, str], str]:
    """Return the summary of each warning, by node id and check."""
    return {
        (node.node_id, each["check"]): each["summary"]
        for node in cluster.nodes.values()
        for each in _findings(cluster, node)
        if each["severity"] == "warning"
    }


@contextmanager
def forbidding_new_warnings(cluster: Cluster, event: str) -> Iterator[None]:
    """Fail if a node warns of recurring failures during the block, unless an earlier fault has left that finding."""
    earlier = {(node.node_id, each["check"]) for node in cluster.nodes.values() for each in _findings(cluster, node)}
    is_over = threading.Event()

    def collect() -> dict[tuple[str, str], str]:
        seen = {}
        while not is_over.wait(POLL_INTERVAL_S):
            seen |= _warnings(cluster)
        return seen | _warnings(cluster)

    with ThreadPoolExecutor(1) as thread:
        collected = thread.submit(collect)
        try:
            yield
        finally:
            is_over.set()
    new = {source: summary for source, summary in collected.result().items() if source not in earlier}
    assert not new, f"{event!r} has raised a warning: {new}"


def assert_failure_findings_end(cluster: Cluster) -> None:
    """Once the faults are healed, the warnings end by themselves, and the other findings with the next success."""
    wait_for(lambda: not _warnings(cluster), "the end of the warnings of failing requests", PATIENCE_S)
    for node in cluster.nodes.values():
        for check in [each["check"] for each in _findings(cluster, node)]:
            status = node.served(METHODS[check], "/v1/kv/probe").status
            remaining = [each["check"] for each in _findings(cluster, node)]
            assert check not in remaining, f"{node.node_id} reports {check} after a response {status}"
