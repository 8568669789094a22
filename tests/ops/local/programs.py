"""Runs Python programs. test_any_system.py has its own copy, as it runs where `tests` cannot be imported."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from raftkv_testing.waiting import DEADLINE_S

RAFTKV = ("-m", "raftkv_server.cli")
SESSION = """if True:
    import sys, raftkv_client
    with raftkv_client.Client(sys.argv[1], timeout=3_600) as db:
        print(db.add("count"))
        for line in sys.stdin:
            print(db.add("count"))
"""
"""A program that counts at its start, and for each line that it gets."""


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


def server_pid(folder: Path) -> int:
    return int((folder / "raftkv-sharing/server/lock").read_text())
