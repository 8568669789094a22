"""Check that no other member already belongs to a cluster, before bootstrapping a new one.

Without this check, a node that lost its disk but still has `bootstrap` set would start a second cluster beside its
old one. A single-node cluster has no peer to query, so the node listens briefly instead: members that know it keep
dialling it. When several members bootstrap at once, they query each other. Each then writes the same first entry,
which is as safe as if only one did, or finds that another was quicker and waits for it.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import msgspec

from raftkv_consensus_pysyncobj.handshake import lost_disk_message
from raftkv_consensus_pysyncobj.peer_connection import CONNECTION_ERRORS, PeerError
from raftkv_consensus_pysyncobj.peer_transport import BACKOFF_S, HANDSHAKE_TIMEOUT_S
from raftkv_consensus_pysyncobj.shared_state import RaftNode
from raftkv_core.errors import IdentityMismatch
from raftkv_core.interfaces.consensus import Member
from raftkv_server.ipc.frames import UNDECODABLE

__all__ = ["STATUS_BYTES_MAX", "BootstrapCheck", "BootstrapStatus"]

STATUS_BYTES_MAX: Final = 64 << 10
RETRY_INTERVAL_S: Final = 0.2
LOG_INTERVAL_S: Final = 5.0
_REMEDY: Final = (
    "start them; if one was replaced or removed, correct cluster.members in every node's file and restart"
)
LISTEN_S: Final = 2 * BACKOFF_S[1]
"""How long a single node listens before bootstrapping: enough for any member that knows it to connect."""


class BootstrapStatus(msgspec.Struct, array_like=True, frozen=True):
    """A node's cluster membership, as reported to a peer that is about to bootstrap."""

    begun: bool
    """Whether the node belongs to a cluster."""
    members: dict[str, str]
    """Addresses by node id: the members of its cluster, else the members that it would bootstrap with, if any."""
    directories: dict[str, str]
    """Ids of data directories by node id: for the members of its cluster, else only its own."""


_encode: Final = msgspec.msgpack.Encoder().encode
_decoder: Final = msgspec.msgpack.Decoder(BootstrapStatus)


