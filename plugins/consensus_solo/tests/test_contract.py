"""Solo under the consensus contract: in simulated time, and on real files."""

from __future__ import annotations

from dataclasses import replace

from raftkv_consensus_solo import plugin as solo_plugin

from raftkv_core.hookspecs import ConsensusPlugin
from raftkv_testing.consensus import ConsensusContract


def _registered() -> ConsensusPlugin:
    found: list[ConsensusPlugin] = []
    solo_plugin.raftkv_register_consensus(found.append)
    return found[0]


class TestContract(ConsensusContract):
    """Every part of the contract that applies to a single node."""

    plugin = _registered()


class TestOnRealFiles(ConsensusContract):
    """The same tests, where possible, on real files with the log's own thread."""

    plugin = replace(_registered(), capabilities=lambda _settings: frozenset({"linearizable_reads", "lease_reads"}))
