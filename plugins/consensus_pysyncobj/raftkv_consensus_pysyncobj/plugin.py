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
        int, Meta(description="The time between two heartbeats of the leader, in milliseconds.", ge=5, le=10_000)
    ] = 50
    election_min_ms: Annotated[
        int,
        Meta(
            description="A member waits at least this many milliseconds without a leader before it starts an "
            "election.",
            ge=20,
            le=100_000,
        ),
    ] = 300
    election_max_ms: Annotated[
        int,
        Meta(
            description="A member waits at most this many milliseconds without a leader before it starts an "
            "election. Each member picks a random time between the two limits.",
            ge=30,
            le=200_000,
        ),
    ] = 600
    clock_drift_percent: Annotated[
        int,
        Meta(
            description="How much faster one node's clock may run than another's, in percent. The leader's "
            "lease is shortened to allow for that.",
            ge=0,
            le=50,
        ),
    ] = 10
    send_buffer_bytes: Annotated[
        int,
        Meta(
            description="The most bytes that are queued for one slow peer. While its queue is full, the peer is "
            "sent no more entries.",
            ge=1 << 20,
            le=1 << 30,
        ),
    ] = 16 << 20
    catch_up_rate_bytes: Annotated[
        int,
        Meta(
            description="How many bytes a second are sent to a member that is catching up, in addition to twice "
            "the rate of new writes. A higher rate lets it catch up sooner, but leaves less "
            "capacity for clients.",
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
