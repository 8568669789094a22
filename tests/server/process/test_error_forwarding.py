"""Trouble that a process logs becomes a finding. `tests/integration/test_replaced_workers.py` has real processes."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing

import pytest

from raftkv_server.node.findings import Findings
from raftkv_server.process.error_forwarding import INCIDENTS_FD, WINDOW_S, IncidentPipe

LOGS = """
import logging
from raftkv_core.config import LoggingSettings
from raftkv_server.process.structured_logging import configure_logging, get_logger

configure_logging(LoggingSettings(level="error"), process="http")
get_logger("raftkv.node").warning("the disk is slow", check="stalls", reason="2 s")
get_logger("raftkv.node").error("nothing to act on")
logging.getLogger("raftkv.http").error("route %s is lost", "/a", extra={"check": "routes"})
logging.getLogger("raftkv.service").error("it tells that itself", exc_info=ValueError())
logging.getLogger("raftkv.http").error("a request failed", exc_info=ValueError())
"""


class Clock:
    now = 0.0


@pytest.fixture
def pipe() -> Iterator[IncidentPipe]:
    Clock.now = 0.0
    with closing(IncidentPipe(now=lambda: Clock.now)) as made:
        yield made


def test_log_lines_marked_as_health_findings_and_tracebacks_are_forwarded_to_the_node(pipe: IncidentPipe) -> None:
    """That holds for both kinds of loggers, and for a line that the configured level hides."""
    environ = {**os.environ, **pipe.environ}
    ended = subprocess.run(
        [sys.executable, "-c", LOGS], env=environ, pass_fds=pipe.ends, capture_output=True, check=True
    )
    assert b"the disk is slow" not in ended.stderr
    assert [each[:3] for each in pipe.read()] == [
        ("stalls", "note", "in the last ten minutes, its http process logged: the disk is slow (2 s)"),
        ("routes", "warning", "its http process logged: route /a is lost"),
        ("errors", "note", "in the last ten minutes, its http process logged: a request failed"),
    ]


def test_errors_are_not_forwarded_without_an_inherited_pipe(pipe: IncidentPipe) -> None:
    """A grandchild may have the variable, and a file of its own under that number."""
    environ = {**os.environ, INCIDENTS_FD: f"0,1,{os.fstat(pipe.ends[1]).st_ino}"}
    assert subprocess.run([sys.executable, "-c", LOGS], env=environ, capture_output=True, check=True).stdout == b""


def test_only_recurring_errors_become_a_warning(pipe: IncidentPipe) -> None:
    """A burst counts once, the third time in ten minutes is a warning, and ten quiet minutes end it."""
    findings = Findings(lambda: Clock.now)

    def severities_after(seconds: float, reports: int) -> list[str]:
        Clock.now += seconds
        for _ in range(reports):
            pipe.report("crashes", "a worker ended")
        findings.take_incidents(pipe.read())
        return [each.severity for each in findings()]

    assert severities_after(0, 100) == ["note"]
    assert severities_after(5, 1) == ["note"]
    assert severities_after(5, 1) == ["warning"]
    assert severities_after(WINDOW_S, 0) == []
    assert severities_after(0, 1) == ["note"]


def test_a_full_pipe_does_not_block(pipe: IncidentPipe) -> None:
    """While the node is down nobody reads. What fitted arrives whole, however long its text was."""
    for _ in range(100):
        pipe.report("routes", "\0\ud800" * 5_000)
    assert 0 < len(list(pipe.read())) < 100
