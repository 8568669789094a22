"""Write the line of configuration that a sidecar reads from its standard input; see docs-boundary.md."""

from __future__ import annotations

import base64
from typing import Any, Final

import msgspec

from raftkv_consensus_sidecar_grpc.plugin import SidecarSettings
from raftkv_core.interfaces.consensus import ConsensusContext

__all__ = ["PROTOCOL", "Configuration"]

PROTOCOL: Final = 1

_NOT_PASSED_ON: Final = {"tcp", "node_bind", "sidecar_bind", "token_file", "program_file"}
"""Settings that only the node uses. The TLS files are passed as `tls`, all other settings under their own name."""
_TAIL_ENTRIES: Final = 10_000
_TAIL_BYTES: Final = 64 << 20
"""The default log retention while all members keep up."""


class Configuration:
    """The configuration that a node passes to its sidecar process at every start."""

    def __init__(self, context: ConsensusContext, settings: SidecarSettings) -> None:
        identity = context.identity
        self._cluster_id = identity.cluster_id
        members = {member.node_id: member.address for member in context.members}
        if not context.lists_itself:
            del members[identity.node_id]

        lease_ms = settings.leader_lease_timeout_ms or settings.heartbeat_timeout_ms
        passed_on = {
            name: value
            for name, value in msgspec.structs.asdict(settings).items()
            if name not in _NOT_PASSED_ON and not name.startswith("tls_")
        }

        self._line: dict[str, Any] = {
            "protocol": PROTOCOL,
            "node_id": identity.node_id,
            "cluster_name": identity.cluster_name,
            "directory_id": identity.directory_id,
            "directory": str(context.directory / "raft"),
            "bind": context.bind,
            "advertise": context.advertise,
            "secret": base64.b64encode(context.secret).decode(),
            "previous_secret": base64.b64encode(context.previous_secret).decode(),
            "insecure": context.insecure,
            "members": members,
            "tls": settings.tls_files._asdict() if settings.tls_certificate_file else None,
            "accept_clear_text": settings.tls_accept_clear_text,
            **passed_on,
            "keep_entries": _TAIL_ENTRIES if settings.keep_entries < 0 else settings.keep_entries,
            "keep_bytes": _TAIL_BYTES if settings.keep_bytes < 0 else settings.keep_bytes,
            # Raft's heartbeats may be rarer than a short lease, which only these messages then renew.
            "commit_timeout_ms": settings.commit_timeout_ms or min(25, lease_ms // 10),
        }
        for name in ("leader_lease_timeout_ms", "max_append_entries"):
            if not self._line[name]:  # the sidecar chooses; an older `program_file` would refuse 0
                del self._line[name]

    def line(self, *, session: str, cluster_id: bytes, sidecar_address: str, node_address: str) -> bytes:
        """Return the JSON configuration line for one sidecar.

        `cluster_id` comes from the store; b"" if it has none yet.
        """
        own = {
            "session": session,
            "cluster_id": cluster_id.hex() or self._cluster_id,
            "sidecar_address": sidecar_address,
            "node_address": node_address,
        }
        return msgspec.json.encode({**self._line, **own}) + b"\n"
