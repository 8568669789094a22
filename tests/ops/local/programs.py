"""Runs Python programs. test_any_system.py has its own copy, as it runs where `tests` cannot be imported."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from raftkv_testing.waiting import DEADLINE_S

RAFTKV = ("-m", "raftkv_server.cli")


@contextmanager
def started(*words: object) -> Iterator[Any]:
    command, pipe = [sys.executable, "-u", *map(str, words)], subprocess.PIPE
    with subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=pipe, encoding="utf-8") as process:
        try:
            yield process
        finally:
            process.kill()


def python(*words: object) -> tuple[int, str, str]:
    with started(*words) as process:
        output, errors = process.communicate(timeout=DEADLINE_S)
        return process.returncode, output, errors
