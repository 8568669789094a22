"""The input (`Survey`) and output (`Finding`) of the cluster health checks."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final, Literal, NamedTuple

__all__ = ["SEVERITIES", "Finding", "Member", "Status", "Survey", "figure", "listed", "log_syncs", "size"]

Status = Mapping[str, Any]
"""A node's `/v1/status`. Callers other than admins get some of its fields empty."""
Member = Mapping[str, Any]
"""A member as in `/v1/members`."""

SEVERITIES: Final = ("critical", "warning", "note")
"""Critical: requests fail, or data is exposed or wrong. Warning: act before that happens. A note needs no action."""


class Finding(NamedTuple):
    """One result of a cluster health check, in plain text."""

    check: str
    """The name of the check; docs/run/health.md lists them."""
    severity: Literal["critical", "warning", "note"]
    node_id: str | None
    summary: str
    remedy: str
    command: str = ""
    """The command line that applies the remedy. Words in capitals are placeholders."""


class Survey(NamedTuple):
    """The statuses of a cluster's members, collected at about the same time."""

    asked: str
    """The node that collected the statuses; "" if no node responded."""
    statuses: Mapping[str, Status]
    """By node id. Empty for a member that runs but cannot send its status; absent for one that did not respond."""
    members: Sequence[Member]
    """The member list as the leader sees it, or without a leader, as the queried node does."""
    has_asked_all: bool = True
    """False if the members missing from `statuses` were not queried."""

    @property
    def own(self) -> Status:
        return self.statuses.get(self.asked, {})

    @property
    def leader(self) -> str | None:
        return self.own.get("leader")

    @property
    def answers(self) -> dict[str, Status]:
        """The statuses of the members that responded, ordered by node id."""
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
        """The members that the engine reports as unreachable, or if it cannot tell, that did not send a status."""
        unreachable = []
        for member in self.members:
            if member["role"] == "learner" or member["reachable"]:
                continue
            is_silent = self.has_asked_all and member["node_id"] not in self.statuses
            if member["reachable"] is False or is_silent:
                unreachable.append(member["node_id"])
        return unreachable

    @property
    def is_outsider(self) -> bool:
        """Whether the queried node was removed or is at a wrong address, so that its member list is unreliable."""
        return any(each["check"] in ("removed", "wrong_address") for each in self.own.get("findings", ()))

    @property
    def checking(self) -> list[str]:
        """The members whose restart check, which tests whether they could start from their files, is still
        running.
        """
        return [node_id for node_id, status in self.answers.items() if status.get("restart_check") == "running"]


def figure(status: Status, part: str, name: str) -> Any:
    """Return a metric from a node's status by group and name; None if it is missing."""
    return status.get("figures", {}).get(part, {}).get(name)


def log_syncs(status: Status) -> tuple[Any, Any]:
    """Return a node's number of log fsyncs and their total seconds; None if its engine does not report them."""
    syncs = figure(status, "consensus", "log_syncs")
    if syncs is not None:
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
