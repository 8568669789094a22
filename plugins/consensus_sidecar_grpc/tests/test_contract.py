"""The engine keeps the consensus contract, alone with a fake sidecar."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any, ClassVar

import pytest
from raftkv_consensus_sidecar_grpc.plugin import SIDECAR

from plugins.consensus_sidecar_grpc.tests.one_node import fake_program
from raftkv_testing.consensus import ConsensusContract


class TestOnFakeSidecar(ConsensusContract):
    """One member: tests the engine's own part."""

    plugin = replace(SIDECAR, capabilities=lambda _settings: frozenset({"linearizable_reads"}))
    test_changes_of_membership_are_refused_by_name = None  # the engine passes changes on, whatever it claims here
    test_stopped_member_reports_its_persisted_state = None  # needs calls that only the real sidecar has
    long_tests = (
        "test_a_foreign_log_is_refused",
        "test_a_log_may_begin_above_nothing",
        "test_a_new_cluster_begins_by_bootstrap_only",
        "test_a_term_is_never_used_twice",
        "test_apply_waits_for_room",
        "test_backlog_is_applied_in_batches",
        "test_broken_connections_neither_repeat_nor_lose_writes",
        "test_hints_do_not_stop_replication",
        "test_member_statuses_match_the_cluster",
        "test_reads_work_right_after_an_election_without_writes",
        "test_replay_waits_for_room",
        "test_requests_during_replay_are_safe",
        "test_roles_are_told",
        "test_short_replays_are_complete",
        "test_stop_closes_the_log",
        "test_stop_ends_pending_work",
        "test_the_largest_entry_passes",
        "test_what_is_in_flight_at_a_stop_has_an_honest_outcome",
    )

    @pytest.fixture(autouse=True)
    def program(self, tmp_path: Path) -> None:
        self.__class__.settings = {"program_file": str(fake_program(tmp_path))}


@pytest.mark.long
class TestThreeMembers(ConsensusContract):
    """Default settings, except that the leader keeps leading on a slow machine."""

    plugin = SIDECAR
    settings: ClassVar[Mapping[str, Any]] = {
        "heartbeat_timeout_ms": 1_500,
        "election_timeout_ms": 1_500,
        "leader_lease_timeout_ms": 1_500,
        "disk_timeout_ms": 60_000,
    }
