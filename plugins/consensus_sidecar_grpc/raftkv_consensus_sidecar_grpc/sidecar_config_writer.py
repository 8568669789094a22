"""Write the line of configuration that a sidecar reads from its standard input; see docs-boundary.md."""

from __future__ import annotations

import base64
from typing import Any, Final

import msgspec

from raftkv_consensus_sidecar_grpc.plugin import SidecarSettings
from raftkv_core.interfaces.consensus import ConsensusContext

__all__ = ["PROTOCOL", "Configuration"]

PROTOCOL: Final = 1

_NODE_ONLY_SETTINGS: Final = {"tcp", "node_bind", "sidecar_bind", "token_file", "program_file"}
"""Settings that only the node uses. The TLS files are passed as `tls`, all other settings under their own name."""
_DEFAULT_KEEP_ENTRIES: Final = 10_000
_DEFAULT_KEEP_BYTES: Final = 64 << 20
"""The default log retention while all members keep up."""


def _tuning_fields(settings: SidecarSettings) -> dict[str, Any]:
    """Return the settings that the sidecar takes under their own names, with -1 and 0 ("default") resolved."""
    fields = {
        name: value
        for name, value in msgspec.structs.asdict(settings).items()
        if name not in _NODE_ONLY_SETTINGS and not name.startswith("tls_")
    }
    if settings.keep_entries < 0:
        fields["keep_entries"] = _DEFAULT_KEEP_ENTRIES
    if settings.keep_bytes < 0:
        fields["keep_bytes"] = _DEFAULT_KEEP_BYTES
    if not settings.commit_timeout_ms:
        # Raft's heartbeats may be rarer than a short leader lease, which only commit messages then renew.
        lease_ms = settings.leader_lease_timeout_ms or settings.heartbeat_timeout_ms
        fields["commit_timeout_ms"] = min(25, lease_ms // 10)
    return fields


class Configuration:
    """The configuration that a node passes to its sidecar process at every start."""

    def __init__(self, context: ConsensusContext, settings: SidecarSettings) -> None:
        """Collect the configuration fields that stay the same across restarts of the sidecar process."""
        identity = context.identity
        self._cluster_id = identity.cluster_id
        configured_members = {member.node_id: member.address for member in context.members}
        if not context.lists_itself:
            # `context.members` includes this node even if the operator's member list does not.
            del configured_members[identity.node_id]

        self._fixed_fields: dict[str, Any] = {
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
            "members": configured_members,
            "tls": settings.tls_files._asdict() if settings.tls_certificate_file else None,
            "accept_clear_text": settings.tls_accept_clear_text,
            **_tuning_fields(settings),
        }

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
        return msgspec.json.encode({**self._fixed_fields, **own}) + b"\n"
