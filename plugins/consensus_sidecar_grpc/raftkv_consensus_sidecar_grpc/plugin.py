"""Declare the plugin to the core: name, settings, capabilities. Imports no gRPC.

    [consensus]
    use = "sidecar"

    [consensus.sidecar]
    heartbeat_timeout_ms = 500

The core imports `sidecar_consensus` when the configuration says `use = "sidecar"`.
"""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, Final, Literal

from msgspec import Meta

from raftkv_consensus_sidecar_grpc.binary import find_program, provide_program
from raftkv_consensus_sidecar_grpc.dry_run import check_files
from raftkv_core.addresses import Address
from raftkv_core.config import read_tokens
from raftkv_core.errors import ConfigError
from raftkv_core.hookspecs import ConsensusPlugin, Listener, Register, hookimpl
from raftkv_core.interfaces.consensus import ConsensusCapability
from raftkv_server.tls import MemberTlsSettings

__all__ = ["SIDECAR", "SidecarSettings"]

_MINUTE_MS: Final = 60_000
_LEASE_MIN_MS: Final = 20


class SidecarSettings(MemberTlsSettings, frozen=True, kw_only=True):
    """`[consensus.sidecar]`; the same on every node, except for file paths and ports."""

    heartbeat_timeout_ms: Annotated[
        int,
        Meta(
            description="shortest time without a leader before a follower starts an election, in milliseconds; the "
            "longest is twice as long",
            ge=50,
            le=_MINUTE_MS,
        ),
    ] = 500
    election_timeout_ms: Annotated[
        int,
        Meta(
            description="milliseconds before an unsuccessful candidate tries again; at least heartbeat_timeout_ms",
            ge=50,
            le=2 * _MINUTE_MS,
        ),
    ] = 500
    leader_lease_timeout_ms: Annotated[
        int,
        Meta(
            description="a leader steps down if no majority responds for this many milliseconds; at most "
            "heartbeat_timeout_ms; 0: 500, or that timeout if it is shorter",
            ge=0,
            le=_MINUTE_MS,
        ),
    ] = 0
    commit_timeout_ms: Annotated[
        int,
        Meta(
            description="milliseconds without new entries after which a leader repeats its commit index; 0: a tenth "
            "of leader_lease_timeout_ms, and at most 25",
            ge=0,
            le=1_000,
        ),
    ] = 0
    max_append_entries: Annotated[
        int,
        Meta(
            description="most entries in one message to a follower, or in one batch for the node; 0: 64, but up to "
            "1,024 small entries for a follower that catches up",
            ge=0,
            le=1_024,
        ),
    ] = 0
    disk_timeout_ms: Annotated[
        int,
        Meta(
            description="the sidecar exits if one append to its log takes longer, in milliseconds; a vote may take "
            "twice as long",
            ge=100,
            le=10 * _MINUTE_MS,
        ),
    ] = 5_000
    node_patience_ms: Annotated[
        int,
        Meta(
            description="a leader transfers leadership if its node accepts no entries for this many milliseconds",
            ge=100,
            le=10 * _MINUTE_MS,
        ),
    ] = 3_000
    node_timeout_ms: Annotated[
        int,
        Meta(
            description="the sidecar exits and is restarted if its node accepts no entries for this many "
            "milliseconds; above node_patience_ms",
            ge=200,
            le=60 * _MINUTE_MS,
        ),
    ] = 30_000
    peer_timeout_ms: Annotated[
        int,
        Meta(
            description="milliseconds for a peer to respond to one message; at least election_timeout_ms",
            ge=100,
            le=10 * _MINUTE_MS,
        ),
    ] = 3_000
    keep_entries: Annotated[
        int,
        Meta(
            description="most entries that the log keeps for slow followers; -1: 10,000, and more with the store's "
            "size while a member is unreachable",
            ge=-1,
            le=10**9,
        ),
    ] = -1
    keep_bytes: Annotated[
        int,
        Meta(
            description="the same in bytes, from 64 MiB for -1; entries not yet durable in storage are always kept",
            ge=-1,
            le=1 << 40,
        ),
    ] = -1
    log_segment_bytes: Annotated[int, Meta(description="size of one log file", ge=8 << 20, le=1 << 30)] = 16 << 20
    cache_bytes: Annotated[
        int,
        Meta(description="memory for the newest entries, which followers and the node read", ge=1 << 20, le=4 << 30),
    ] = 32 << 20
    tcp: Annotated[
        bool,
        Meta(description="serve gRPC between node and sidecar at the two TCP addresses below, not on UNIX sockets"),
    ] = False
    node_bind: Annotated[
        str, Meta(description="with tcp: address of the node for its sidecar (StateMachine), on loopback")
    ] = "127.0.0.1:50051"
    sidecar_bind: Annotated[
        str,
        Meta(description="with tcp: address of the sidecar for its node and first-version programs (RaftNode)"),
    ] = "127.0.0.1:50052"
    token_file: Annotated[
        str,
        Meta(description="file of tokens for writes over gRPC, one per line; empty: none required"),
    ] = ""
    program_file: Annotated[
        str, Meta(description="path of the sidecar's program; empty: the one that was packaged or built here")
    ] = ""
    log_level: Annotated[
        Literal["debug", "info", "warn", "error"],
        Meta(description="lowest level that the sidecar writes to the node's log"),
    ] = "info"

    def __post_init__(self) -> None:
        """Raise ValueError for settings that are out of range or contradict each other."""
        if self.keep_entries == 0:
            raise ValueError("keep_entries must be at least 1, or -1")
        if self.election_timeout_ms < self.heartbeat_timeout_ms:
            raise ValueError("election_timeout_ms must be at least heartbeat_timeout_ms")
        if 0 < self.leader_lease_timeout_ms < _LEASE_MIN_MS:
            raise ValueError(f"leader_lease_timeout_ms must be at least {_LEASE_MIN_MS}, or 0 for the default")
        if self.leader_lease_timeout_ms > self.heartbeat_timeout_ms:
            raise ValueError(
                "leader_lease_timeout_ms must be at most heartbeat_timeout_ms, or two members could lead at once"
            )
        if self.commit_timeout_ms >= self.heartbeat_timeout_ms:
            raise ValueError("commit_timeout_ms must be below heartbeat_timeout_ms")
        if self.node_timeout_ms <= self.node_patience_ms:
            raise ValueError("node_timeout_ms must be above node_patience_ms, to allow a leadership transfer")
        if self.peer_timeout_ms < self.election_timeout_ms:
            raise ValueError(
                f"peer_timeout_ms must be at least election_timeout_ms: set it to {self.election_timeout_ms} or more"
            )

        super().__post_init__()
        if self.tcp:
            self._check_ports()

    def _check_ports(self) -> None:
        node = Address.parse(self.node_bind)
        sidecar = Address.parse(self.sidecar_bind)
        for name, address in (("node_bind", node), ("sidecar_bind", sidecar)):
            if address.port <= 0 or not address.is_loopback:
                raise ValueError(f"{name} must be host:port on loopback: the two processes share a machine")
        if node.overlaps(sidecar):
            raise ValueError("node_bind and sidecar_bind must differ")


