"""Convert between the protocol's messages and the core's types."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final

from raftkv_consensus_sidecar_grpc.generated import consensus_pb2 as pb
from raftkv_core.interfaces.consensus import Entry, Finding, Machine, Member, MemberStatus, Position, Role

__all__ = [
    "entries_of",
    "finding_of",
    "member_status",
    "members_of",
    "members_to_proto",
    "metrics_of",
    "node_state",
    "observers_of",
    "position_of",
    "position_to_proto",
    "role_of",
    "timeout_ms",
]

_ROLES: Final[dict[int, Role]] = {
    pb.ROLE_LEADER: "leader",
    pb.ROLE_FOLLOWER: "follower",
    pb.ROLE_CANDIDATE: "candidate",
    pb.ROLE_LEARNER: "learner",
    pb.ROLE_OBSERVER: "observer",
    pb.ROLE_STARTING: "starting",
    pb.ROLE_STOPPED: "stopped",
}


def role_of(role: int) -> Role | None:
    """Return the role's name; None if unspecified."""
    return _ROLES.get(role)


def position_of(position: pb.Position) -> Position:
    return Position(position.index, position.term)


def position_to_proto(position: Position) -> pb.Position:
    return pb.Position(index=position.index, term=position.term)


def entries_of(entries: Sequence[pb.Entry]) -> list[Entry]:
    """Convert log entries from protobuf to the core's type. `EntryKind` has the same numbers on both sides."""
    return [Entry(entry.index, entry.term, int(entry.kind), entry.data) for entry in entries]


def members_of(membership: pb.Membership) -> list[Member]:
    """Return the voting members."""
    return [Member(each.node_id, each.address) for each in membership.members if not each.learner]


def observers_of(membership: pb.Membership) -> list[Member]:
    return [Member(each.node_id, each.address, is_observer=True) for each in membership.members if each.observer]


def members_to_proto(members: Sequence[Member]) -> list[pb.Member]:
    return [
        pb.Member(node_id=member.node_id, address=member.address, directory_id=member.directory_id)
        for member in members
    ]


def member_status(status: pb.MemberStatus) -> MemberStatus:
    return MemberStatus(
        status.member.node_id,
        status.member.address,
        role_of(status.role),
        reachable=status.reachable if status.HasField("reachable") else None,
        match_index=status.match_index if status.HasField("match_index") else None,
        lag=status.lag if status.HasField("lag") else None,
    )


def finding_of(found: pb.Finding) -> Finding:
    return Finding(
        found.check,
        "critical" if found.critical else "warning",
        found.summary,
        found.remedy,
        found.command,
        found.member,
    )


def node_state(machine: Machine) -> pb.NodeState:
    """Return the store's current position and identity."""
    history_id = machine.history_id
    return pb.NodeState(
        applied=position_to_proto(machine.applied),
        durable=position_to_proto(machine.durable),
        history_id=history_id,
        cluster_id=machine.cluster_id.hex() if history_id else "",
    )


def metrics_of(metrics: Mapping[str, float]) -> dict[str, int | float]:
    """Turn whole numbers back into integers, as the protocol has only floats."""
    return {name: int(value) if value.is_integer() else value for name, value in metrics.items()}


def timeout_ms(timeout_s: float) -> int:
    """Convert to milliseconds, but at least 1, as 0 could mean that there is no timeout."""
    return max(1, int(timeout_s * 1_000))
