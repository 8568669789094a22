"""A pytest plugin that kills the processes that the tests have left running, and fails the run if there are any."""

from __future__ import annotations

import os
import uuid
from collections.abc import Iterator
from contextlib import suppress
from typing import Final

import psutil
import pytest

__all__: list[str] = []

SESSION_VARIABLE: Final = "TEST_SESSION"
"""Set in the environment of every process that a test starts, so that forgotten ones are found."""
GRACE_S: Final = float(os.environ.get("TEST_LEAK_GRACE_S", "20"))


def pytest_configure(config: pytest.Config) -> None:
    is_xdist_worker = hasattr(config, "workerinput")
    if not is_xdist_worker:
        config.pluginmanager.register(LeakedProcesses())


class LeakedProcesses:
    """Marks the processes of a run. The workers of xdist inherit the mark, and pass it on."""

    def __init__(self) -> None:
        self._session_id = os.environ[SESSION_VARIABLE] = uuid.uuid4().hex
        self._leaks: list[str] = []

    # This runs last, so that the session's fixtures and the workers of xdist have ended.
    @pytest.hookimpl(trylast=True)
    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        _gone, alive = psutil.wait_procs(list(self._find_processes()), timeout=GRACE_S)
        for process in alive:
            with suppress(psutil.NoSuchProcess):
                command = " ".join(process.cmdline())
                process.kill()
                self._leaks.append(f"left running by a test: process {process.pid}, {command[:300]}")
        if self._leaks and session.exitstatus == pytest.ExitCode.OK:
            session.exitstatus = pytest.ExitCode.TESTS_FAILED

    def _find_processes(self) -> Iterator[psutil.Process]:
        for process in psutil.process_iter():
            with suppress(psutil.Error):
                is_ours = process.pid != os.getpid() and process.environ().get(SESSION_VARIABLE) == self._session_id
                if is_ours and "multiprocessing.resource_tracker" not in " ".join(process.cmdline()):
                    yield process

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        if self._leaks:
            terminalreporter.section("leaked processes", red=True)
            terminalreporter.write_line("\n".join(self._leaks), red=True)
