"""Runs `raftkv …`: in a process of its own, or in the test's process, which saves half a second of imports."""

from __future__ import annotations

import io
import os
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any
from unittest.mock import patch

from raftkv_server.cli import main
from raftkv_testing.waiting import DEADLINE_S

RAFTKV = (sys.executable, "-m", "raftkv_server.cli")
"""The command, for tests that keep its process running."""


def raftkv(
    *words: str | Path, enter: Sequence[str] = (), check: bool = False, **arguments: Any
) -> subprocess.CompletedProcess[str]:
    """Run a command in a new process, behind the prefix `enter`, and return its output as text. With `check`, it must
    succeed. The other `arguments` are those of `subprocess.run`."""
    command = [*enter, *RAFTKV, *map(str, words)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=DEADLINE_S, check=False, **arguments)
    assert not check or done.returncode == 0, done.stderr
    return done


class _Terminal(io.BytesIO):
    def isatty(self) -> bool:
        return True


def run_here(
    *arguments: str | bytes, environ: Mapping[str, str], stdin: bytes = b"", terminal: bool = False
) -> subprocess.CompletedProcess[bytes]:
    """Run with `environ` plus the variables that are not raftkv's. Standard error may claim to be a `terminal`."""
    words = [os.fsdecode(each) for each in arguments]
    foreign = {name: value for name, value in os.environ.items() if not name.startswith("RAFTKV_")}
    given, out, err = io.BytesIO(stdin), io.BytesIO(), _Terminal() if terminal else io.BytesIO()
    with (
        patch.dict(os.environ, {**foreign, **environ}, clear=True),
        patch("sys.stdin", io.TextIOWrapper(given, encoding="utf-8")),
        patch("sys.stdout", io.TextIOWrapper(out, encoding="utf-8", write_through=True)) as written,
        patch("sys.stderr", io.TextIOWrapper(err, encoding="utf-8", write_through=True)) as complained,
    ):
        code = main(words)
        written.flush()
        complained.flush()
        return subprocess.CompletedProcess(words, code, out.getvalue(), err.getvalue())


def said_here(*arguments: str | Path, check: bool = False) -> subprocess.CompletedProcess[str]:
    """Run a command that needs no input or environment, and return its output as text."""
    ended = run_here(*map(str, arguments), environ={})
    assert not check or ended.returncode == 0, ended.stderr
    return subprocess.CompletedProcess(ended.args, ended.returncode, ended.stdout.decode(), ended.stderr.decode())
