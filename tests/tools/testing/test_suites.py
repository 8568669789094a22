"""Bare `pytest` runs the quick suite, `rest` runs the others once, and a path or a name runs what it names."""

from __future__ import annotations

import pytest

from tools.testing import suites
from tools.testing.suites import QUICK, ROOT, VERSION_SENSITIVE, suite_of

TESTS = "import pytest\ndef test_{0}(): pass\n@pytest.mark.long\ndef test_{0}_slowly(): assert False"


def test_quick_suite_lists_existing_files_from_every_package_and_plugin() -> None:
    """A renamed file or a new plugin cannot drop out of `make test`."""
    assert [each for patterns in QUICK.values() for each in patterns if not any(ROOT.glob(each))] == []
    packages = ["tests/core", "tests/server", "tests/client", "tests/ops"]
    for folder in [*packages, *ROOT.glob("plugins/*/tests")]:
        assert "quick" in map(suite_of, (ROOT / folder).rglob("test_*.py")), folder


def test_version_sensitive_paths_exist() -> None:
    """A renamed folder cannot drop out of the tests on the oldest Python."""
    assert [each for paths in VERSION_SENSITIVE.values() for each in paths if not (ROOT / each).exists()] == []


class OptionOfHypothesis:
    """Stands in for Hypothesis' plugin, which would change the settings of this process."""

    def pytest_addoption(self, parser: pytest.Parser) -> None:
        parser.addoption("--hypothesis-profile")


@pytest.fixture
def run(pytester: pytest.Pytester, monkeypatch: pytest.MonkeyPatch):
    """Run pytest on a project with one file of each suite, and return the names of the tests that ran."""
    pytester.makeini("[pytest]\ntestpaths = cases\nmarkers = long")
    pytester.makepyfile(**{f"cases/test_{name}": TESTS.format(name) for name in ("first", "other")})
    monkeypatch.setattr(suites, "_QUICK_PATHS", {pytester.path / "cases/test_first.py"})
    monkeypatch.setattr(suites, "_SENSITIVE_PATHS", {pytester.path / "cases/test_other.py"})
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")

    def run(words: str) -> list[str]:
        calls = pytester.inline_run(*words.split(), plugins=[suites, OptionOfHypothesis()]).getcalls
        return [call.item.name.removeprefix("test_") for call in calls("pytest_runtest_call")]

    return run


@pytest.mark.parametrize(
    ("words", "ran"),
    [
        ("", ["first"]),
        ("--suite rest", ["other"]),
        ("--suite gate", ["first", "other"]),
        ("--suite brief", ["first", "other", "other_slowly"]),
        ("cases/test_other.py", ["other", "other_slowly"]),
        ("-k other_slowly", ["other_slowly"]),
        ("-m long", ["first_slowly", "other_slowly"]),
        ("--suite gate cases/test_first.py cases/test_other.py::test_other_slowly", ["first", "other_slowly"]),
    ],
)
def test_command_line_arguments_select_which_tests_run(run, words: str, ran: list[str]) -> None:
    """Only a suite leaves out long tests."""
    assert run(words) == ran


def test_last_failed_option_reruns_a_failed_test_outside_the_quick_suite(run) -> None:
    """Without a failure to repeat, it runs the quick suite, and not the tests of hours."""
    assert run("--lf") == ["first"]
    run("-k other")
    assert run("--lf") == ["other_slowly"]
