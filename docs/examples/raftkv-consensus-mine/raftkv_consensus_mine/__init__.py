from raftkv_core import ConsensusPlugin, Register, hookimpl

MINE = ConsensusPlugin(
    name="mine",
    load="raftkv_consensus_mine.my_consensus:SoloConsensus",
    capabilities=lambda _settings: frozenset({"linearizable_reads", "lease_reads", "simulatable"}),
)


@hookimpl
def raftkv_register_consensus(register: Register) -> None:
    register(MINE)
