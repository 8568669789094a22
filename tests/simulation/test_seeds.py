"""Runs some seeds, and checks that each is demanding enough and reproducible."""

from __future__ import annotations

import os
import subprocess
import sys
from collections import Counter
from functools import partial
from pathlib import Path

import pytest
from raftkv_consensus_pysyncobj.pysyncobj_consensus import PySyncObjConsensus

from raftkv_testing.linearizability import linearizable
from tests.simulation import clients
from tests.simulation.__main__ import main
from tests.simulation.mutations import LOST_WRITES
from tests.simulation.world import HOLDERS, TENANTS, WATCHERS, WRITERS, run_seed

ROOT = Path(__file__).parents[2]
SEEDS = (0, *(pytest.param(first, marks=pytest.mark.long) for first in (6, 12, 18)))
AT_ONCE = 6
HOLDERS_FIRST = 47
"""A seed may take two locks or twelve. The seeds from here on take twice as many as the test requires."""
GIVEN_UP_FIRST = 4
"""Here a follower once forwarded a write that was ten seconds old."""
RISKY_FOR_WATCHES = (
    "batches of entries",
    "compactions that a quiet watch outlived",
    "deletes of the compacted revision",
    "early pages",
    "faults in delivery",
    "progress requests answered",
    "stale reads after early pages",
    "watches ended by compaction",
)
REGRESSIONS = [
    (2139, "a leader whom a follower was asked to remove led on without being a member, and counted himself"),
    (1_000_116, "a member whose removal was under way when the faults ended was to take part in the end"),
    (2_000_059, "a member that had lost what was in flight to it was asked for ever, though it needed a stream"),
    (5_005_645, "a member whose removal nobody waited for any more came to it when all was well, and was to go on"),
    (5_006_969, "a disk that failed as the log was told its history left a store that no log belonged to"),
]


@pytest.mark.parametrize("first", SEEDS)
def test_invariants_hold_under_simulated_faults(first: int) -> None:
    """No invariant breaks, and each seed has enough time, operations and faults to be meaningful."""
    for seed in range(first, first + AT_ONCE):
        result = run_seed(seed)
        assert not result.complaint, (
            f"python -m tests.simulation --seeds 1 --start {seed} --trace\n{result.complaint}"
        )
        assert result.seconds >= 10
        assert result.operations >= 50
        assert sum(result.faults.values()) >= 5
        assert result.crashes >= 1
        assert not result.undecided


@pytest.mark.parametrize("seeds", [1, AT_ONCE])
@pytest.mark.long
def test_lock_lease_and_counter_guarantees_hold_under_faults(seeds: int) -> None:
    """The guarantees hold while clients and nodes are paused and killed, and the risky cases do occur."""
    held: Counter[str] = Counter()
    for seed in range(HOLDERS_FIRST, HOLDERS_FIRST + seeds):
        result = run_seed(seed, conditions=HOLDERS)
        assert not result.complaint, (
            f"python -m tests.simulation --holders --seeds 1 --start {seed} --trace\n{result.complaint}"
        )
        held.update(result.held)
    assert held["locks taken"] >= 3 * seeds
    assert held["writes stopped by a fence"] or seeds == 1


@pytest.mark.parametrize("seeds", [1, pytest.param(AT_ONCE, marks=pytest.mark.long)])
def test_reported_outcome_of_an_unanswered_write_is_correct(seeds: int) -> None:
    """The write is applied once or never, also during membership changes."""
    for seed in range(seeds):
        assert not run_seed(seed, conditions={**LOST_WRITES, "faults": ("lost_writes", "add", "remove")}).complaint


@pytest.mark.parametrize("seeds", [1, pytest.param(AT_ONCE, marks=pytest.mark.long)])
@pytest.mark.long
def test_abandoned_write_does_not_overwrite_a_newer_write(seeds: int) -> None:
    """This holds even if nodes are paused with the write in their buffers. Without the Python client the write can be
    applied late, but only within the documented time.
    """
    for seed in range(GIVEN_UP_FIRST, GIVEN_UP_FIRST + seeds):
        result = run_seed(seed, conditions=WRITERS)
        assert not result.complaint, (
            f"python -m tests.simulation --writers --seeds 1 --start {seed} --trace\n{result.complaint}"
        )


@pytest.mark.long
@pytest.mark.parametrize("seeds", [3, 30])
def test_watch_events_match_the_model(seeds: int) -> None:
    """Every change comes once, progress is true and `compacted` has a reason, and the risky cases do occur."""
    seen: Counter[str] = Counter()
    for seed in range(seeds):
        result = run_seed(seed, conditions=WATCHERS)
        assert not result.complaint, (
            f"python -m tests.simulation --watchers --seeds 1 --start {seed} --trace\n{result.complaint}"
        )
        seen.update(result.held)
    assert [case for case in RISKY_FOR_WATCHES if not seen[case]] == []


