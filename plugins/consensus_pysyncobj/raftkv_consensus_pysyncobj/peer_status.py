"""Report the members' status for users, as this node or as the leader sees it."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from typing import Final

import msgspec

from raftkv_consensus_pysyncobj.messages import Answer, MembersAsked
from raftkv_consensus_pysyncobj.shared_state import RaftNode
from raftkv_core.errors import Unavailable
from raftkv_core.interfaces.consensus import MemberStatus, Role
from raftkv_server.ipc.frames import UNDECODABLE

__all__ = ["PeerStatus"]

DESCRIBED: Final = "described"
"""The response code for a node description."""

_decoder: Final = msgspec.msgpack.Decoder(list[MemberStatus])


class PeerStatus:
    """Reports the status of all cluster members, from this node's own view or by querying the leader."""

    def __init__(self, engine: RaftNode) -> None:
        self._engine = engine

    def local_view(self) -> list[MemberStatus]:
        """Return the status as far as this node knows it. Members that an uncommitted change would remove are still
        listed, and those that it would add count as learners."""
        engine = self._engine
        newest = {member.node_id: member.address for member in engine.members()}
        found = {**engine.membership.committed, **engine.adding, **newest}
        if engine.started:
            return [self._status(node_id, address) for node_id, address in found.items()]
        return [MemberStatus(node_id, address, None, None, None, None) for node_id, address in found.items()]

    def _status(self, node_id: str, address: str) -> MemberStatus:
        """Describe a member as this node sees it. Only the leader knows its match index and lag."""
        engine = self._engine
        is_me = node_id == engine.me
        match_index = None
        lag = None
        if engine.leads:
            match_index = engine.log.synced_index if is_me else engine.raft.match(node_id)
            lag = engine.log.last_index - match_index

        link = engine.peers.links.get(node_id)
        is_connected = link is not None and link.connected
        is_reachable = is_me or (is_connected and not self._is_silent(node_id))
        role = self._role_of(node_id)
        return MemberStatus(node_id, address, role, reachable=is_reachable, match_index=match_index, lag=lag)

    def _role_of(self, node_id: str) -> Role | None:
        """Return a member's role; None for a voter while no leader is known."""
        if node_id not in self._engine.membership.committed:
            return "learner"
        leader = self._engine.raft.election.leader
        if leader is None:
            return None
        return "leader" if node_id == leader else "follower"

    def _is_silent(self, node_id: str) -> bool:
        """Whether this node leads and has not heard from a peer for a while; every peer responds to the leader
        constantly.
        """
        engine = self._engine
        follower = engine.raft.followers.get(node_id)
        heard_at = 0.0 if follower is None else follower.heard_at
        return engine.leads and engine.context.clock.monotonic() - heard_at > engine.silence_s

    def metrics(self) -> dict[str, int | float]:
        """Metrics of the engine."""
        engine = self._engine
        return {
            "round": engine.replicator.rounds_begun,
            "elections": engine.replicator.elections,
            "unrequested_term": engine.replicator.unrequested_term,
            "transfer_term": engine.replicator.transfer_term,
            "terms_led": engine.replicator.terms_led,
            "committed_unapplied": max(0, engine.raft.commit - engine.machine.applied.index),
            "send_queue_bytes": sum(map(engine.peers.queued_bytes, engine.peers.links)),
            "streams_installed": engine.installs,
            "peer_sent_bytes": engine.peers.traffic.sent_bytes,
            "peer_received_bytes": engine.peers.traffic.received_bytes,
            "peer_round_trips": engine.replicator.round_trips,
            "peer_round_trip_seconds": engine.replicator.round_trips_s,
        }

    async def leader_view(self, timeout_s: float) -> Sequence[MemberStatus]:
        """Return the members' statuses as the leader sees them, or the local view if no leader responds."""
        engine = self._engine
        leader = engine.raft.election.leader if engine.started else None
        if leader is not None and leader != engine.me:
            return await self._query_peer(leader, timeout_s) or self.local_view()
        return self.local_view()

    async def _query_peer(self, peer: str, timeout_s: float) -> list[MemberStatus]:
        """Request the members' statuses from a peer; empty if it is not the leader, or gives no usable response."""
        engine = self._engine
        with suppress(Unavailable, *UNDECODABLE):
            answer = await engine.call(peer, MembersAsked, engine.deadline(timeout_s))
            if answer is not None and not answer.refused:
                return _decoder.decode(answer.data)
        return []

    async def description_of(self, peer: str, timeout_s: float) -> bytes:
        """Request a peer's encoded node status. Implements `Consensus.ask_description`."""
        engine = self._engine
        answer = await engine.call(peer, lambda number: MembersAsked(~number), engine.deadline(timeout_s))
        if answer is None:
            raise Unavailable(f"{peer} did not answer; retry")
        return answer.data

    def handle_request(self, peer: str, message: MembersAsked) -> None:
        """Respond to a peer's request for this node's status or, as the leader, for all members' statuses."""
        engine = self._engine
        is_description_request = message.id < 0
        if is_description_request:
            engine.send(peer, Answer(message.id, 0, 0, "", DESCRIBED, engine.context.describe()))
            return
        refused = "" if engine.leads else f"{engine.me} is no longer the leader"
        data = b"" if refused else msgspec.msgpack.encode(self.local_view())
        engine.send(peer, Answer(message.id, 0, 0, refused, "", data))
