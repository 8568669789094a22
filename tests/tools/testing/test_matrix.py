"""`make test` and `make matrix` run the right tests, and fail if something did not run."""

from __future__ import annotations

import configparser
import json
from pathlib import Path
from unittest.mock import Mock

import pytest

from tools.go.programs import DownloadError
from tools.testing import matrix as test_matrix
from tools.testing.interpreters import Interpreter
from tools.testing.matrix import CHECKS, GATE_CHECKS, ROOT, describe_progress, plan
from tools.testing.matrix_report import Result, print_summary, read_result, summary_faults

PYTHONS = [Interpreter((3, minor), f"3.{minor}.0", Path(f"/python3.{minor}")) for minor in (10, 11, 12)]


def test_ci_plan_runs_each_suite_and_check_once() -> None:
    """The newest Python runs both suites; the oldest checks that everything starts and works together."""
    assert plan(PYTHONS, "quick") == ["py312-quick"]
    assert plan(PYTHONS, "rest") == ["py312-rest", "py310-mid", "py310-protocol", "go", "types", "lint"]
    assert plan(PYTHONS[:1], "rest") == ["py310-rest", "py310-protocol", "go", "types", "lint"]


def test_quick_suite_and_remaining_tests_share_one_tox_environment(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It is made once, and each run names its suite. A check without the project makes its own environment."""
    monkeypatch.setattr(test_matrix, "WORK", tmp_path)
    monkeypatch.setattr(test_matrix, "REPORTS", tmp_path)
    monkeypatch.setattr(test_matrix.Tox, "_tox", started := Mock(return_value=0))
    tox = test_matrix.Tox(PYTHONS, [])
    test_matrix.make_environments(tox, ["py312-quick", "py312-rest", "types", "go"])
    tox.run("py312-quick")
    tox.run("py312-rest")
    assert [" ".join(call.args[0]) for call in started.call_args_list] == [
        "--notest --recreate -e py312-gate,types",
        "-e py312-gate -- --suite quick",
        "-e py312-gate -- --suite rest",
    ]


def test_matrix_runs_suites_on_the_oldest_and_newest_python() -> None:
    """The oldest and newest Python run everything. Those in between only need to install and start."""
    assert plan(PYTHONS, "all") == [*CHECKS, "py310-protocol", "py310-brief", "py311-mid", "py312-full"]
    assert plan(PYTHONS[:1], "all") == [*CHECKS, "py310-protocol", "py310-full"]


def test_matrix_includes_every_tox_check() -> None:
    """A check that is added to tox.ini runs with `make matrix`."""
    declared = configparser.ConfigParser()
    declared.read(ROOT / "tox.ini")
    sections = {name.removeprefix("testenv:") for name in declared if name.startswith("testenv:")}
    on_demand = {"faults", "simulation", "fuzz", "portable"}
    assert {*declared["tox"]["env_list"].split(), *sections} - on_demand == set(CHECKS)
    assert [name for name in sections if "description" not in declared[f"testenv:{name}"]] == []
    assert set(GATE_CHECKS) <= set(CHECKS)


def test_run_fails_if_an_installed_python_version_passes_no_tests() -> None:
    """An installed Python that passed no test fails the run."""
    results = [Result("py310-core", True, 1, passed=3), Result("py311-core", True, 1, skipped=3)]
    for everything in (False, True):
        faults = summary_faults(results, PYTHONS[:2], everything=everything)
        assert faults == ["Python 3.11 is installed, but passed no test"]


def test_full_run_fails_if_a_test_is_deselected_in_every_environment() -> None:
    """Markers that no environment selects do not hide a test."""
    results = [
        Result("py310-core", True, 1, passed=1, ran=["a"], deselected=["b", "c"]),
        Result("py310-lmdb", True, 1, passed=1, ran=["b"], deselected=["a", "c"]),
    ]
    assert summary_faults(results, PYTHONS[:1], everything=True) == ["no environment of the matrix runs c"]
    assert summary_faults(results, PYTHONS[:1], everything=False) == []


def test_last_line_has_the_totals(capsys: pytest.CaptureFixture[str]) -> None:
    """The total is alone on the last line, with the reasons for all skips above it."""
    results = [
        Result("lint", True, 1, passed=1),
        Result("py310-core", True, 1, passed=5, skipped=2, skips={"needs root": 2}),
        Result("py312-core", True, 1, passed=6, skipped=1, skips={"needs root": 1}),
    ]
    assert print_summary(results, [], PYTHONS) == 0
    lines = capsys.readouterr().out.splitlines()
    assert lines[-1] == "12 passed, 0 failed, 3 skipped"
    assert "  3 x needs root" in lines
    assert "Python ran: 3.10, 3.12" in lines
    assert "Python missing on this machine: 3.13, 3.14, 3.15" in lines


@pytest.fixture
def passing_gate(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Let `main` run the rest of the gate, with three Pythons on which every environment passes."""
    monkeypatch.setattr("sys.argv", ["test_matrix", "--rest"])
    monkeypatch.setattr("tools.sidecar.install", Mock())
    monkeypatch.setattr(test_matrix, "REPORTS", tmp_path)
    monkeypatch.setattr(test_matrix, "find_interpreters", lambda _environ: PYTHONS)
    monkeypatch.setattr(test_matrix, "find_conda", lambda _environ: None)
    monkeypatch.setattr(test_matrix, "installer_options", list)
    monkeypatch.setattr(test_matrix, "make_environments", lambda _tox, _environments: None)
    monkeypatch.setattr(test_matrix.Tox, "run", lambda _tox, name, _log=None: Result(name, True, 1, passed=1))


@pytest.mark.usefixtures("passing_gate")
def test_quick_suite_fetches_no_python_and_runs_without_go_modules(monkeypatch, capsys) -> None:
    """`make test` uses what the machine has, and says what it skips."""
    monkeypatch.setattr("sys.argv", ["test_matrix"])
    monkeypatch.setattr("tools.sidecar.install", Mock(side_effect=DownloadError("offline")))
    monkeypatch.setattr(test_matrix, "find_conda", lambda _environ: "micromamba")
    monkeypatch.setattr(test_matrix, "fetch_interpreter", Mock(side_effect=AssertionError))
    assert test_matrix.main() == 0
    assert "warning: offline\nThe tests that need the sidecar are skipped." in capsys.readouterr().out


@pytest.mark.usefixtures("passing_gate")
def test_untested_python_version_is_used_with_a_warning(monkeypatch, capsys) -> None:
    """The quick suite runs on an untested version if the machine has no supported Python."""
    monkeypatch.setattr("sys.argv", ["test_matrix"])
    monkeypatch.setattr(test_matrix, "find_interpreters", lambda _environ: [])
    monkeypatch.setattr(test_matrix, "this_interpreter", lambda: Interpreter((3, 99), "3.99.0", Path("python")))
    assert test_matrix.main() == 0
    output = capsys.readouterr().out
    assert "untested on Python 3.99" in output
    assert "Python ran: 3.99" in output


@pytest.mark.usefixtures("passing_gate")
@pytest.mark.parametrize(
    ("arguments", "error"), [([], RuntimeError), (["--gate"], DownloadError), (["--rest"], DownloadError)]
)
def test_failed_build_of_the_sidecar_ends_the_run(monkeypatch, arguments, error) -> None:
    """A compile error fails every run, and both halves of the gate require the sidecar."""
    monkeypatch.setattr("sys.argv", ["test_matrix", *arguments])
    monkeypatch.setattr("tools.sidecar.install", Mock(side_effect=error("go build failed")))
    with pytest.raises(SystemExit, match="error: go build failed"):
        test_matrix.main()


@pytest.mark.usefixtures("passing_gate")
def test_ci_run_does_not_report_skipped_pythons_as_missing(capsys: pytest.CaptureFixture[str]) -> None:
    """The gate omits the versions between the oldest and the newest, and reports that."""
    assert test_matrix.main() == 0
    assert (
        "Python ran: 3.10, 3.12\nPython installed, but not run: 3.11\n"
        "Python missing on this machine: 3.13, 3.14, 3.15\n"
    ) in capsys.readouterr().out


@pytest.mark.usefixtures("passing_gate")
@pytest.mark.parametrize(
    ("fetched", "newest"),
    [(Interpreter((3, 15), "3.15.0", Path("python")), "3.15"), (RuntimeError("offline"), "3.12")],
)
def test_ci_run_downloads_only_the_newest_python(monkeypatch, capsys, fetched, newest) -> None:
    """If the download fails, the gate uses the newest installed Python."""
    monkeypatch.setattr(test_matrix, "find_conda", lambda _environ: "micromamba")
    monkeypatch.setattr(test_matrix, "fetch_interpreter", Mock(side_effect=[fetched]))
    assert test_matrix.main() == 0
    assert f"Python ran: 3.10, {newest}\n" in capsys.readouterr().out


@pytest.mark.parametrize("faults", [[], ["no environment of the matrix runs c"]])
def test_summary_exits_with_1_on_a_failed_test_or_a_matrix_error(
    faults: list[str], capsys: pytest.CaptureFixture[str]
) -> None:
    """A fault counts as a failure, in the status and in the last line."""
    results = [Result("py310-core", ok=bool(faults), seconds=1, passed=5, failed=0 if faults else 1)]
    assert print_summary(results, faults, PYTHONS) == 1
    assert capsys.readouterr().out.splitlines()[-1] == "5 passed, 1 failed, 0 skipped"


def test_summary_prints_failure_details_above_the_results_table(capsys: pytest.CaptureFixture[str]) -> None:
    """The end of a long output shows what failed, and why."""
    results = [Result("py310-core", False, 1, failed=1, failures={"test_it.py::test_a": "assert 1 == 2\nline 99"})]
    assert print_summary(results, [], PYTHONS) == 1
    said = capsys.readouterr().out
    assert "FAILED in py310-core: test_it.py::test_a\n    assert 1 == 2\n    line 99\n\nenvironment" in said


def test_empty_run_fails(capsys: pytest.CaptureFixture[str]) -> None:
    """An empty matrix is not a success."""
    assert print_summary([], [], PYTHONS) == 1


@pytest.mark.parametrize(("code", "failed"), [(0, 0), (1, 1)])
def test_environment_without_a_report_counts_as_one_test(tmp_path: Path, code: int, failed: int) -> None:
    """A check such as lint, or an environment that could not start, is one passed or one failed."""
    result = read_result("lint", tmp_path / "none.json", code, 1.0)
    assert (result.passed, result.failed, result.ok) == (1 - failed, failed, not failed)


def test_nonzero_exit_status_fails_despite_passed_tests(tmp_path: Path) -> None:
    """A session that reported only passes and then crashed has not passed."""
    report = tmp_path / "report.json"
    values = {"passed": 4, "failed": 0, "skipped": 0, "skips": {}, "ran": [], "deselected": []}
    report.write_text(json.dumps(values))
    result = read_result("py310-core", report, 3, 1.0)
    assert (result.ok, result.passed, result.failed) == (False, 4, 1)


def test_progress_is_read_from_the_logs(tmp_path: Path) -> None:
    """Progress comes from the newest progress line of each log; an environment without one shows only its name."""
    (tmp_path / "gate").write_text("..... [  9%]\n..... [ 35%]\n...")
    (tmp_path / "go").write_text("building")
    running = {name: tmp_path / name for name in ("gate", "go", "lint")}
    assert describe_progress(running) == "gate 35 %, go, lint"
