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
            description="A follower starts an election when it has not heard from a leader for one to two times "
            "this many milliseconds.",
            ge=50,
            le=_MINUTE_MS,
        ),
    ] = 500
    election_timeout_ms: Annotated[
        int,
        Meta(
            description="A candidate that was not elected tries again after this many milliseconds. It must be "
            "at least heartbeat_timeout_ms.",
            ge=50,
            le=2 * _MINUTE_MS,
        ),
    ] = 500
    leader_lease_timeout_ms: Annotated[
        int,
        Meta(
            description="A leader steps down if no majority responds for this many milliseconds. It must be at "
            "most heartbeat_timeout_ms. 0 means 500, or heartbeat_timeout_ms if that is less.",
            ge=0,
            le=_MINUTE_MS,
        ),
    ] = 0
    commit_timeout_ms: Annotated[
        int,
        Meta(
            description="A leader without new entries repeats its commit index after this many milliseconds. 0 "
            "means a tenth of leader_lease_timeout_ms, but at most 25.",
            ge=0,
            le=1_000,
        ),
    ] = 0
    max_append_entries: Annotated[
        int,
        Meta(
            description="The most entries in one message to a follower, or in one batch for the node. 0 means "
            "64, or up to 1,024 small entries for a follower that is catching up.",
            ge=0,
            le=1_024,
        ),
    ] = 0
    disk_timeout_ms: Annotated[
        int,
        Meta(
            description="The sidecar exits if one append to its log takes longer than this many milliseconds. "
            "Saving a vote may take twice as long.",
            ge=100,
            le=10 * _MINUTE_MS,
        ),
    ] = 5_000
    node_patience_ms: Annotated[
        int,
        Meta(
            description="A leader transfers leadership if its node accepts no entries for this many milliseconds.",
            ge=100,
            le=10 * _MINUTE_MS,
        ),
    ] = 3_000
    node_timeout_ms: Annotated[
        int,
        Meta(
            description="The sidecar is restarted if its node accepts no entries for this many milliseconds. It "
            "must be greater than node_patience_ms.",
            ge=200,
            le=60 * _MINUTE_MS,
        ),
    ] = 30_000
    peer_timeout_ms: Annotated[
        int,
        Meta(
            description="How many milliseconds a peer may take to respond to one message. It must be at least "
            "election_timeout_ms.",
            ge=100,
            le=10 * _MINUTE_MS,
        ),
    ] = 3_000
    keep_entries: Annotated[
        int,
        Meta(
            description="The most entries that the log keeps for slow followers. -1 means 10,000, and more in a "
            "large store while a member is unreachable.",
            ge=-1,
            le=10**9,
        ),
    ] = -1
    keep_bytes: Annotated[
        int,
        Meta(
            description="The most bytes that the log keeps for slow followers. -1 means 64 MiB, and more in a "
            "large store while a member is unreachable. Entries that are not yet durable in the "
            "storage are always kept.",
            ge=-1,
            le=1 << 40,
        ),
    ] = -1
    log_segment_bytes: Annotated[int, Meta(description="The size of one log file.", ge=8 << 20, le=1 << 30)] = (
        16 << 20
    )
    cache_bytes: Annotated[
        int,
        Meta(
            description="How much memory holds the newest entries, from which followers and the node are served.",
            ge=1 << 20,
            le=4 << 30,
        ),
    ] = 32 << 20
    tcp: Annotated[
        bool,
        Meta(
            description="Whether the node and its sidecar use gRPC on the TCP addresses node_bind and "
            "sidecar_bind, instead of UNIX sockets."
        ),
    ] = False
    node_bind: Annotated[
        str, Meta(description="If tcp is true, the node serves StateMachine to its sidecar on this loopback address.")
    ] = "127.0.0.1:50051"
    sidecar_bind: Annotated[
        str,
        Meta(
            description="If tcp is true, the sidecar serves RaftNode on this address, to its node and to "
            "clients of the legacy API."
        ),
    ] = "127.0.0.1:50052"
    token_file: Annotated[
        str,
        Meta(
            description="A file with the tokens that may write over gRPC, one on each line. If it is not set, "
            "no token is required."
        ),
    ] = ""
    program_file: Annotated[
        str,
        Meta(
            description="The path of the sidecar's program. If it is empty, the node uses the program that was "
            "packaged with the plugin or built here."
        ),
    ] = ""
    log_level: Annotated[
        Literal["debug", "info", "warn", "error"],
        Meta(description="The lowest level of the sidecar's messages that is written to the node's log."),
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
