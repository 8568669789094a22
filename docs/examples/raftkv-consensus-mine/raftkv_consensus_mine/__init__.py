"""Registers the engine. Every `raftkv` command imports this module, so keep it small."""

from raftkv_core import ConsensusPlugin, Register, hookimpl

MINE = ConsensusPlugin(
    name="mine",
    load="raftkv_consensus_mine.engine:MineConsensus",
    capabilities=lambda _settings: frozenset({"linearizable_reads", "lease_reads", "simulatable"}),
    summary="one node on RaftKV's durable log",
)


@hookimpl
def raftkv_register_consensus(register: Register) -> None:
    register(MINE)
