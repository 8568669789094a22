"""The supervisor's log lines look like those of the other processes."""

from __future__ import annotations

import errno
import io
import json
import re

from raftkv_core.config import LoggingSettings
from raftkv_server.process.structured_logging import supervisor_logger


def test_console_format_has_time_level_event_and_fields() -> None:
    """A line has time, level, event and fields. Ambiguous values are quoted, and debug lines are left out."""
    to = io.StringIO()
    say = supervisor_logger(LoggingSettings(), to, node="node1")
    say("debug", "not shown")
    say("warning", "node ended", ended="exit status 1", delay_s=0.1)
    when = r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d{3}Z"
    line = rf"{when} \[warning\] node ended node=node1 ended='exit status 1' delay_s=0.1\n"
    assert re.fullmatch(line, to.getvalue())


def test_json_format_writes_one_object_per_line() -> None:
    """Each line is one JSON object, whatever the values are."""
    to = io.StringIO()
    supervisor_logger(LoggingSettings(format="json"), to, node="node1")("info", "ready", pid=7, odd=b"x")
    line = json.loads(to.getvalue())
    del line["timestamp"]
    assert line == {"level": "info", "event": "ready", "node": "node1", "pid": 7, "odd": "b'x'"}


def test_unwritable_log_does_not_stop_the_supervisor() -> None:
    """A full disk or a closed terminal does not stop the supervisor."""

    class Full(io.StringIO):
        def flush(self) -> None:
            raise OSError(errno.ENOSPC, "No space left on device")

    supervisor_logger(LoggingSettings(), Full())("error", "node ended")


def test_secrets_are_masked_and_control_characters_escaped() -> None:
    """Text from a configuration can neither start a line of the log nor reach the terminal as a control code."""
    to = io.StringIO()
    supervisor_logger(LoggingSettings(), to)("warning", "a\nb\x1b", token="hunter2", address="c\nd")
    assert to.getvalue().endswith(r"[warning] a\nb\x1b token=******** address='c\nd'" + "\n")
