from raftkv_consensus_mine import MINE

from raftkv_testing.consensus import ConsensusContract


class TestMine(ConsensusContract):
    plugin = MINE
