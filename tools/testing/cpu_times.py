"""A pytest plugin that compares each test's CPU time with the threshold for the mark `long`.

    pytest -p tools.testing.cpu_times --hypothesis-profile=short tests/server/wal

A test's time includes its fixtures and child processes. A shared fixture counts for the first test that uses it. A
process that outlives its parent is not counted, so tests that kill nodes cost more than is shown.
"""

from __future__ import annotations

import resource
from collections.abc import Generator
from contextlib import suppress
from typing import Final

import psutil
import pytest

__all__ = ["THRESHOLD_S"]

THRESHOLD_S: Final = 1 / 3
_START: Final = pytest.StashKey[float]()
_PROPERTY: Final = "cpu_s"


def _read_cpu_s() -> float:
    """Return the CPU time of this process and its descendants, both running and exited."""
    usages = map(resource.getrusage, (resource.RUSAGE_SELF, resource.RUSAGE_CHILDREN))
    total = sum(usage.ru_utime + usage.ru_stime for usage in usages)
    for child in psutil.Process().children(recursive=True):
        with suppress(psutil.NoSuchProcess):
            times = child.cpu_times()
            total += times.user + times.system + times.children_user + times.children_system
    return total


@pytest.hookimpl(wrapper=True)
def pytest_runtest_setup(item: pytest.Item) -> Generator[None]:
    item.stash[_START] = _read_cpu_s()
    return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown(item: pytest.Item) -> Generator[None]:
    try:
        return (yield)
    finally:
        is_long = item.get_closest_marker("long") is not None
        item.user_properties.append((_PROPERTY, (max(0.0, _read_cpu_s() - item.stash[_START]), is_long)))


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """List the tests that passed, the most expensive last."""
    passed = {report.nodeid for report in terminalreporter.getreports("passed")}
    rows = [
        (*dict(report.user_properties)[_PROPERTY], report.nodeid)
        for report in terminalreporter.getreports("")
        if report.when == "teardown" and report.nodeid in passed
    ]
    terminalreporter.section(f"CPU time, against the threshold of {THRESHOLD_S:.2f} s")
    for cpu_s, is_long, nodeid in sorted(rows):
        side = "above" if cpu_s > THRESHOLD_S else "below"
        terminalreporter.write_line(f"{cpu_s:7.2f} s  {side}  {'long' if is_long else 'ordinary':8}  {nodeid}")
