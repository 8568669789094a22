"""Solo under the consensus contract: in simulated time, and on real files."""

from __future__ import annotations

from dataclasses import replace

from raftkv_consensus_solo.plugin import SOLO

from raftkv_testing.consensus import ConsensusContract


class TestContract(ConsensusContract):
    """Every part of the contract that applies to a single node."""

    plugin = SOLO
    long_tests = ("test_backlog_is_applied_in_batches",)


class TestOnRealFiles(ConsensusContract):
    """The same tests, where possible, on real files with the log's own thread."""

    plugin = replace(SOLO, capabilities=lambda _settings: frozenset({"linearizable_reads", "lease_reads"}))
    long_tests = ("test_backlog_is_applied_in_batches",)
