"""Runs the command line and kills it just before its n-th change to a folder.

    killed_at(7, folder, "migrate", "--config", config, …)       # None if it was killed, else its result

Python reports each file before it is opened for writing, created, renamed or removed. Starting a process counts too.
"""

from __future__ import annotations

import signal
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

__all__ = ["killed_at"]

_TRACER = """
import os, signal, sys

folder, left = sys.argv.pop(1), int(sys.argv.pop(1))
WRITING = os.O_WRONLY | os.O_RDWR | os.O_CREAT | os.O_TRUNC


def inside(path):
    return isinstance(path, (str, os.PathLike)) and os.fspath(path).startswith(folder)


def changes(event, arguments):
    if event == "open":
        return inside(arguments[0]) and arguments[2] & WRITING
    if event == "os.mkdir":
        return inside(arguments[0]) and not os.path.exists(arguments[0])
    if event in ("os.remove", "os.rmdir"):
        return inside(arguments[0]) or arguments[1] != -1  # of a tree: named from the folder it lies in
    return event == "subprocess.Popen" or event == "os.rename" and inside(arguments[0])


def watch(event, arguments):
    global left
    if changes(event, arguments):
        left -= 1
        if left == 0:
            os.kill(os.getpid(), signal.SIGKILL)


sys.addaudithook(watch)
from raftkv_server.cli import main

sys.exit(main())
"""


def killed_at(
    step: int, folder: Path, *words: str | Path, enter: Sequence[str] = ()
) -> subprocess.CompletedProcess[str] | None:
    """`step` counts from 1. `enter` is a command prefix that enters the place where the folder is visible."""
    command = [*enter, sys.executable, "-c", _TRACER, str(folder), str(step), *map(str, words)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    return None if done.returncode == -signal.SIGKILL else done
