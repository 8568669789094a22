"""Decides which members a joining node replaces, and which role it gets. `cluster.py` acts on the result."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from typing import Any, NamedTuple

__all__ = ["Join", "Wait", "is_observer", "plan_join"]

Members = Sequence[Mapping[str, Any]]


class Join(NamedTuple):
    """Add the node, and then remove the members that had its address."""

    predecessors: set[str]
    is_observer: bool


class Wait(NamedTuple):
    """Another address is changing hands, and its former member still counts for the majority."""

    address: str


def plan_join(members: Members, node_id: str, address: str, role: str) -> Join | Wait:
    """Decide on a node's request to join at an address. A join that has begun may always be finished."""
    has_begun = any(each["node_id"] == node_id for each in members)
    if not has_begun:
        for other, count in _count_by_address(members).items():
            if count > 1 and other != address:
                return Wait(other)
    predecessors = {each["node_id"] for each in members if each["address"] == address} - {node_id}
    return Join(predecessors, is_observer(members, node_id, role, predecessors))


def is_observer(members: Members, node_id: str, role: str, predecessors: Collection[str] = ()) -> bool:
    """Decide a node's role. Unless `role` is given, a member keeps its own, and a new one gets its predecessors'."""
    if role:
        return role == "observer"
    roles = {each["node_id"]: each["role"] for each in members if each["role"] != "learner"}
    if node_id in roles:
        return bool(roles[node_id] == "observer")
    return any(roles.get(each) == "observer" for each in predecessors)


def _count_by_address(members: Members) -> Counter[str]:
    """Count the members at each address, except lost learners: these stay if the leader that added them was lost."""
    return Counter(each["address"] for each in members if each["role"] != "learner" or each["reachable"])
