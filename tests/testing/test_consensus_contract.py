"""Tests the consensus contract itself: a correct engine passes, and each broken one fails the test for its bug."""

from __future__ import annotations

from importlib import import_module
from inspect import getmembers
from pathlib import Path
from typing import ClassVar, NamedTuple
from unittest.mock import Mock

import pytest

from raftkv_core.hookspecs import ConsensusPlugin
from raftkv_core.interfaces.consensus import Consensus, ConsensusCapability
from raftkv_testing.consensus import ConsensusContract
from tests.server.node.journal import Journal
from tests.testing import broken_engines as broken
from tests.testing.reference_raft import ReferenceRaft
from tests.testing.template_mistakes import CONSENSUS, Mistake

ONE: tuple[ConsensusCapability, ...] = ("linearizable_reads", "lease_reads", "simulatable")
SEVERAL: tuple[ConsensusCapability, ...] = ("replicated", "membership", *ONE)
NOT_SIMULATED: tuple[ConsensusCapability, ...] = ("replicated", "linearizable_reads")


def _plugin(engine: type[Consensus], claims: tuple[ConsensusCapability, ...]) -> ConsensusPlugin:
    held = frozenset(claims)
    return ConsensusPlugin(engine.__name__, f"{engine.__module__}:{engine.__name__}", lambda _settings: held)


def _contract(engine: type[Consensus], claims: tuple[ConsensusCapability, ...]) -> type[ConsensusContract]:
    return type("Contract", (ConsensusContract,), {"plugin": _plugin(engine, claims)})


class TestReference(ConsensusContract):
    """A correct Raft passes, in simulated time."""

    plugin: ClassVar = _plugin(ReferenceRaft, SEVERAL)
    test_a_member_catches_up_over_a_thin_link = None  # it has no flow control and no pre-vote, and rightly fails
    long_tests = (
        "test_a_lease_is_over_before_another_leads",
        "test_a_power_loss_loses_nothing_acknowledged",
        "test_a_rolling_restart_loses_no_write",
        "test_a_snapshot_may_outlast_every_timeout",
        "test_a_transfer_gives_the_lease_up",
        "test_backlog_is_applied_in_batches",
        "test_power_loss_after_a_change_of_engine_loses_nothing",
        "test_random_faults_break_nothing",
        "test_the_same_seed_does_the_same",
    )


class Broken(NamedTuple):
    """An engine, its capabilities, the test that catches it, and that test's message."""

    engine: type[Consensus]
    claims: tuple[ConsensusCapability, ...]
    test: str
    says: str