class BootstrapCheck:
    """Queries the other members for an existing cluster before a bootstrap, and responds to their queries."""

    def __init__(self, engine: RaftNode) -> None:
        self._engine = engine
        self._initial_members: dict[str, str] = {}
        identity = engine.context.identity
        self.directories = {identity.node_id: identity.directory_id} if identity.directory_id else {}
        """Data directory ids of the founding members, as far as they have responded."""

    # ---------------------------------------------------------------- responses to peers

    def encode_status(self) -> bytes:
        """Encode this node's response to a peer's pre-bootstrap query."""
        engine = self._engine
        begun = engine.log.last_index > 0 or bool(engine.membership.latest)
        if begun:
            members = {member.node_id: member.address for member in engine.members()}
            return _encode(BootstrapStatus(True, members, engine.membership.directories))
        return _encode(BootstrapStatus(False, self._initial_members, self.directories))

    # ---------------------------------------------------------------- requests to peers

    async def run(self, members: Sequence[Member]) -> bool:
        """Query the other founding members until all have responded, and return whether to bootstrap a new cluster.

        False means that a peer has already bootstrapped it. Raises IdentityMismatch if this node does not fit in.
        """
        engine = self._engine
        log = engine.context.logger
        clock = engine.context.clock
        self._initial_members = {member.node_id: member.address for member in members}
        pending_peers = {member.node_id: "" for member in members if member.node_id != engine.me}
        is_only_member = not pending_peers
        if is_only_member:
            await self._listen_for_existing_cluster()
            return True

        log.info("checking before bootstrap that no peer is already in a cluster", peers=list(pending_peers))
        next_log_at = clock.monotonic() + LOG_INTERVAL_S
        while True:
            may_bootstrap = await self._query_pending_peers(pending_peers)
            if not may_bootstrap:
                return False
            if not pending_peers:
                return True
            if clock.monotonic() >= next_log_at:
                next_log_at = clock.monotonic() + LOG_INTERVAL_S
                log.info(
                    "waiting for all nodes in cluster.members to respond before bootstrapping",
                    waiting_for=pending_peers,
                    remedy=_REMEDY,
                )
            await clock.sleep(RETRY_INTERVAL_S)

    async def _listen_for_existing_cluster(self) -> None:
        """Raise IdentityMismatch if an existing cluster dials this node, which is about to bootstrap alone."""
        engine = self._engine
        await engine.context.clock.sleep(LISTEN_S)
        peer = engine.peers.handshaker.contacted_by
        if peer:
            raise IdentityMismatch(f"cannot bootstrap: {peer} knows this node, and {lost_disk_message(engine.me)}")

    async def _query_pending_peers(self, pending: dict[str, str]) -> bool:
        """Query each pending peer once. Return False as soon as one has already bootstrapped the cluster.

        `pending` maps peer ids to their last connection error. A peer that responds is removed from it.
        """
        log = self._engine.context.logger
        for node_id in list(pending):
            try:
                status = await self._query(node_id)
            except (*CONNECTION_ERRORS, PeerError) as error:
                pending[node_id] = str(error) or type(error).__name__
                continue
            del pending[node_id]
            if not self._allows_bootstrap(node_id, status):
                log.info("a peer has already bootstrapped this cluster; waiting to join", peer=node_id)
                return False
            log.info("bootstrap check: peer is not in a cluster yet", peer=node_id, still_asked=list(pending))
        return True

    async def _query(self, node_id: str) -> BootstrapStatus:
        peers = self._engine.peers
        connection = await peers.connect(node_id, self._initial_members[node_id], "ask")
        try:
            return _decoder.decode(
                await peers.with_timeout(connection.receive_bytes(STATUS_BYTES_MAX), HANDSHAKE_TIMEOUT_S)
            )
        except UNDECODABLE as error:
            raise PeerError(f"{node_id} sent an invalid response to the bootstrap check: {error}") from error
        finally:
            connection.close()

    def _allows_bootstrap(self, node_id: str, status: BootstrapStatus) -> bool:
        """Return whether a peer's reported membership, `status`, lets this node bootstrap a new cluster.

        Returns False if the peer has already bootstrapped the cluster that this node belongs to. Raises
        IdentityMismatch if the peer's members conflict with this node's.
        """
        is_peer_in_cluster = status.begun
        if not is_peer_in_cluster:
            self._record_founding_member(node_id, status)
            return True

        me = self._engine.me
        if me not in status.members:
            raise IdentityMismatch(
                f"cannot bootstrap: {node_id} is already in a cluster, whose members are "
                f"{_format_members(status.members)}; to join it, set node.bootstrap = false, and node.join_addr "
                "(JOIN_ADDR) to the management address of a member"
            )
        my_directory_id = self._engine.context.identity.directory_id
        has_lost_disk = me in status.directories and status.directories[me] != my_directory_id
        if has_lost_disk:
            raise IdentityMismatch(f"cannot bootstrap: according to {node_id}, {lost_disk_message(me)}")
        return False

    def _record_founding_member(self, node_id: str, status: BootstrapStatus) -> None:
        """Record a peer's data directory id. Raises IdentityMismatch if it would bootstrap with other members."""
        if status.members and status.members != self._initial_members:
            raise IdentityMismatch(
                f"{node_id} is set to bootstrap with different members than this node: there "
                f"{_format_members(status.members)}, here {_format_members(self._initial_members)}; give every "
                "node the same cluster.members"
            )
        if node_id in status.directories:
            self.directories[node_id] = status.directories[node_id]


def _format_members(members: dict[str, str]) -> str:
    return ", ".join(f"{node_id} ({address})" for node_id, address in sorted(members.items()))