def _capabilities(_settings: SidecarSettings) -> frozenset[ConsensusCapability]:
    # No lease reads: HashiCorp Raft renews its lease when a response arrives, not from when the request was sent.
    return frozenset({"replicated", "membership", "observers", "linearizable_reads"})


def _listeners(settings: SidecarSettings) -> list[Listener]:
    names = ("node_bind", "sidecar_bind") if settings.tcp else ()
    return [Listener(name, getattr(settings, name), protected=bool(settings.token_file)) for name in names]


def _check(settings: SidecarSettings) -> None:
    settings.check_tls_files("sidecar")
    if settings.token_file:
        try:
            read_tokens(Path(settings.token_file))
        except ConfigError as error:
            raise ConfigError(f"[consensus.sidecar] token_file: {error}") from error
    program = find_program(settings.program_file)
    if settings.tls_certificate_file:
        check_files(program, settings.tls_files._asdict())


def _prepare(settings: SidecarSettings) -> None:
    provide_program(settings.program_file)


SIDECAR: Final = ConsensusPlugin(
    name="sidecar",
    load="raftkv_consensus_sidecar_grpc.sidecar_consensus:SidecarConsensus",
    capabilities=_capabilities,
    settings=SidecarSettings,
    protected=lambda settings: settings.requires_tls,
    check=_check,
    prepare=_prepare,
    listeners=_listeners,
    summary="HashiCorp Raft, an established library, in a process of its own",
)


@hookimpl
def raftkv_register_consensus(register: Register) -> None:
    register(SIDECAR)
