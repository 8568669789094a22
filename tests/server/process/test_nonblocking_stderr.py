"""A node keeps running while nobody reads its log."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from raftkv_testing.deployment import Deployment

BEGIN = """
import os, sys
from functools import partial
from raftkv_core.config import LoggingSettings
from raftkv_server.process.structured_logging import supervisor_logger
from raftkv_server.process.nonblocking_stderr import make_nonblocking
say = supervisor_logger(LoggingSettings())
make_nonblocking(partial(say, "warning"))
"""


@contextmanager
def running(program: str) -> Iterator[subprocess.Popen[str]]:
    pipe = subprocess.PIPE
    quiet = "ignore::DeprecationWarning"  # newer Pythons print one where a process with threads forks
    command = [sys.executable, "-W", quiet, "-c", BEGIN + program]
    with subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=pipe, text=True) as process:
        yield process
        assert process.stdin is not None
        process.stdin.close()
    assert process.returncode == 0


def test_log_lines_are_dropped_and_counted_while_stderr_is_blocked() -> None:
    """The process keeps running. Once somebody reads, the log says how many lines are missing."""
    lines = 20_000
    program = f"for number in range({lines}): say('info', 'a line')\nprint('goes on', flush=True)\nsys.stdin.read()"
    with running(program) as process:
        assert process.stdout is not None
        assert process.stderr is not None
        assert process.stdout.readline() == "goes on\n"
        read = 0
        while "dropped" not in (line := process.stderr.readline()):
            assert line.endswith("a line\n")
            read += 1
        (dropped,) = re.findall(r"lines=(\d+)", line)
        assert read + int(dropped) == lines


def test_buffered_log_lines_are_flushed_at_exit() -> None:
    """A process writes its last lines before it exits, also if it was forked."""
    # Each process has its own writer thread, so the child waits until the test has read the parent's first line.
    child = "sys.stdin.readline(); sys.exit(say('info', 'two'))"
    program = f"say('info', 'one')\nif not os.fork(): {child}\nos.wait()\nsay('info', 'three')"
    with running(program) as process:
        assert process.stdin is not None
        assert process.stderr is not None
        first = process.stderr.readline()
        print(file=process.stdin, flush=True)
        assert [line.split()[-1] for line in (first, *process.stderr)] == ["one", "two", "three"]


@pytest.mark.long
def test_node_serves_and_stops_while_stderr_is_blocked(tmp_path: Path) -> None:
    """The node works even if nobody has read a single line."""
    node = Deployment(tmp_path, storage="memory")
    os.mkfifo(node.log)
    reader = os.open(node.log, os.O_RDONLY | os.O_NONBLOCK)
    writer = os.open(node.log, os.O_WRONLY | os.O_NONBLOCK)
    with suppress(BlockingIOError):
        while True:
            os.write(writer, bytes(4096))
    try:
        with node.started():
            assert node.request("PUT", "/v1/kv/a", b"1").status == 204
            assert node.stop() == 0
    finally:
        os.close(writer)
        os.close(reader)
