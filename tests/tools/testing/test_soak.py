"""`make soak` runs as much as its options ask for."""

from __future__ import annotations

import pytest

from tools.testing.soak import runs


def test_minutes_and_engine_options_are_forwarded_to_the_robustness_run() -> None:
    """Minutes and engine reach the rig, and nothing else runs."""
    [run] = runs(["--minutes", "60", "--engine", "sidecar"])
    assert run[:3] == ["-e", "robustness", "--"]
    assert run[run.index("--minutes") + 1] == "60"
    assert run[run.index("-k") + 1] == "sidecar"


@pytest.mark.parametrize("option", ["--kills", "--damages"])
def test_fault_count_options_are_passed_to_each_engines_run(option: str) -> None:
    """Kills and damages are counted for each engine, and no timed run with all faults is added."""
    found = list(runs([option, "100"]))
    assert [run[run.index(option) + 1] for run in found] == ["100", "100"]


def test_simulation_starts_at_the_given_seed() -> None:
    """A run can start after a seed that failed earlier."""
    [run] = runs(["--seeds", "50", "--start", "7000"])
    assert run[1] == "simulation"
    assert (run[run.index("--seeds") + 1], run[run.index("--start") + 1]) == ("50", "7000")


def test_soak_defaults_to_one_simulation_run_and_two_robustness_runs() -> None:
    """By default it runs seeds, then both engines."""
    assert [run[1] for run in runs([])] == ["simulation", "robustness", "robustness"]


def test_an_unknown_engine_is_refused(capsys: pytest.CaptureFixture[str]) -> None:
    """The error comes before anything is set up."""
    with pytest.raises(SystemExit):
        list(runs(["--engine", "zab"]))
    assert "zab" in capsys.readouterr().err