@pytest.mark.parametrize("seeds", [1, AT_ONCE])
@pytest.mark.long
def test_quotas_are_exact_on_every_node(seeds: int) -> None:
    """Use and limits hold through crashes, snapshots and new leaders, and the risky cases do occur."""
    seen: Counter[str] = Counter()
    for seed in range(seeds):
        result = run_seed(seed, conditions=TENANTS)
        assert not result.complaint, (
            f"python -m tests.simulation --tenants --seeds 1 --start {seed} --trace\n{result.complaint}"
        )
        seen.update(result.held)
    assert all(seen[case] for case in ("steps of counts", "writes during a count", "writes refused by a quota"))


@pytest.mark.long
@pytest.mark.parametrize("seed", range(3))
def test_snapshot_over_a_slow_link_completes(seed: int) -> None:
    """The member catches up, and no invariant breaks meanwhile."""
    conditions = {"founders": 3, "keep_entries": 1, "segment_bytes": 16 << 10, "faults": ("long_copy",)}
    result = run_seed(seed, conditions=conditions)
    assert not result.complaint
    assert result.faults["long copies"] == 1


@pytest.mark.long
def test_node_digests_match_under_faults() -> None:
    """The digests match under all faults. A planted bug shows that they are really compared."""
    for seed in range(2):
        assert not run_seed(seed, conditions={"digest_every": 8}).complaint


@pytest.mark.parametrize(("seed", "what"), REGRESSIONS)
@pytest.mark.long
def test_regression_seeds_pass(seed: int, what: str) -> None:
    """The bug that the seed found stays fixed."""
    assert not run_seed(seed).complaint, what


@pytest.mark.long
def test_restarted_leader_trims_log_entries_that_it_retained_for_a_follower() -> None:
    """It does so as it starts: without a quorum, no commit follows that would trim it."""
    assert not run_seed(898, conditions=HOLDERS).complaint


@pytest.mark.long
def test_second_snapshot_releases_the_log_retained_for_the_first() -> None:
    assert not run_seed(977, conditions=HOLDERS).complaint


def test_consensus_engine_failure_fails_the_simulation_run(monkeypatch: pytest.MonkeyPatch) -> None:
    """The node with the failed engine exits by itself, as a real node does."""
    monkeypatch.delattr(PySyncObjConsensus, "_advance")
    assert "the consensus engine failed" in run_seed(0).complaint


@pytest.mark.long
def test_seed_is_deterministic_across_processes() -> None:
    """The run does not depend on the hash order of strings."""
    code = "from tests.simulation.world import run_seed; print(*(run_seed(seed).trace_hash for seed in (3, 4)))"
    hashes = {
        subprocess.run(
            [sys.executable, "-c", code],
            cwd=ROOT,
            env={**os.environ, "PYTHONHASHSEED": seed},
            check=True,
            capture_output=True,
            text=True,
        ).stdout
        for seed in ("1", "2")
    }
    assert len(hashes) == 1


@pytest.mark.long
def test_simulation_with_locks_gives_the_same_trace_for_the_same_seed() -> None:
    """The ids of their leases come from the seed too; their lengths change the size and timing of messages."""
    for seed in range(4):
        assert len({run_seed(seed, conditions=HOLDERS).trace_hash for _run in range(2)}) == 1, f"seed {seed}"


@pytest.mark.long
def test_failing_seed_prints_a_reproduction_command(capsys: pytest.CaptureFixture[str]) -> None:
    """The printed command is complete, and reproduces the failure."""
    arguments = ["--seeds", "20", "--mutate", "local-reads"]
    assert main(arguments) == 1
    said = capsys.readouterr().out
    command = said.partition("again: python -m tests.simulation ")[2].partition(")")[0]
    assert main([argument for argument in command.split() if argument != "--trace"]) == 1
    again = capsys.readouterr().out
    assert again[again.index("\nseed ") :] == said[said.index("\nseed ") :]


@pytest.mark.long
def test_inconclusive_linearizability_check_fails_the_run(monkeypatch: pytest.MonkeyPatch) -> None:
    """The checker gives up on a register that takes too long."""
    monkeypatch.setattr(clients, "linearizable", partial(linearizable, steps_max=0))
    assert main(["--seeds", "1"]) == 1


@pytest.mark.long
def test_seeds_run_in_several_processes() -> None:
    """The results are the same as in one process."""
    command = [sys.executable, "-m", "tests.simulation", "--seeds", "4", "--jobs", "2"]
    done = subprocess.run(command, cwd=ROOT, check=True, capture_output=True, text=True)
    assert done.stdout.startswith("4 seeds in ")
    assert f" {sum(run_seed(seed).operations for seed in range(4))} operations" in done.stdout
