"""Registers the consensus engine `solo`."""

from __future__ import annotations

from raftkv_core import ConsensusPlugin, Register, hookimpl


@hookimpl
def raftkv_register_consensus(register: Register) -> None:
    register(
        ConsensusPlugin(
            name="solo",
            load="raftkv_consensus_solo.solo_consensus:SoloConsensus",
            capabilities=lambda _settings: frozenset({"linearizable_reads", "lease_reads", "simulatable"}),
            summary="one node, fully durable, not replicated",
        )
    )