BROKEN = [
    Broken(
        broken.JoinsReadsInFlight,
        SEVERAL,
        "test_overlapping_reads_see_acknowledged_writes",
        "must see all earlier writes",
    ),
    Broken(broken.JoinsReadsInFlight, SEVERAL, "test_overlapping_lease_reads_see_acknowledged_writes", "must see"),
    Broken(broken.DescribesItself, SEVERAL, "test_peer_requests_reach_the_named_member", "`ask_description` of"),
    Broken(broken.RespondsToItself, SEVERAL, "test_peer_requests_reach_the_named_member", "`ask_member` of"),
    Broken(broken.SkipsASurvivingEntry, (), "test_stopped_member_reports_its_persisted_state", "must yield all"),
    Broken(
        broken.CallsUnknownNotApplied,
        NOT_SIMULATED,
        "test_a_write_that_times_out_has_a_true_outcome",
        "NotApplied promises that it never is",
    ),
    Broken(
        broken.ReadsLocallyAfterATimeout,
        NOT_SIMULATED,
        "test_a_read_that_times_out_is_not_served_locally",
        "missed an acknowledged write",
    ),
    Broken(
        broken.AppliesBeforeTheSync,
        ONE,
        "test_only_synced_entries_are_handed_over",
        "only entries that this node's own log has synced may be applied",
    ),
    Broken(
        broken.LosesTheNewestEntry,
        ONE,
        "test_a_power_loss_loses_nothing_acknowledged",
        "what was acknowledged is never lost",
    ),
    Broken(
        broken.KeepsNothing,
        ONE,
        "test_a_kill_loses_nothing_acknowledged",
        "what was acknowledged is never lost",
    ),
    Broken(
        broken.TurnsRunsRound,
        ONE,
        "test_entries_are_applied_in_order_and_once",
        "entries come in order and without a gap",
    ),
    Broken(
        broken.AppendsTwice,
        ONE,
        "test_a_position_is_where_the_entry_is_applied",
        "`submit` must propose an entry at most once",
    ),
    Broken(
        broken.NamesTheNextPosition,
        ONE,
        "test_a_position_is_where_the_entry_is_applied",
        "the position is the one at which it is applied",
    ),
    Broken(
        broken.SaysNotAppliedAtItsEnd,
        ONE,
        "test_what_is_in_flight_at_a_stop_has_an_honest_outcome",
        "NotApplied promises that it never is",
    ),
    Broken(broken.TakesDamage, ONE, "test_a_damaged_entry_is_refused", "accepted a corrupt entry"),
    Broken(broken.LeadsInItsOldTerm, ONE, "test_a_term_is_never_used_twice", "a term is never used twice"),
    Broken(
        broken.TrimsWhatIsApplied,
        ONE,
        "test_trimming_keeps_what_the_machine_needs",
        "a log is never trimmed beyond `durable`",
    ),
    Broken(broken.IgnoresRoom, ONE, "test_apply_waits_for_room", "wait with `wait_for_room`"),
    Broken(broken.IgnoresRoom, ONE, "test_replay_waits_for_room", "wait with `wait_for_room`"),
    Broken(
        broken.ReplaysEverything,
        ONE,
        "test_a_restart_replays_what_the_machine_lacks",
        "start replays what the machine lacks",
    ),
    Broken(
        broken.SwallowsDiskErrors,
        ONE,
        "test_a_failed_disk_is_fatal",
        "only entries that this node's own log has synced may be applied",
    ),
    Broken(broken.TellsNobodyThatItStops, ONE, "test_roles_are_told", "call `on_role` at each change"),
    Broken(
        broken.NeverStops,
        ONE,
        "test_nothing_is_served_before_start_and_after_stop",
        "`stop` must end within its deadline",
    ),
    Broken(
        broken.ServesBeforeItStarts,
        ONE,
        "test_nothing_is_served_before_start_and_after_stop",
        "before `start` `read_index` must raise Unavailable",
    ),
    Broken(
        broken.TakesSmallEntriesOnly, ONE, "test_the_largest_entry_passes", "entry_bytes_max must be at least 4194304"
    ),
    Broken(
        broken.HasItsOwnDice,
        ONE,
        "test_the_same_seed_does_the_same",
        "takes time, randomness, files, sockets and tasks from its context only",
    ),
    Broken(
        broken.HasNoReads,
        ONE,
        "test_reads_work_right_after_an_election_without_writes",
        "reads must work right after an election",
    ),
    Broken(
        broken.SoloConsensus,
        ("linearizable_reads", "simulatable"),
        "test_levels_that_are_not_claimed_are_unavailable",
        "lease reads are not a declared capability: expected Unavailable",
    ),
    Broken(
        broken.HasNoCode,
        ONE,
        "test_changes_of_membership_are_refused_by_name",
        "InvalidRequest with code membership_unsupported",
    ),
    Broken(
        broken.SoloConsensus,
        SEVERAL,
        "test_a_follower_forwards",
        "an engine that claims `replicated` must support several",
    ),
    Broken(
        broken.SoloConsensus,
        (*ONE, "membership"),
        "test_a_member_is_added",
        "an engine that claims `membership` must wait until",
    ),
    Broken(broken.LeadsAlone, SEVERAL, "test_a_follower_forwards", "a term has one leader"),
    Broken(
        broken.FollowerReadsLocally,
        SEVERAL,
        "test_a_read_sees_what_was_acknowledged",
        "must see all earlier writes",
    ),
    Broken(
        broken.LeaderReadsLocally,
        SEVERAL,
        "test_a_leader_without_a_quorum_serves_no_read",
        "a linearizable read without a quorum must raise",
    ),
    Broken(
        broken.PassesOverNoops,
        SEVERAL,
        "test_reads_work_right_after_an_election_without_writes",
        "entries without effect are passed with `advance`",
    ),
    Broken(
        broken.SendsAgain,
        SEVERAL,
        "test_a_dropped_connection_does_not_apply_twice",
        "`submit` must propose an entry at most once",
    ),
    Broken(
        broken.CallsUnknownNotApplied,
        SEVERAL,
        "test_a_dropped_connection_does_not_apply_twice",
        "NotApplied promises that it never is",
    ),
    Broken(broken.NeverForwards, SEVERAL, "test_a_follower_forwards", "a follower must forward them"),
    Broken(
        broken.WaitsForALeader,
        SEVERAL,
        "test_without_a_majority_requests_end_in_time",
        "it must raise NotApplied or OutcomeUnknown in time",
    ),
    Broken(
        broken.DecidesAlone,
        SEVERAL,
        "test_a_leader_in_a_minority_acknowledges_nothing",
        "every node applies the same entries",
    ),
    Broken(
        broken.VotesForAll,
        SEVERAL,
        "test_a_member_that_lacks_entries_does_not_lead",
        "every node applies the same entries, and what was acknowledged is never lost",
    ),
    Broken(
        broken.LosesTheNewestEntry, ONE, "test_random_faults_break_nothing", "is never lost|what the machine lacks"
    ),
    Broken(broken.LeadsUnelected, SEVERAL, "test_without_a_majority_requests_end_in_time", "a term has one leader"),
    Broken(
        broken.PromisesBeforeTheSync,
        SEVERAL,
        "test_an_acknowledgement_waits_for_a_majority_of_disks",
        "a follower must not acknowledge it earlier",
    ),
    Broken(
        broken.HoldsItsLeaseForEver,
        SEVERAL,
        "test_a_lease_is_over_before_another_leads",
        "must see all earlier writes",
    ),
    Broken(
        broken.LeasesByTheWrongClock,
        SEVERAL,
        "test_a_lease_ends_while_its_holder_does_not_run",
        "must see all earlier writes",
    ),
    Broken(
        broken.KeepsItsLeaseInATransfer,
        SEVERAL,
        "test_a_transfer_gives_the_lease_up",
        "must see all earlier writes",
    ),
    Broken(
        broken.ForgetsTheLeaseOfOthers,
        SEVERAL,
        "test_a_restarted_voter_respects_the_lease",
        "must see all earlier writes",
    ),
    Broken(broken.NamesNobody, ONE, "test_what_it_says_of_itself", "lists the members"),
    Broken(
        broken.BeginsBelowItsBase, ONE, "test_a_log_may_begin_above_nothing", "start replays what the machine lacks"
    ),
    Broken(
        broken.LeadsAlone,
        ONE,
        "test_a_new_cluster_begins_by_bootstrap_only",
        "leads, but the cluster was never bootstrapped",
    ),
    Broken(
        broken.ReadsBeforeItsTermHasCommitted,
        SEVERAL,
        "test_a_read_after_a_failover_sees_what_was_acknowledged",
        "must see all earlier writes",
    ),
    Broken(
        broken.DecidesAlone,
        SEVERAL,
        "test_the_acknowledged_survives_any_one_member",
        "what was acknowledged is never lost",
    ),
    Broken(
        broken.NeverStepsDown,
        SEVERAL,
        "test_a_link_that_works_one_way_only",
        "did not apply the entries",
    ),
    Broken(
        broken.LeavesStragglersBehind,
        SEVERAL,
        "test_a_member_that_was_away_catches_up",
        "must come to every node",
    ),
    Broken(broken.ForgetsItsMembersWithItsLog, SEVERAL, "test_changes_are_remembered", "there is no leader"),
    Broken(broken.RemovesNobody, SEVERAL, "test_a_member_is_removed", "a change is in the log"),
    Broken(
        broken.TellsOfTheConfigured,
        SEVERAL,
        "test_the_members_are_told_before_a_start",
        "before a start, but they were",
    ),
    Broken(broken.HandsNothingOver, SEVERAL, "test_leadership_is_handed_over", "leadership was not transferred to"),
    Broken(broken.HandsNothingOver, SEVERAL, "test_a_transfer_to_nobody_fails", "no other member runs"),
    Broken(broken.LeadsOnFaultyData, SEVERAL, "test_a_faulty_member_never_leads", "was told not to lead"),
    Broken(broken.LeadsOnFaultyDataWhenAsked, SEVERAL, "test_a_faulty_member_never_leads", "holds for ever"),
    Broken(broken.ForgetsItsMembers, SEVERAL, "test_a_member_is_added", "a change is in the log"),
    Broken(
        broken.CannotNoteItsHistory,
        ONE,
        "test_entries_are_applied_in_order_and_once",
        r"the log was not told its history: OSError\('no space'\)",
    ),
    Broken(broken.KeepsNothing, ONE, "test_a_lost_log_is_refused", "must not start without its log"),
    Broken(broken.BeginsItsLogAnew, (), "test_a_lost_log_is_refused", "must not start without its log"),
    Broken(broken.KeepsNothing, ONE, "test_a_foreign_log_is_refused", "must not start on the log of another history"),
    Broken(broken.IgnoresItsHistory, (), "test_a_foreign_log_is_refused", "keeps there what `set_history` says"),
]


