"""The engine passes the consensus contract, with three members on simulated networks, disks and clocks."""

from __future__ import annotations

from raftkv_consensus_pysyncobj.plugin import PYSYNCOBJ

from raftkv_testing.consensus import ConsensusContract


class TestDefaults(ConsensusContract):
    """With default settings."""

    plugin = PYSYNCOBJ
    long_tests = (
        "test_a_member_catches_up_over_a_thin_link",
        "test_backlog_is_applied_in_batches",
        "test_the_same_seed_does_the_same",
    )
