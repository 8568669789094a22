"""The engine passes the consensus contract, with three members on simulated networks, disks and clocks."""

from __future__ import annotations

from raftkv_consensus_pysyncobj.plugin import PYSYNCOBJ

from raftkv_testing.consensus import ConsensusContract


class TestDefaults(ConsensusContract):
    """With default settings."""

    plugin = PYSYNCOBJ
    long_tests = (
        "test_a_member_catches_up_over_a_thin_link",
        "test_a_snapshot_may_outlast_every_timeout",
        "test_a_write_that_times_out_has_a_true_outcome",
        "test_backlog_is_applied_in_batches",
        "test_power_loss_after_a_change_of_engine_loses_nothing",
        "test_random_faults_break_nothing",
        "test_the_same_seed_does_the_same",
    )
