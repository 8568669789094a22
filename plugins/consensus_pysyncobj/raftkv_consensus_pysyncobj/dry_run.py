"""Try new connections to the members, as this node would open them after a restart.

These connections are of the kind "ask", which every release supports and which replaces no existing connection.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence

from raftkv_consensus_pysyncobj.peer_connection import CONNECTION_ERRORS, PeerError
from raftkv_consensus_pysyncobj.peer_transport import PeerTransport
from raftkv_core.interfaces.consensus import ConsensusContext
from raftkv_server.tls import MemberTlsSettings

__all__ = ["try_members"]


async def try_members(
    context: ConsensusContext, tls: MemberTlsSettings, members: Mapping[str, Sequence[str]]
) -> dict[str, str]:
    """Dial each member, and return the errors of the unreachable ones by node id.

    Raises ConfigError for unusable files.
    """
    peers = PeerTransport(context, context.secret, silence_s=0, queue_bytes_max=0, tls=tls)  # it gets no links

    async def dial_error(node_id: str) -> str:
        reasons = []
        for address in dict.fromkeys(members[node_id]):
            try:
                (await peers.connect(node_id, address, "ask")).close()
            except (*CONNECTION_ERRORS, PeerError) as error:
                reasons.append(f"{address}: {str(error) or type(error).__name__}")
            else:
                return ""
        return "; ".join(reasons)

    reasons = await asyncio.gather(*map(dial_error, members))
    return {node_id: reason for node_id, reason in zip(members, reasons, strict=True) if reason}
