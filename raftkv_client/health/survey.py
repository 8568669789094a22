"""What the checks read, and what they yield."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final, Literal, NamedTuple

__all__ = ["SEVERITIES", "Finding", "Member", "Status", "Survey", "figure", "listed", "log_syncs", "size"]

Status = Mapping[str, Any]
"""A node's `/v1/status`. Older releases lack some fields, and callers other than admins get some of them empty."""
Member = Mapping[str, Any]
"""A member as in `/v1/members`."""

SEVERITIES: Final = ("critical", "warning", "note")
"""Critical: requests fail, or data is exposed or wrong. Warning: act before that happens. A note needs no action."""


class Finding(NamedTuple):
    """One result of a check, in plain text."""

    check: str
    """The name of the check; docs/run/health.md lists them."""
    severity: Literal["critical", "warning", "note"]
    node_id: str | None
    summary: str
    remedy: str
    command: str = ""
    """The command that belongs to the remedy. Words in capitals stand for what the user must choose."""


class Survey(NamedTuple):
    """The answers of a cluster's members at about one moment."""

    asked: str
    """The node that asked the others; "" if no node answered."""
    statuses: Mapping[str, Status]
    """By node id. Empty for a member that runs but cannot send its status; absent for one that did not answer."""
    members: Sequence[Member]
    """As the leader sees them, or as the asked node does without a leader."""
    has_asked_all: bool = True
    """False if nobody asked the members that are not in `statuses`."""

    @property
    def own(self) -> Status:
        return self.statuses.get(self.asked, {})

    @property
    def leader(self) -> str | None:
        return self.own.get("leader")

    @property
    def answers(self) -> dict[str, Status]:
        """The statuses that are not empty, in the order of their node ids."""
        return {node_id: status for node_id, status in sorted(self.statuses.items()) if status}

    @property
    def voters(self) -> list[str]:
        return [member["node_id"] for member in self.members if member["role"] not in ("learner", "observer")]

    @property
    def observers(self) -> list[str]:
        return [member["node_id"] for member in self.members if member["role"] == "observer"]

    @property
    def away(self) -> list[str]:
        """The voters that cannot be reached."""
        return [node_id for node_id in self.unreachable if node_id in self.voters]

    @property
    def unreachable(self) -> list[str]:
        """The members that cannot be reached. If the engine does not know that, those that were asked in vain."""
        return [
            member["node_id"]
            for member in self.members
            if member["role"] != "learner"
            and not member["reachable"]
            and (member["reachable"] is False or (self.has_asked_all and member["node_id"] not in self.statuses))
        ]

    @property
    def is_outsider(self) -> bool:
        """Whether the asked node takes no part in the cluster, so that its view of the members means nothing."""
        return any(each["check"] in ("removed", "wrong_address") for each in self.own.get("findings", ()))

    @property
    def checking(self) -> list[str]:
        """The members that are still finding out whether they would come back after a restart."""
        return [node_id for node_id, status in self.answers.items() if status.get("restart_check") == "running"]


def figure(status: Status, part: str, name: str) -> Any:
    """Return one of a node's figures; None if it has no such figure."""
    return status.get("figures", {}).get(part, {}).get(name)


def log_syncs(status: Status) -> tuple[Any, Any]:
    """Return how often a node has synced its log, and the seconds that this took; None for an engine that does not
    say. The sidecar has its own log and names."""
    if (syncs := figure(status, "consensus", "log_syncs")) is not None:
        return syncs, figure(status, "consensus", "log_sync_seconds")
    return figure(status, "consensus", "groups"), figure(status, "consensus", "sync_s_total")


def listed(names: Iterable[str]) -> str:
    """Join names as in a sentence: `a, b and c`."""
    *first, last = names
    return f"{', '.join(first)} and {last}" if first else last


def size(number: float) -> str:
    """Return a number of bytes with its unit."""
    for unit in ("bytes", "KiB", "MiB", "GiB"):
        if number < 1_024:
            return f"{number:,.{1 if unit == 'GiB' else 0}f} {unit}"
        number /= 1_024
    return f"{number:,.1f} TiB"
