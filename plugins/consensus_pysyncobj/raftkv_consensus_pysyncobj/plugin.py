"""Declare the plugin to the core: name, settings, capabilities. Imports no PySyncObj.

    [consensus]
    use = "pysyncobj"

    [consensus.pysyncobj]
    heartbeat_ms = 50

The core imports `pysyncobj_consensus` when the configuration says `use = "pysyncobj"`.
"""

from __future__ import annotations

from typing import Annotated, Final

from msgspec import Meta

from raftkv_core.hookspecs import ConsensusPlugin, Register, hookimpl
from raftkv_core.interfaces.consensus import ConsensusCapability
from raftkv_server.tls import MemberTlsSettings

__all__ = ["PYSYNCOBJ", "PySyncObjSettings"]

_HEARTBEATS_MISSED_MIN: Final = 3
"""With fewer heartbeats than this per election timeout, normal jitter would trigger elections."""


class PySyncObjSettings(MemberTlsSettings, frozen=True, kw_only=True):
    """`[consensus.pysyncobj]`; the same on every node, except for file paths."""

    heartbeat_ms: Annotated[
        int, Meta(description="milliseconds between two heartbeats of the leader", ge=5, le=10_000)
    ] = 50
    election_min_ms: Annotated[
        int,
        Meta(
            description="shortest time without a leader before a member starts an election, in milliseconds",
            ge=20,
            le=100_000,
        ),
    ] = 300
    election_max_ms: Annotated[
        int, Meta(description="the longest such time; each member picks a random time in between", ge=30, le=200_000)
    ] = 600
    clock_drift_percent: Annotated[
        int,
        Meta(description="how much faster one node's clock may run than another's; shortens leases", ge=0, le=50),
    ] = 10
    send_buffer_bytes: Annotated[
        int,
        Meta(
            description="maximum bytes queued for one slow peer; beyond that it gets no more entries",
            ge=1 << 20,
            le=1 << 30,
        ),
    ] = 16 << 20
    catch_up_rate_bytes: Annotated[
        int,
        Meta(
            description="bytes a second sent to a member that is behind, plus twice the rate of new writes; more "
            "lets it catch up sooner, less leaves more of the machines to clients",
            ge=1 << 20,
            le=1 << 34,
        ),
    ] = 8 << 20

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.election_min_ms <= _HEARTBEATS_MISSED_MIN * self.heartbeat_ms:
            raise ValueError(f"election_min_ms must be above {_HEARTBEATS_MISSED_MIN} x heartbeat_ms")
        if self.election_max_ms <= self.election_min_ms:
            raise ValueError("election_max_ms must be above election_min_ms, or elections collide")


def _capabilities(_settings: PySyncObjSettings) -> frozenset[ConsensusCapability]:
    return frozenset({"replicated", "membership", "linearizable_reads", "lease_reads", "simulatable"})


PYSYNCOBJ: Final = ConsensusPlugin(
    name="pysyncobj",
    load="raftkv_consensus_pysyncobj.pysyncobj_consensus:PySyncObjConsensus",
    capabilities=_capabilities,
    settings=PySyncObjSettings,
    protected=lambda settings: settings.requires_tls,
    check=lambda settings: settings.check_tls_files("pysyncobj"),
    summary="RaftKV's own Raft in the node process, with PySyncObj's leader election",
)


@hookimpl
def raftkv_register_consensus(register: Register) -> None:
    register(PYSYNCOBJ)