@pytest.mark.long
@pytest.mark.parametrize("case", BROKEN, ids=[f"{case.engine.__name__}-{case.test}" for case in BROKEN])
def test_contract_fails_for_a_broken_engine(case: Broken) -> None:
    """The test for the broken rule fails, and says what the contract requires."""
    contract = _contract(case.engine, case.claims)()
    with pytest.raises(AssertionError, match=case.says):
        getattr(contract, case.test)()


@pytest.mark.long
@pytest.mark.parametrize("mistake", CONSENSUS, ids=lambda mistake: mistake.name)
def test_contract_fails_for_a_bug_planted_in_the_template(
    mistake: Mistake, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The test for the broken promise fails, and names the promise."""
    module = import_module(mistake.plant("raftkv_consensus_solo.solo_consensus", tmp_path, monkeypatch))
    with pytest.raises(AssertionError, match=mistake.message):
        getattr(_contract(module.SoloConsensus, ONE)(), mistake.test)()


def test_each_real_io_test_starts_one_cluster() -> None:
    """An author's fixture can reset an external server between clusters. Simulated tests still try several seeds."""

    def count_clusters(claims: tuple[ConsensusCapability, ...], test: str) -> int:
        contract = _contract(ReferenceRaft, claims)()
        contract.run = Mock()
        getattr(contract, test)()
        return contract.run.call_count

    real = (*NOT_SIMULATED, "membership", "observers", "lease_reads")
    tests = [name for name, _ in getmembers(_contract(ReferenceRaft, real), callable) if name.startswith("test_")]
    assert {count_clusters(real, test) for test in tests} == {1}
    assert count_clusters(SEVERAL, "test_a_leader_that_dies_is_replaced") == 2


@pytest.mark.parametrize("test", ["test_a_lost_log_is_refused", "test_a_foreign_log_is_refused"])
def test_engine_with_its_own_log_passes_the_contract(test: str) -> None:
    """An engine that exposes its log and stores its history there passes, without any checks of its own."""
    getattr(_contract(Journal, ())(), test)()


@pytest.mark.long
def test_non_simulatable_engine_is_tested_on_real_io() -> None:
    """The contract runs on real files, sockets and time, without the fault tests."""
    contract = _contract(ReferenceRaft, ("replicated", "linearizable_reads"))()
    assert contract.test_a_power_loss_loses_nothing_acknowledged is None
    contract.test_a_follower_forwards()
    contract.test_members_stop_and_start_in_turn()


def test_unclaimed_capabilities_are_not_tested() -> None:
    """A capability's tests exist only for engines that claim it; for others they do not count as skips."""
    alone, several = _contract(ReferenceRaft, ONE), _contract(ReferenceRaft, SEVERAL)
    assert alone.test_a_follower_forwards is None
    assert several.test_a_follower_forwards is not None
    assert alone.test_changes_of_membership_are_refused_by_name is not None
    assert several.test_changes_of_membership_are_refused_by_name is None
    assert _contract(ReferenceRaft, ()).test_a_power_loss_loses_nothing_acknowledged is None
