"""Moves the lead among real members, and compares their data."""

from __future__ import annotations

from collections.abc import Sequence

from raftkv_testing.deployment import wait_for
from tests.support.cluster import PATIENCE_S, ClusterNode


def lead(node: ClusterNode) -> None:
    """Make the node the leader."""
    handed = f"/v1/leader?node_id={node.node_id}"
    wait_for(lambda: node.request("POST", handed, port=node.management_port).status == 204, "a hand-over")
    wait_for(lambda: node.status()["role"] == "leader", f"{node.node_id} leads")


def compare(members: Sequence[ClusterNode]) -> None:
    """Check that all members applied the same entries, hold the same data and report no difference."""

    def at_rest() -> list[dict[str, object]]:
        said = [node.status() for node in members]
        return said if len({each["applied_index"] for each in said}) == 1 else []

    said = wait_for(at_rest, "all have applied the same", PATIENCE_S)
    assert len({(each["digest"], each["revision"]) for each in said}) == 1, said
    assert [each["alarms"] for each in said] == [[]] * len(members)
