"""A pytest plugin that skips a test if the machine lacks what the test `needs`, and fails the run for any other skip.

An expected failure fails the run too: repair or remove the test.
"""

from __future__ import annotations

from collections.abc import Generator
from contextlib import suppress

import pytest

from tools.testing.needs import MACHINE, missing

__all__: list[str] = []


def _needs_sidecar(item: pytest.Item) -> bool:
    return "sidecar" in item.nodeid or item.get_closest_marker("sidecar") is not None


@pytest.hookimpl(wrapper=True)
def pytest_runtestloop(session: pytest.Session) -> Generator[None, object, object]:
    """Build the sidecar's program if a test needs it. Here that shows its progress, and counts for no timeout."""
    if any(map(_needs_sidecar, session.items)) and not session.config.option.collectonly:
        with suppress(RuntimeError):  # the set-up of each such test raises it again
            missing("sidecar")
    return (yield)


def pytest_runtest_setup(item: pytest.Item) -> None:
    if _needs_sidecar(item) and (reason := missing("sidecar")):
        pytest.skip(reason)
    for mark in item.iter_markers("needs"):
        for name in mark.args:
            if reason := missing(name):
                pytest.skip(reason)


def pytest_configure(config: pytest.Config) -> None:
    config.pluginmanager.register(ForbiddenSkips())


class ForbiddenSkips:
    """Collects the skips that no need explains, and the expected failures."""

    def __init__(self) -> None:
        self._faults: list[str] = []

    def pytest_collectreport(self, report: pytest.CollectReport) -> None:
        self._check(report)

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self._check(report)

    def _check(self, report: pytest.CollectReport | pytest.TestReport) -> None:
        if hasattr(report, "wasxfail"):
            self._faults.append(f"{report.nodeid}: an expected failure; repair it or remove the test")
        elif report.skipped:
            message = report.longrepr[2] if isinstance(report.longrepr, tuple) else str(report.longrepr)
            reason = message.removeprefix("Skipped: ")
            if reason not in {need.reason for need in MACHINE.values()}:
                self._faults.append(f"{report.nodeid}: skipped, but tools/testing/needs.py has no reason '{reason}'")

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        if self._faults and session.exitstatus == pytest.ExitCode.OK:
            session.exitstatus = pytest.ExitCode.TESTS_FAILED

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        if self._faults:
            terminalreporter.section("skips that are not permitted", red=True)
            terminalreporter.write_line("\n".join(self._faults), red=True)
