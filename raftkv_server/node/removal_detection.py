"""Finds out whether this node was removed from its cluster.

A removed node gets no more entries, so its own log may never show the removal. While it knows no leader, it queries
the other members. With `auto_join`, all members that it knows may have been replaced too; it then queries
`join_addr`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Final

from raftkv_core.config import NodeSettings
from raftkv_core.interfaces.consensus import Clock, Consensus
from raftkv_core.values import Finding
from raftkv_server.node.join import find_serving_members
from raftkv_server.node.status_exchange import member_ids, query_peer_statuses

__all__ = ["RemovalCheck"]

INTERVAL_S: Final = 3.0


class RemovalCheck:
    """Polls the peers, while no leader is known, to detect that this node was removed from the cluster."""

    def __init__(self, node: NodeSettings, engine: Consensus, clock: Clock) -> None:
        self._node = node
        self._engine = engine
        self._clock = clock
        self._newer_members: list[str] = []
        """The members at a peer that has applied all that this node knows of; empty if none has responded."""
        self._serving_members: list[str] = []
        """The members at `join_addr`, while no peer responds. They may be those of a restored or a new cluster."""

    async def run(self, is_starved: Callable[[], bool]) -> None:
        """Check every `INTERVAL_S` whether this node was removed from the cluster, until cancelled.

        The check is skipped while `is_starved()`: the node then hears from its leader but receives no entries, and
        large status responses would block its other connections.
        """
        while True:
            await self._clock.sleep(INTERVAL_S)
            if not is_starved():
                await self.check()

    async def check(self) -> None:
        """While no leader is known, fetch the member list from an up-to-date peer, or else from `join_addr`."""
        if self._engine.status().leader is not None:
            self._newer_members = []
            self._serving_members = []
            return

        others = [each for each in member_ids(self._engine) if each != self._node.id]
        statuses = [each for each in (await query_peer_statuses(self._engine, others)).values() if each]
        newest = max(statuses, key=lambda status: status["applied_index"], default=None)
        # A peer that is behind may not know yet that this node was added.
        if newest is not None and newest["applied_index"] >= self._engine.status().last_index:
            self._newer_members = [member["node_id"] for member in newest["members"]]

        must_query_join_addr = self._node.auto_join and others and not statuses
        self._serving_members = await find_serving_members(self._node) if must_query_join_addr else []

    def findings(self) -> Iterator[Finding]:
        """Report that this node was removed.

        Call it only while no leader is known. A member stays listed until its removal is committed.
        """
        members = self._newer_members or [member.node_id for member in self._engine.member_statuses()]
        if members and self._node.id not in members:
            yield self._finding(f"the node was removed; the members are {', '.join(members)}")
        elif self._serving_members and self._node.id not in self._serving_members:
            yield self._finding(
                "the node was removed, or its cluster was replaced; the members at node.join_addr are "
                + ", ".join(self._serving_members)
            )

    def _finding(self, summary: str) -> Finding:
        if self._node.auto_join:
            remedy = (
                "To rejoin, it needs a leader among the others. Move its data directory aside, and keep that "
                "until you have checked the cluster's data. If a member has run here since, give the node that "
                "member's volume instead"
            )
        else:
            remedy = "Stop it for good, move its data directory aside, and have a new node join with another node id"
        return Finding("removed", "critical", summary, remedy)
