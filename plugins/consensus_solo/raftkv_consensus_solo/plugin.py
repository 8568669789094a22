"""Registers the consensus engine `solo`."""

from __future__ import annotations

from typing import Final

from raftkv_core import ConsensusPlugin, Register, hookimpl

__all__ = ["SOLO"]

SOLO: Final = ConsensusPlugin(
    name="solo",
    load="raftkv_consensus_solo.solo_consensus:SoloConsensus",
    capabilities=lambda _settings: frozenset({"linearizable_reads", "lease_reads", "simulatable"}),
    summary="one node, fully durable, not replicated",
)


@hookimpl
def raftkv_register_consensus(register: Register) -> None:
    register(SOLO)
