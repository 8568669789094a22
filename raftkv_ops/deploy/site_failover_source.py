"""Chooses the node whose data survives a failover to a standby site.

`site_failover.py` gathers the facts, and acts on the result.

A run records its choice on most hosts of the zone before it recovers that node. A later run must follow any choice
that may have been recovered, or the zone would get two clusters.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence, Set
from enum import Enum, auto
from typing import NamedTuple

__all__ = ["Choice", "Progress", "Records", "StoppedNode", "Verdict", "choose_data", "find_progress", "find_suspects"]


class Choice(NamedTuple):
    epoch: str
    """The epoch (cluster incarnation) that is abandoned."""
    node_id: str
    """The node whose data seeds the new cluster."""


class Records(NamedTuple):
    """The choices of a surviving node that earlier take-over attempts recorded on the zone's hosts."""

    choices: Sequence[Choice]
    """One choice per host that has a record."""
    hosts: int
    hosts_away: int

    def most_common(self) -> list[Choice]:
        return [choice for choice, _count in Counter(self.choices).most_common()]

    def rivals_of(self, choice: Choice) -> list[Choice]:
        """Return the recorded choices that compete with `choice` and may have reached a majority of the hosts.

        A choice names the node whose data seeds the new cluster. Two choices compete if they abandon the same old
        cluster (epoch). An unreachable host may hold any choice.
        """
        rivals = []
        for other, count in Counter(self.choices).most_common():
            may_have_majority = 2 * (count + self.hosts_away) > self.hosts
            if other != choice and other.epoch == choice.epoch and may_have_majority:
                rivals.append(other)
        return rivals


class Progress(Enum):
    """How far an earlier failover to the standby site (`raftkv deploy --take-over`) got.

    It is derived from the deployment folder and the running nodes.
    """

    FOLDER_REWRITTEN = auto()
    """A run from this folder has given up the old site. Its node may still have to be recovered."""
    RECOVERED_ELSEWHERE = auto()
    """A run from another copy of the folder has recovered its node. This folder must follow."""
    NOT_BEGUN = auto()
    """The nodes must be stopped and compared."""


def find_progress(
    records: Records, kept_nodes: Set[str], epochs_with_leader: Set[str], recovered: Sequence[Choice]
) -> tuple[Progress, Choice | None]:
    """Return how far an earlier failover to this zone got, and which node it chose to recover; None if not begun.

    A failover records its choice on the hosts, then drops the old site from the cluster's folder, and then recovers
    the chosen node. An epoch identifies a cluster. `kept_nodes` are the folder's nodes if the old site is dropped,
    and otherwise empty. `recovered` are the nodes that already run as a cluster of one.
    """
    for choice in records.most_common():
        is_folder_rewritten = choice.node_id in kept_nodes
        is_old_cluster_back = choice.epoch in epochs_with_leader
        if is_folder_rewritten and not is_old_cluster_back and not records.rivals_of(choice):
            return Progress.FOLDER_REWRITTEN, choice
    for choice in recovered:
        # This folder still has the old site, so the failover was run from another admin's copy.
        if choice in records.choices:
            return Progress.RECOVERED_ELSEWHERE, choice
    return Progress.NOT_BEGUN, None


class StoppedNode(NamedTuple):
    """A stopped node that has data, with the end of its log."""

    node_id: str
    epoch: str
    log_term: int
    log_index: int


class Verdict(Enum):
    """The outcome of choosing the node whose data seeds the new cluster."""

    EARLIER_CHOICE = auto()
    """An earlier run chose a node that may have been recovered since."""
    RIVAL_CHOICES = auto()
    """Earlier runs chose several nodes that may have been recovered, so no choice is safe."""
    RECOVERED_ALONE = auto()
    """Starting the only node that has data showed that an earlier failover attempt had already recovered it."""
    NEWEST_LOG = auto()
    """No node can have been recovered, so the newest log wins, as in an election."""
    NO_COMMON_EPOCH = auto()
    """No node has data, or their logs cannot be compared."""


def find_suspects(records: Records, nodes: Sequence[StoppedNode]) -> set[str]:
    """Return the ids of nodes that an earlier failover attempt chose and may already have recovered.

    A node is included only if no other node has data that would show whether the recovery happened.

    They must be started before `choose_data`, because only a running node tells whether it is the only member.
    """
    if _find_binding_choices(records, nodes).choices:
        return set()
    epochs = {node.epoch for node in nodes}
    suspects = set()
    for choice in records.choices:
        is_alone = all(node.node_id == choice.node_id for node in nodes)
        if is_alone and choice.epoch not in epochs:
            suspects.add(choice.node_id)
    return suspects


def choose_data(
    records: Records, nodes: Sequence[StoppedNode], recovered: Choice | None
) -> tuple[Verdict, list[Choice]]:
    """Choose the stopped node whose data seeds the new cluster. Return why, with that choice or all competing ones.

    A node that an earlier attempt chose, and may already have recovered, comes first, or there could be two clusters.
    `recovered` is an earlier choice that is known to be recovered.
    """
    possibly_recovered = _find_binding_choices(records, nodes)
    if possibly_recovered.choices:
        choice = possibly_recovered.most_common()[0]
        rivals = possibly_recovered.rivals_of(choice)
        if rivals:
            return Verdict.RIVAL_CHOICES, [choice, *rivals]
        return Verdict.EARLIER_CHOICE, [choice]
    if recovered:
        return Verdict.RECOVERED_ALONE, [recovered]

    are_logs_of_one_cluster = len({node.epoch for node in nodes}) == 1
    if not are_logs_of_one_cluster:
        return Verdict.NO_COMMON_EPOCH, []
    newest = max(nodes, key=lambda node: (node.log_term, node.log_index))
    return Verdict.NEWEST_LOG, [Choice(newest.epoch, newest.node_id)]


def _find_binding_choices(records: Records, nodes: Sequence[StoppedNode]) -> Records:
    """Return the choices of earlier failover attempts that must be honoured.

    A choice is binding if it abandons a cluster (epoch) that one of `nodes` belongs to, and the chosen node may
    already be recovered.
    """
    epochs = {node.epoch for node in nodes}
    unrecovered = {Choice(node.epoch, node.node_id) for node in nodes}
    return records._replace(
        choices=[choice for choice in records.choices if choice.epoch in epochs and choice not in unrecovered]
    )
