"""Decides which members a joining node replaces, and which role it gets. `cluster.py` acts on the result."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from typing import Any, NamedTuple

__all__ = ["Join", "Wait", "is_observer", "plan_join"]

Members = Sequence[Mapping[str, Any]]


class Join(NamedTuple):
    """Decision to add the joining node, and then remove the members that had its address."""

    predecessors: set[str]
    is_observer: bool


class Wait(NamedTuple):
    """Decision to defer a join: the member at `address` is being replaced, and still counts towards the quorum."""

    address: str


def plan_join(members: Members, node_id: str, address: str, role: str) -> Join | Wait:
    """Decide whether a node may join now, and which members it replaces. A started join may always finish."""
    has_begun = any(each["node_id"] == node_id for each in members)
    if not has_begun:
        for other, count in _count_by_address(members).items():
            if count > 1 and other != address:  # two members at one address: a replacement is in progress
                return Wait(other)
    predecessors = {each["node_id"] for each in members if each["address"] == address} - {node_id}
    return Join(predecessors, is_observer(members, node_id, role, predecessors))


def is_observer(members: Members, node_id: str, role: str, predecessors: Collection[str] = ()) -> bool:
    """Return whether a node should be a non-voting observer.

    Unless `role` is given, a member keeps its role, and a new member inherits that of the members it replaces.
    """
    if role:
        return role == "observer"
    roles = {each["node_id"]: each["role"] for each in members if each["role"] != "learner"}
    if node_id in roles:
        return bool(roles[node_id] == "observer")
    return any(roles.get(each) == "observer" for each in predecessors)


def _count_by_address(members: Members) -> Counter[str]:
    """Count the members at each address, ignoring unreachable learners, which a failed leader can leave behind."""
    return Counter(each["address"] for each in members if each["role"] != "learner" or each["reachable"])
